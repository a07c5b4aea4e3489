//! Records a history while clients run.
//!
//! All clients of a test share one [`Recorder`]. A client records the invocation before it sends
//! a request and the outcome after it receives it, so the recorded interval contains the true one.
//! The checker may miss a violation shorter than that slack, but reports no false positives.
//!
//! The clock is a closure: virtual time in the simulator, a monotonic clock in process tests.
//! Callers that already have the time use the `_at` methods.
//!
//! The recorder keeps every operation, so its memory grows with the length of the test.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Operation;

/// Records a history of operations. Clones share the history.
pub struct Recorder<I, O> {
    shared: Arc<HistoryShared<I, O>>,
}

/// An operation that was invoked and has no outcome yet.
///
/// Dropping it, as a cancelled task or a killed client does, leaves the outcome
/// unknown.
#[must_use = "an operation without a reported outcome counts as unknown"]
pub struct PendingOp<I, O> {
    shared: Arc<HistoryShared<I, O>>,
    slot: usize,
}

struct HistoryShared<I, O> {
    clock: Box<dyn Fn() -> u64 + Send + Sync>,
    /// `None` for operations that did not happen, so that the other indices stay valid.
    slots: Mutex<Vec<Option<Operation<I, O>>>>,
}

impl<I, O> Recorder<I, O> {
    /// Creates an empty history. `clock` may use any unit, but must never run backwards.
    pub fn new(clock: impl Fn() -> u64 + Send + Sync + 'static) -> Recorder<I, O> {
        let slots = Mutex::new(Vec::new());
        Recorder { shared: Arc::new(HistoryShared { clock: Box::new(clock), slots }) }
    }

    /// Records an invocation. Call it before sending the request.
    pub fn invoke(&self, client: u64, input: I) -> PendingOp<I, O> {
        self.invoke_at(client, input, (self.shared.clock)())
    }

    /// [`Recorder::invoke`] at the time `now`.
    pub fn invoke_at(&self, client: u64, input: I, now: u64) -> PendingOp<I, O> {
        let operation = Operation { client, input, output: None, invoke: now, ret: u64::MAX };
        let mut slots = self.shared.slots();
        slots.push(Some(operation));
        PendingOp { shared: Arc::clone(&self.shared), slot: slots.len() - 1 }
    }

    /// Returns the history so far in invocation order. Pending operations have an unknown outcome.
    pub fn history(&self) -> Vec<Operation<I, O>>
    where
        I: Clone,
        O: Clone,
    {
        self.shared.slots().iter().flatten().cloned().collect()
    }
}

impl<I, O> Clone for Recorder<I, O> {
    fn clone(&self) -> Self {
        Recorder { shared: Arc::clone(&self.shared) }
    }
}

impl<I, O> PendingOp<I, O> {
    /// Records that the operation took effect and returned `output`.
    ///
    /// # Panics
    /// If the clock ran backwards since the invocation.
    pub fn ok(self, output: O) {
        let now = (self.shared.clock)();
        self.ok_at(output, now);
    }

    /// [`PendingOp::ok`] at the time `now`.
    ///
    /// # Panics
    /// If `now` is before the invocation.
    pub fn ok_at(self, output: O, now: u64) {
        if let Some(operation) = &mut self.shared.slots()[self.slot] {
            let invoke = operation.invoke;
            assert!(
                invoke <= now,
                "the clock ran backwards: invoked at {invoke}, returned at {now}"
            );
            operation.output = Some(output);
            operation.ret = now;
        }
    }

    /// Removes an operation that did not and will never take effect. Do not use it for a timeout.
    pub fn fail(self) {
        self.shared.slots()[self.slot] = None;
    }

    /// Records that the operation may have taken effect or still may, as after a timeout, a lost
    /// connection or an undetermined error. Equivalent to dropping `self`.
    pub fn unknown(self) {}
}

impl<I, O> HistoryShared<I, O> {
    /// Locks the history, ignoring poisoning: entries stay consistent if another client panics,
    /// and the history is needed to debug that panic.
    fn slots(&self) -> MutexGuard<'_, Vec<Option<Operation<I, O>>>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
