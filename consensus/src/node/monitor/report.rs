//! Tells placement. The way there is the role's: `send` fills in whose report it is, and says whether
//! the leader took it.

use std::fs;
use std::io::Read as _;
use std::time::Duration;

use quorate_proto::wire::placement::ConditionReport;
use tokio::time::{sleep, timeout};

use super::Monitor;
use crate::engine::EngineError;
use crate::node::background;

/// Between two reports.
const EVERY: Duration = Duration::from_secs(1);
/// How long a process that has to end tries to say why: enough for placement to elect another leader.
const LAST_WORDS: Duration = Duration::from_secs(3);
/// Between two of those attempts.
const AGAIN: Duration = Duration::from_millis(200);
/// In the data folder: why the last process ended, where placement did not hear of it.
const FAILURE_FILE: &str = "FAILURE";
/// Bytes that are read of it.
const FAILURE_BYTES: u64 = 1_024;

impl Monitor {
    /// Reports whenever there is something to tell. Never ends.
    pub async fn keep_reporting<F: Future<Output = bool>>(
        &self,
        send: impl Fn(ConditionReport) -> F,
    ) {
        loop {
            self.report(&send).await;
            sleep(EVERY).await;
        }
    }

    /// Tells why this process ends, or leaves that to the next one. Takes a few seconds at most.
    pub async fn report_failure<F: Future<Output = bool>>(
        &self,
        error: &EngineError,
        send: impl Fn(ConditionReport) -> F,
    ) {
        let reason = error.to_string();
        self.detector.lock().failed(&reason);
        let telling = async {
            while !self.report(&send).await {
                sleep(AGAIN).await;
            }
        };
        if timeout(LAST_WORDS, telling).await.is_err()
            && let Some(file) = self.folder.get().map(|folder| folder.join(FAILURE_FILE))
        {
            // This disk may well refuse it, or hang; the reason is in the log, too.
            let _ = timeout(EVERY, background::spawn("failure", || fs::write(file, reason))).await;
        }
    }

    /// Takes over what the last process has left to be told.
    pub(super) fn recall_failure(&self) {
        let Some(path) = self.folder.get().map(|folder| folder.join(FAILURE_FILE)) else { return };
        let Ok(file) = fs::File::open(&path) else { return };
        let mut bytes = Vec::new();
        let reason = match file.take(FAILURE_BYTES).read_to_end(&mut bytes) {
            // A full disk may have room for a name and none for the words.
            Ok(0) | Err(_) => "its storage failed; its log says how".to_owned(),
            Ok(_) => String::from_utf8_lossy(&bytes).replace(char::is_control, " "),
        };
        self.detector.lock().had_failed(&reason);
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "cannot remove a file");
        }
    }

    /// True where placement knows all there is to tell.
    async fn report<F: Future<Output = bool>>(&self, send: &impl Fn(ConditionReport) -> F) -> bool {
        let (mut conditions, incidents) = {
            let detector = self.detector.lock();
            (detector.conditions(), detector.incidents())
        };
        conditions.extend(self.checks.get().and_then(|checks| checks.history.lock().condition()));
        if conditions.is_empty() && incidents.is_empty() {
            return true;
        }
        let last = incidents.last().map_or(0, |incident| incident.number);
        let (node_id, incarnation) = (self.identity.node.0, self.identity.incarnation);
        let report =
            ConditionReport { node_id, incarnation, conditions, incidents, ..Default::default() };
        let is_taken = send(report).await;
        if is_taken {
            self.detector.lock().confirmed(last);
        }
        is_taken
    }
}
