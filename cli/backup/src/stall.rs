//! Limits how long a job may go without progress, across all its attempts at one step.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::error::{BackupError, BackupResult};

/// Lets an SDK call with the same time limit fail first, because its error names the cause. Such a
/// call may also give up this much earlier.
pub const MARGIN: Duration = Duration::from_millis(300);

/// Counts the time spent on failed attempts and pauses since the last success.
pub struct StallTimer {
    limit: Duration,
    stalled: Duration,
}

impl StallTimer {
    /// Creates a timer. Without a limit, it never expires.
    pub fn new(limit: Option<Duration>) -> Self {
        Self { limit: limit.unwrap_or(Duration::MAX), stalled: Duration::ZERO }
    }

    /// Returns the result of one attempt at a write.
    ///
    /// # Errors
    /// The limit is reached first. The write's outcome is then unknown.
    pub async fn attempt<T, E>(
        &mut self,
        write: impl Future<Output = Result<T, E>>,
    ) -> BackupResult<Result<T, E>> {
        let (started, limit) = (Instant::now(), self.limit);
        let left = limit.saturating_sub(self.stalled).saturating_add(MARGIN);
        let result = timeout(left, Box::pin(write)).await.map_err(|_| {
            BackupError::undetermined(format!(
                "no progress within {limit:?}; the writes in flight may have been applied"
            ))
        })?;
        self.stalled =
            if result.is_ok() { Duration::ZERO } else { self.stalled + started.elapsed() };
        Ok(result)
    }

    /// Records that another step of the job succeeded this long ago.
    pub fn record_progress(&mut self, age: Duration) {
        self.stalled = self.stalled.min(age);
    }

    /// Returns true if half of the limit would remain after `pause`.
    pub fn can_spare(&self, pause: Duration) -> bool {
        self.stalled + pause <= self.limit / 2
    }

    /// Waits before another attempt.
    pub async fn pause(&mut self, pause: Duration) {
        self.stalled += pause;
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[test]
    fn the_progress_of_another_step_shortens_the_stall_but_never_extends_it() {
        let limit = Duration::from_secs(60);
        let mut timer = StallTimer { limit, stalled: limit };
        timer.record_progress(limit / 2);
        timer.record_progress(limit);
        assert!(timer.can_spare(Duration::ZERO) && !timer.can_spare(MARGIN));
    }

    #[tokio::test]
    async fn only_a_success_restarts_the_timer() {
        let limit = Duration::from_secs(3_600);
        let mut timer = StallTimer { limit, stalled: limit };
        assert_eq!(timer.attempt(ready(Err::<(), ()>(()))).await, Ok(Err(())));
        assert!(!timer.can_spare(Duration::ZERO));
        assert!(timer.attempt(pending::<Result<(), ()>>()).await.is_err());
        assert_eq!(timer.attempt(ready(Ok::<(), ()>(()))).await, Ok(Ok(())));
        assert!(timer.can_spare(limit / 2));
    }
}
