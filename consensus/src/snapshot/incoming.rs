//! The state of one incoming snapshot transfer.

use super::receiving::{Arrival, GONE, Position};
use crate::time::Instant;

#[derive(Debug)]
pub(super) struct IncomingTransfer {
    pub(super) arrival: Arrival,
    /// Its position in the queue. Lower values go first.
    pub(super) turn: u64,
    pub(super) state: TransferState,
    pub(super) staged: Position,
    /// The time of its last activity.
    pub(super) touched: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferState {
    /// Rejected for lack of a free slot at the time `asked`, or interrupted.
    Waiting {
        asked: Option<Instant>,
    },
    Running,
    /// Replaced by another transfer, but its RPC has not ended yet.
    Overtaken,
    Finished,
}

impl IncomingTransfer {
    pub(super) fn is_running(&self) -> bool {
        self.state == TransferState::Running
    }

    /// Returns true if this transfer is actively waiting ahead of position `turn`.
    pub(super) fn is_before(&self, turn: u64, now: Instant) -> bool {
        match self.state {
            TransferState::Waiting { asked: Some(asked) } => {
                self.turn < turn && now.since(asked) < GONE
            }
            TransferState::Waiting { asked: None }
            | TransferState::Running
            | TransferState::Overtaken
            | TransferState::Finished => false,
        }
    }
}
