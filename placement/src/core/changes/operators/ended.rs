//! Operator outcomes, and the record that is kept of an ended operator.

use std::fmt;

use bytes::Bytes;

use super::{BY_EVICTION, EVICTION_BACKOFF, FAILURE_BACKOFF, Operator, OperatorGoal, millis};

/// Maximum length in bytes of a retained message.
const MAX_MESSAGE_BYTES: usize = 256;
/// Maximum length in bytes of a retained key.
const MAX_KEY_BYTES: usize = 64;
/// Maximum number of retained split keys.
const MAX_KEYS: usize = 16;

/// The outcome of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorOutcome {
    /// A store's report showed that the operator completed.
    Done,
    /// Another change to the region superseded it.
    Superseded,
    /// It did not complete before its deadline.
    TimedOut,
    /// A user cancelled it.
    Cancelled,
    /// The store refused it, for this reason.
    Refused(String),
    /// It can no longer complete, for this reason.
    Failed(String),
}

impl OperatorOutcome {
    /// The names of all outcomes.
    pub const NAMES: [&'static str; 6] =
        ["done", "overtaken", "timed-out", "cancelled", "refused", "failed"];

    /// Returns the one-word name under which the outcome is counted.
    pub const fn name(&self) -> &'static str {
        match self {
            OperatorOutcome::Done => "done",
            OperatorOutcome::Superseded => "overtaken",
            OperatorOutcome::TimedOut => "timed-out",
            OperatorOutcome::Cancelled => "cancelled",
            OperatorOutcome::Refused(_) => "refused",
            OperatorOutcome::Failed(_) => "failed",
        }
    }

    /// Returns whether the operator failed, as opposed to completing, being superseded or being
    /// cancelled.
    pub const fn is_failure(&self) -> bool {
        match self {
            OperatorOutcome::Done | OperatorOutcome::Superseded | OperatorOutcome::Cancelled => {
                false
            }
            OperatorOutcome::TimedOut
            | OperatorOutcome::Refused(_)
            | OperatorOutcome::Failed(_) => true,
        }
    }
}

impl fmt::Display for OperatorOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperatorOutcome::Done => f.write_str("done"),
            OperatorOutcome::Superseded => f.write_str("overtaken"),
            OperatorOutcome::TimedOut => f.write_str("timed out"),
            OperatorOutcome::Cancelled => f.write_str("cancelled"),
            OperatorOutcome::Refused(why) => write!(f, "refused: {why}"),
            OperatorOutcome::Failed(why) => write!(f, "given up: {why}"),
        }
    }
}

/// An operator that ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedOperator {
    /// The operator as it was when it ended, with long messages and keys truncated.
    pub operator: Operator,
    /// Its outcome.
    pub outcome: OperatorOutcome,
    /// When it ended, in placement time (the leader's failover-safe clock).
    pub at_ms: u64,
}

impl EndedOperator {
    /// Truncates the record's messages and keys to bound its size.
    pub(super) fn truncated(self) -> Self {
        let Self { mut operator, outcome: end, at_ms } = self;
        operator.reason = truncate_message(operator.reason);
        match &mut operator.goal {
            OperatorGoal::Split { keys } => {
                keys.truncate(MAX_KEYS);
                keys.iter_mut().for_each(truncate_key);
            }
            OperatorGoal::MergeInto { start, .. } | OperatorGoal::RollBackMerge { start, .. } => {
                truncate_key(start)
            }
            OperatorGoal::TransferLeader { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint => {}
        }
        let end = match end {
            OperatorOutcome::Refused(why) => OperatorOutcome::Refused(truncate_message(why)),
            OperatorOutcome::Failed(why) => OperatorOutcome::Failed(truncate_message(why)),
            end @ (OperatorOutcome::Done
            | OperatorOutcome::Superseded
            | OperatorOutcome::TimedOut
            | OperatorOutcome::Cancelled) => end,
        };
        Self { operator, outcome: end, at_ms }
    }

    /// Returns the end of the region's scheduling backoff, in placement time; `None` if the
    /// operator did not fail or was a split by load.
    pub(super) fn backoff_until_ms(&self) -> Option<u64> {
        // A split by load has its own backoff, and must not delay repairs or moves of its region.
        let is_by_load = matches!(self.operator.goal, OperatorGoal::SplitByLoad { .. });
        let backoff =
            if self.operator.proposer == BY_EVICTION { EVICTION_BACKOFF } else { FAILURE_BACKOFF };
        (self.outcome.is_failure() && !is_by_load).then(|| self.at_ms + millis(backoff))
    }
}

fn truncate_message(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        let end = (0..=MAX_MESSAGE_BYTES).rev().find(|end| message.is_char_boundary(*end));
        message.truncate(end.unwrap_or(0));
        message.push('…');
    }
    message
}

fn truncate_key(key: &mut Bytes) {
    if key.len() > MAX_KEY_BYTES {
        // Copy, so that the rest of the key is freed.
        *key = Bytes::copy_from_slice(&key[..MAX_KEY_BYTES]);
    }
}
