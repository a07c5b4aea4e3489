//! Reports *conditions* (lasting problems, such as a full disk) and *incidents* (one-time events)
//! to placement. The caller supplies `send`, which fills in the process type (store or placement
//! member) and returns whether placement's leader accepted the report.

use std::fs;
use std::io::Read as _;
use std::time::Duration;

use quorate_engine::{EngineError, remove_durably};
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::placement::ConditionReport;
use quorate_server::background;
use tokio::time::{sleep, timeout};

use super::Monitor;

/// Interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failing process tries to report the cause. Covers a placement leader election.
const FAILURE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts to report a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The file in the data directory that keeps a failure that could not be reported to placement.
/// The disk may no longer complete an fsync, so a checksum shows whether the file is whole.
const FAILURE_FILE: &str = "FAILURE";
/// Maximum length of the reason in [`FAILURE_FILE`].
const REASON_BYTES: usize = 1_024;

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
        if !self.report_before_exit(send).await
            && let Some(file) = self.dir.get().map(|dir| dir.join(FAILURE_FILE))
        {
            // The write may fail or hang on this disk. The reason is also in the log.
            let write = move || fs::write(file, encode_failure(&reason));
            let _ = timeout(REPORT_INTERVAL, background::spawn("failure", write)).await;
        }
    }

    /// Reports the remaining incidents. Returns false if that takes more than a few seconds.
    pub async fn report_before_exit<F: Future<Output = bool>>(
        &self,
        send: impl Fn(ConditionReport) -> F,
    ) -> bool {
        let reporting = async {
            while !self.report(&send).await {
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(FAILURE_REPORT_TIMEOUT, reporting).await.is_ok()
    }

    /// Queues the failure that the previous run saved, if any.
    pub(super) fn load_previous_failure(&self) {
        let Some(path) = self.dir.get().map(|dir| dir.join(FAILURE_FILE)) else { return };
        let Ok(file) = fs::File::open(&path) else { return };
        let mut bytes = Vec::new();
        let read = file.take(2 * REASON_BYTES as u64).read_to_end(&mut bytes);
        // A full disk or a power cut may have left the file empty or torn.
        let reason = read.ok().and_then(|_| decode_failure(&bytes));
        let reason = reason.unwrap_or("its storage failed; see its log for details");
        self.detector.lock().previous_run_failed(reason);
        if let Err(error) = remove_durably(&path) {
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

fn encode_failure(reason: &str) -> String {
    let mut reason = reason.replace(char::is_control, " ");
    while reason.len() > REASON_BYTES {
        reason.pop();
    }
    format!("{reason}\n{:016x}\n", crc64(&[reason.as_bytes()]))
}

fn decode_failure(bytes: &[u8]) -> Option<&str> {
    let reason = str::from_utf8(bytes).ok()?.lines().next()?;
    (encode_failure(reason).as_bytes() == bytes).then_some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_failure_file_is_believed() {
        let file = encode_failure("no\nspace").into_bytes();
        assert_eq!(decode_failure(&file), Some("no space"));
        for at in 0..file.len() {
            let mut zeroed = file.clone();
            zeroed[at] = 0;
            assert_eq!([decode_failure(&file[..at]), decode_failure(&zeroed)], [None; 2]);
        }
        assert_eq!(decode_failure(b"the former contents of the block\n"), None);
        assert!(decode_failure(encode_failure(&"é".repeat(2_000)).as_bytes()).is_some());
    }
}
