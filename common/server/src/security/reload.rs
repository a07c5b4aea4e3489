//! Reloads a node's certificates, for all its listeners and outgoing connections.

use std::sync::{Arc, Weak};

use quorate_proto::tls::{RELOAD_EVERY, ReloadOutcome};
use quorate_proto::wire::placement::incident::Level;

use super::Security;
use crate::EventSink;

impl Security {
    /// Starts reporting audit and certificate events to `events`.
    pub fn report_to(&self, events: &Arc<impl EventSink + 'static>) {
        let events = Arc::downgrade(events);
        self.audit.events.get_or_init(|| events as Weak<dyn EventSink>);
    }

    /// Polls the certificate files until `self` is dropped. Must be called in a Tokio runtime.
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
                this.on_reload(&before, &outcome);
                before = outcome;
            }
        });
    }

    fn on_reload(&self, before: &ReloadOutcome, outcome: &ReloadOutcome) {
        match (before, outcome) {
            (_, ReloadOutcome::Unchanged) => self.reload_error.lock().clear(),
            (_, ReloadOutcome::Reloaded) => {
                self.reload_error.lock().clear();
                self.record_event(
                    Level::Info,
                    "certificate-reloaded",
                    "has reloaded its certificates".to_owned(),
                );
            }
            (ReloadOutcome::Failed(_), ReloadOutcome::Failed(error)) => {
                let previous_error =
                    std::mem::replace(&mut *self.reload_error.lock(), error.to_string());
                if previous_error.is_empty() {
                    self.record_event(
                        Level::Warning,
                        "certificate-reload-failed",
                        format!("keeps its old certificates: {error}"),
                    );
                }
            }
            // Ignore a first failure: a certificate and its key are not replaced atomically.
            (ReloadOutcome::Unchanged | ReloadOutcome::Reloaded, ReloadOutcome::Failed(_)) => {}
        }
    }
}
