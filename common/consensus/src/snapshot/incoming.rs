//! The state of one incoming snapshot transfer.

use super::receiving::{TransferPosition, TransferRequest, WAITER_TIMEOUT};
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct IncomingTransfer {
    pub(super) request: TransferRequest,
    /// Its position in the queue. Lower values go first.
    pub(super) queue_position: u64,
    pub(super) state: TransferState,
    pub(super) staged: TransferPosition,
    pub(super) last_activity: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferState {
    /// Rejected for lack of a free slot at the time `last_request`, or interrupted.
    Waiting {
        last_request: Option<Instant>,
    },
    Running,
    /// Replaced by another transfer, but its RPC has not ended yet.
    Superseded,
    Finished,
}

impl IncomingTransfer {
    pub(super) fn is_running(&self) -> bool {
        self.state == TransferState::Running
    }

    /// Returns true if this transfer waits ahead of `queue_position` and its sender has requested a
    /// slot within [`WAITER_TIMEOUT`].
    pub(super) fn is_queued_ahead_of(&self, queue_position: u64, now: Instant) -> bool {
        match self.state {
            TransferState::Waiting { last_request: Some(last_request) } => {
                self.queue_position < queue_position && now.since(last_request) < WAITER_TIMEOUT
            }
            TransferState::Waiting { last_request: None }
            | TransferState::Running
            | TransferState::Superseded
            | TransferState::Finished => false,
        }
    }
}
