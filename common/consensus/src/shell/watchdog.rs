//! A watchdog for write stalls that will never end.
//!
//! A Raft worker that is blocked in a stalled write cannot report the stall, so a separate task
//! polls the engine.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_engine::{Engine, EngineError};
use tokio::sync::watch;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive failed checks before the engine is reported as failed. A check fails if writes are
/// stopped after a background error. One is not enough: RocksDB may recover from the error, and the
/// stall may be an ordinary short one.
const MAX_STALLED_CHECKS: u32 = 5;

/// Reports a stuck engine. Runs until the engine or the report channel is dropped.
pub(super) async fn watch_engine(
    engine: Weak<dyn Engine>,
    report: Weak<watch::Sender<Option<Arc<EngineError>>>>,
) {
    let mut counter = StallCounter::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (Some(engine), Some(report)) = (engine.upgrade(), report.upgrade()) else { return };
        // The call may block on an engine lock.
        let check = tokio::task::spawn_blocking(move || engine.stall_error()).await;
        if let Some(error) = counter.observe(check.ok().flatten()) {
            report.send_replace(Some(Arc::new(error)));
            return;
        }
    }
}

/// Counts consecutive checks that found the engine stuck.
#[derive(Default)]
struct StallCounter {
    stalled_checks: u32,
}

impl StallCounter {
    /// Records the result of one check. Returns the error to report, if any.
    fn observe(&mut self, error: Option<EngineError>) -> Option<EngineError> {
        self.stalled_checks = if error.is_some() { self.stalled_checks + 1 } else { 0 };
        error.filter(|_| self.stalled_checks >= MAX_STALLED_CHECKS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_stall_is_reported() {
        let full = || Some(EngineError::Full { during: "flushing".to_owned() });
        let mut counter = StallCounter::default();
        for _ in 1..MAX_STALLED_CHECKS {
            assert_eq!(counter.observe(full()), None);
        }
        assert_eq!(counter.observe(None), None);
        for _ in 1..MAX_STALLED_CHECKS {
            assert_eq!(counter.observe(full()), None);
        }
        assert_eq!(counter.observe(full()), full());
    }
}
