//! Keeps a node's certificates up to date, for all its ports and all that it dials.

use std::sync::Arc;

use quorate_proto::tls::{RELOAD_EVERY, ReloadOutcome};
use quorate_proto::wire::placement::incident::Level;

use super::Security;
use crate::node::Monitor;

impl Security {
    /// From now on, what happens here becomes events of the cluster.
    pub fn report_to(&self, monitor: &Arc<Monitor>) {
        self.audit.monitor.get_or_init(|| Arc::downgrade(monitor));
    }

    /// Reads the files again and again, for as long as anybody has this. Needs a runtime.
    pub fn watch_files(self: &Arc<Self>) {
        let Some(certificates) = self.certificates.clone() else { return };
        let this = Arc::downgrade(self);
        tokio::spawn(async move {
            let mut before = ReloadOutcome::Unchanged;
            loop {
                tokio::time::sleep(RELOAD_EVERY).await;
                let certificates = Arc::clone(&certificates);
                let outcome = tokio::task::spawn_blocking(move || certificates.reload()).await;
                let (Ok(outcome), Some(this)) = (outcome, this.upgrade()) else { return };
                this.reloaded(&before, &outcome);
                before = outcome;
            }
        });
    }

    fn reloaded(&self, before: &ReloadOutcome, outcome: &ReloadOutcome) {
        match (before, outcome) {
            (_, ReloadOutcome::Unchanged) => self.reload_error.lock().clear(),
            (_, ReloadOutcome::Reloaded) => {
                self.reload_error.lock().clear();
                self.tell(
                    Level::Info,
                    "certificate-reloaded",
                    "has reloaded its certificates".to_owned(),
                );
            }
            (ReloadOutcome::Failed(_), ReloadOutcome::Failed(error)) => {
                let told = std::mem::replace(&mut *self.reload_error.lock(), error.to_string());
                if told.is_empty() {
                    self.tell(
                        Level::Warning,
                        "certificate-reload-failed",
                        format!("keeps its old certificates: {error}"),
                    );
                }
            }
            // A certificate and its key are not replaced in one step.
            (ReloadOutcome::Unchanged | ReloadOutcome::Reloaded, ReloadOutcome::Failed(_)) => {}
        }
    }
}
