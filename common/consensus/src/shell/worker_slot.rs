//! Passes a Raft worker between its threads (the Leader/Followers thread pool pattern, unrelated to
//! Raft's roles).
//!
//! The thread that holds the worker processes its input. It puts the worker back into the slot
//! before each disk job, and takes it again afterwards. On a fast disk one thread thus does
//! everything, without a wake-up. If a job takes long, a standby thread takes the worker and
//! continues.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// How often one of the standby threads checks the slot. None is woken for a job that is expected to be
/// fast, so this bounds the delay if it turns out to be slow.
const STANDBY_POLL: Duration = Duration::from_millis(50);
/// A job counts as slow if it takes longer than this. Handing the worker to a standby thread is
/// then worth the cost of waking that thread.
const SLOW_JOB: Duration = Duration::from_micros(1_500);
/// Consecutive slow jobs after which the next one is expected to be slow. Single slow jobs are
/// common on a busy CPU.
const SLOW_STREAK: u32 = 4;

/// Holds the worker `W` while no thread runs it, and the job outcomes `O` for the thread that does.
pub(super) struct WorkerSlot<W, O> {
    state: Mutex<SlotState<W, O>>,
    available: Condvar,
}

struct SlotState<W, O> {
    worker: Option<W>,
    outcomes: Vec<O>,
    is_closed: bool,
    /// Whether a standby thread is checking the slot at intervals.
    is_polled: bool,
}

impl<W, O> WorkerSlot<W, O> {
    /// Creates an empty slot.
    pub(super) fn new() -> Self {
        let state =
            SlotState { worker: None, outcomes: Vec::new(), is_closed: false, is_polled: false };
        Self { state: Mutex::new(state), available: Condvar::new() }
    }

    /// Waits as a standby until the worker is available. Returns `None` once the slot is closed.
    pub(super) fn take(&self) -> Option<W> {
        let mut state = self.state.lock();
        while !state.is_closed && state.worker.is_none() {
            if std::mem::replace(&mut state.is_polled, true) {
                self.available.wait(&mut state);
            } else {
                self.available.wait_for(&mut state, STANDBY_POLL);
                state.is_polled = false;
            }
        }
        if !state.is_polled {
            // Another standby takes over the polling.
            self.available.notify_one();
        }
        if state.is_closed { None } else { state.worker.take() }
    }

    /// Puts the worker back. With `hand_over`, a standby thread continues at once.
    pub(super) fn put(&self, worker: W, hand_over: bool) {
        let mut state = self.state.lock();
        state.worker = Some(worker);
        let has_outcomes = !state.outcomes.is_empty();
        drop(state);
        if hand_over || has_outcomes {
            self.available.notify_one();
        }
    }

    /// Records a job's outcome, and returns the worker unless another thread holds it.
    pub(super) fn finish(&self, outcome: O) -> Option<W> {
        let mut state = self.state.lock();
        state.outcomes.push(outcome);
        state.worker.take()
    }

    /// Moves the recorded outcomes into `empty`. Returns false if the slot is closed.
    pub(super) fn take_outcomes(&self, empty: &mut Vec<O>) -> bool {
        let mut state = self.state.lock();
        std::mem::swap(&mut state.outcomes, empty);
        !state.is_closed
    }

    /// Makes all threads stop.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.available.notify_all();
    }
}

/// Predicts from the recent jobs of one kind (log fsyncs, or state machine calls) whether the next
/// one is slow.
#[derive(Debug, Default)]
pub(super) struct JobSpeed {
    slow_streak: u32,
}

impl JobSpeed {
    pub(super) fn record(&mut self, took: Duration) {
        self.slow_streak = if took >= STANDBY_POLL {
            SLOW_STREAK
        } else if took >= SLOW_JOB {
            self.slow_streak.saturating_add(1)
        } else {
            0
        };
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow_streak >= SLOW_STREAK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_takes_over_without_a_wake_up_and_receives_the_outcome() {
        let slot = WorkerSlot::<&str, u32>::new();
        std::thread::scope(|scope| {
            let standby = scope.spawn(|| slot.take());
            slot.put("worker", false);
            assert_eq!(standby.join().ok(), Some(Some("worker")));
        });
        assert_eq!(slot.finish(7), None, "the standby holds the worker");
        let mut outcomes = Vec::new();
        assert!(slot.take_outcomes(&mut outcomes));
        assert_eq!(outcomes, [7]);
        slot.close();
        assert_eq!(slot.take(), None);
    }

    #[test]
    fn every_standby_takes_over_in_turn_without_a_wake_up() {
        let slot = WorkerSlot::<u32, ()>::new();
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| slot.put(slot.take().unwrap() + 1, false));
            }
            while !slot.state.lock().is_polled {
                std::thread::yield_now();
            }
            slot.put(0, false);
        });
        assert_eq!(slot.take(), Some(3));
    }

    #[test]
    fn only_lasting_or_severe_slowness_causes_handovers() {
        let mut speed = JobSpeed::default();
        let mut after = |millis| {
            speed.record(Duration::from_millis(millis));
            speed.is_slow()
        };
        let predicted = [3, 3, 3, 0, 3, 3, 3, 3, 0, 100].map(&mut after);
        assert_eq!(predicted, [false, false, false, false, false, false, false, true, false, true]);
    }
}
