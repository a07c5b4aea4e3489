//! Reports *conditions* (lasting problems, such as a full disk) and *incidents* (one-time events)
//! to placement. The caller supplies `send`, which fills in the process type (store or placement
//! member) and returns whether placement's leader accepted the report.

use std::fs;
use std::io::Read as _;
use std::time::Duration;

use quorate_engine::EngineError;
use quorate_server::background;
use quorate_wire::placement::ConditionReport;
use tokio::time::{sleep, timeout};

use super::Monitor;

/// Interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failing process tries to report the cause. Covers a placement leader election.
const FAILURE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts to report a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The file in the data directory that keeps a failure that could not be reported to placement.
const FAILURE_FILE: &str = "FAILURE";
/// Maximum number of bytes read from [`FAILURE_FILE`].
const FAILURE_BYTES: u64 = 1_024;

impl Monitor {
    /// Reports periodically while there are conditions or incidents. Never returns.
    pub async fn report_loop<F: Future<Output = bool>>(&self, send: impl Fn(ConditionReport) -> F) {
        loop {
            self.report(&send).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Reports why this process is stopping, or saves that for the next run. Takes a few seconds at
    /// most.
    pub async fn report_failure<F: Future<Output = bool>>(
        &self,
        error: &EngineError,
        send: impl Fn(ConditionReport) -> F,
    ) {
        let reason = error.to_string();
        self.detector.lock().record_failure(&reason);
        if matches!(error, EngineError::OlderCopy { .. }) {
            self.detector.lock().refused_as_older_copy(true);
        }
        let reporting = async {
            while !self.report(&send).await {
                sleep(RETRY_DELAY).await;
            }
        };
        if timeout(FAILURE_REPORT_TIMEOUT, reporting).await.is_err()
            && let Some(file) = self.dir.get().map(|dir| dir.join(FAILURE_FILE))
        {
            // The write may fail or hang on this disk. The reason is also in the log.
            let _ =
                timeout(REPORT_INTERVAL, background::spawn("failure", || fs::write(file, reason)))
                    .await;
        }
    }

    /// Queues the failure that the previous run saved, if any.
    pub(super) fn load_previous_failure(&self) {
        let Some(path) = self.dir.get().map(|dir| dir.join(FAILURE_FILE)) else { return };
        let Ok(file) = fs::File::open(&path) else { return };
        let mut bytes = Vec::new();
        let reason = match file.take(FAILURE_BYTES).read_to_end(&mut bytes) {
            // On a full disk the file may exist but be empty.
            Ok(0) | Err(_) => "its storage failed; see its log for details".to_owned(),
            Ok(_) => String::from_utf8_lossy(&bytes).replace(char::is_control, " "),
        };
        self.detector.lock().previous_run_failed(&reason);
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "cannot remove the failure report file");
        }
    }

    /// Sends one report if needed. Returns true if nothing remains to be reported.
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
        let is_accepted = send(report).await;
        if is_accepted {
            self.detector.lock().acknowledge_incidents(last);
        }
        is_accepted
    }
}
