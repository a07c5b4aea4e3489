//! Schedules the operations of a closed or open loop.
//!
//! In a closed loop an operation is due whenever a client is free. A stalled system then gets fewer
//! requests, and the stall affects only a few latency samples (coordinated omission). In an open
//! loop operation `n` is due `n / rate` after the start regardless of the others, and its latency
//! counts from then.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The end condition of a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum StopCondition {
    /// The run ends after this duration.
    Elapsed(Duration),
    /// The run ends after this many operations.
    Operations(u64),
}

/// Hands out the operations of one run to its clients.
pub(super) struct Schedule {
    pub(super) started_at: Instant,
    /// Operations per second, for an open loop.
    rate: Option<u32>,
    operations: u64,
    /// Time since the start after which no operation is sent.
    cutoff: Duration,
    taken: AtomicU64,
    /// One permit for each operation of an open loop that is due.
    released: Semaphore,
}

impl Schedule {
    /// Starts the schedule now. An open loop that is behind schedule when the run ends gets the
    /// extra time `grace` to catch up.
    pub(super) fn start(until: StopCondition, rate: Option<u32>, grace: Duration) -> Arc<Self> {
        let (operations, cutoff) = match (until, rate) {
            (StopCondition::Elapsed(time), None) => (u64::MAX, time),
            (StopCondition::Operations(count), _) => (count, Duration::MAX),
            (StopCondition::Elapsed(time), Some(rate)) => {
                (due_within(time, rate), time.saturating_add(grace))
            }
        };
        let (started_at, taken, released) = (Instant::now(), AtomicU64::new(0), Semaphore::new(0));
        let schedule = Arc::new(Self { started_at, rate, operations, cutoff, taken, released });
        if let Some(rate) = rate {
            // Use a thread, because tokio's timers would add a millisecond to every latency.
            let schedule = Arc::clone(&schedule);
            std::thread::spawn(move || schedule.release(rate));
        }
        schedule
    }

    /// Waits for the next operation and returns its due time, or `None` if the run is over.
    pub(super) async fn next(&self) -> Option<Instant> {
        if self.rate.is_some()
            && let Ok(permit) = self.released.acquire().await
        {
            permit.forget();
        }
        let now = Instant::now();
        if now - self.started_at >= self.cutoff {
            return None;
        }
        let number = self.taken.fetch_add(1, Relaxed) + 1;
        (number <= self.operations).then(|| self.rate.map_or(now, |rate| self.due(number, rate)))
    }

    /// Returns the number of operations handed out.
    pub(super) fn sent(&self) -> u64 {
        self.taken.load(Relaxed).min(self.operations)
    }

    /// Returns the number of open-loop operations that were not handed out.
    pub(super) fn unsent(&self) -> u64 {
        self.rate.map_or(0, |_| self.operations - self.sent())
    }

    fn due(&self, number: u64, rate: u32) -> Instant {
        self.started_at + Duration::from_secs(number) / rate
    }

    fn release(&self, rate: u32) {
        let mut released = 0;
        while released < self.operations {
            let next = self.due(released + 1, rate);
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
            let due = due_within(self.started_at.elapsed(), rate).max(released + 1);
            self.released.add_permits((due - released) as usize);
            released = due;
        }
        // All operations are due, so clients no longer need permits.
        self.released.close();
    }
}

fn due_within(time: Duration, rate: u32) -> u64 {
    time.saturating_mul(rate).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: StopCondition = StopCondition::Elapsed(Duration::from_millis(20));

    #[tokio::test]
    async fn an_open_loop_keeps_its_schedule_and_is_never_early() {
        let schedule = Schedule::start(SHORT, Some(500), Duration::MAX);
        for number in 1..=10 {
            let due = schedule.started_at + Duration::from_millis(2 * number);
            assert_eq!(schedule.next().await, Some(due));
            assert!(Instant::now() >= due);
        }
        assert_eq!((schedule.next().await, schedule.unsent()), (None, 0));
    }

    #[tokio::test]
    async fn operations_missed_during_a_stall_count_as_unsent() {
        let schedule = Schedule::start(SHORT, Some(500), Duration::ZERO);
        tokio::time::sleep_until((schedule.started_at + schedule.cutoff).into()).await;
        assert_eq!((schedule.next().await, schedule.unsent()), (None, 10));
    }
}
