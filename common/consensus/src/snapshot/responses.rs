//! Builds a snapshot receiver's responses, and interprets them for the sender.

use std::time::Duration;

use quorate_proto::wire::peer::snapshot_answer::Answer;
use quorate_proto::wire::peer::{SnapshotAnswer, SnapshotBusy, SnapshotGoOn, SnapshotResult};

/// Builds the first response of an accepted RPC: the chunk at which to start or resume.
pub fn resume_at(next_sequence: u64) -> SnapshotAnswer {
    SnapshotAnswer { answer: Some(Answer::GoOn(SnapshotGoOn { next_sequence })) }
}

/// Builds the response that tells the sender to retry after `wait`.
pub fn busy(wait: Duration) -> SnapshotAnswer {
    let retry_after_ms = wait.as_millis() as u64;
    SnapshotAnswer { answer: Some(Answer::Busy(SnapshotBusy { retry_after_ms })) }
}

/// Builds the final response: success, or the reason for a permanent failure.
pub fn result(outcome: Result<(), String>) -> SnapshotAnswer {
    let accepted = outcome.is_ok();
    let reason = outcome.err().unwrap_or_default();
    SnapshotAnswer { answer: Some(Answer::Result(SnapshotResult { accepted, reason })) }
}

/// How an attempt to deliver a snapshot ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The receiver has the whole snapshot and has passed it to its group.
    Delivered,
    /// The receiver is at its limit of concurrent snapshots. Retry after this delay.
    Busy(Duration),
    /// The transfer failed permanently, for this reason.
    Refused(String),
    /// The connection broke, or a chunk arrived damaged.
    Interrupted(String),
}

impl DeliveryOutcome {
    /// Interprets the final response of an RPC. A non-final response counts as a protocol error.
    pub fn of(response: SnapshotAnswer) -> Self {
        match response.answer {
            Some(Answer::Result(SnapshotResult { accepted: true, .. })) => Self::Delivered,
            Some(Answer::Result(SnapshotResult { reason, .. })) => Self::Refused(reason),
            Some(Answer::Busy(SnapshotBusy { retry_after_ms })) => {
                Self::Busy(Duration::from_millis(retry_after_ms))
            }
            Some(Answer::GoOn(_)) | None => Self::Interrupted("unexpected response".to_owned()),
        }
    }
}
