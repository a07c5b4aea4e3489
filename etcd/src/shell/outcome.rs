//! Records the outcome of each call in the metrics, also if its client has given up on it.

use std::time::{Duration, Instant};

use tonic::Code;

use super::node::Node;
use crate::core::error::Error;

/// The outcome of a call. Dropping it without [`Self::answer`] counts the call as abandoned.
pub(super) struct Outcome<'a> {
    node: &'a Node,
    /// The index of its route.
    route: usize,
    /// Whether that route waits for other clients, as `Lock` does.
    waits: bool,
    started: Instant,
    /// The client's deadline, as a time after the start.
    timeout: Option<Duration>,
    is_answered: bool,
}

impl<'a> Outcome<'a> {
    pub(super) fn new(
        node: &'a Node,
        route: usize,
        waits: bool,
        started: Instant,
        timeout: Option<Duration>,
    ) -> Self {
        Self { node, route, waits, started, timeout, is_answered: false }
    }

    /// Records that the call has got a response, or this error.
    pub(super) fn answer(mut self, error: Option<&Error>) {
        self.is_answered = true;
        self.node.answers[self.route][error.map_or(0, |error| error.code() as usize)].add(1);
    }
}

impl Drop for Outcome<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        // The client's time began before the call arrived, so it may cancel a little early.
        let elapsed = self.started.elapsed();
        let is_late = self.timeout.is_some_and(|timeout| elapsed >= timeout - timeout / 4);
        // A deadline is how a client limits its wait for a lock, so that one is no failure.
        let has_failed = is_late && !self.waits;
        let code = if has_failed { Code::DeadlineExceeded } else { Code::Cancelled };
        self.node.answers[self.route][code as usize].add(1);
        if !self.waits {
            self.node.durations[self.route].record(elapsed);
        }
        if has_failed {
            *self.node.failures.lock().entry(format!("{code:?}")).or_default() += 1;
        }
    }
}
