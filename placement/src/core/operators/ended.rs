//! Operator outcomes, and the record that is kept of an ended operator.

use std::fmt;

use bytes::Bytes;

use super::{Goal, Operator, REST_AFTER_FAILURE, millis};

/// Maximum length in bytes of a retained message.
const MAX_WORDS: usize = 256;
/// Maximum length in bytes of a retained key, and maximum number of retained split keys.
const MAX_KEY: usize = 64;
const MAX_KEYS: usize = 16;

/// The outcome of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// A report showed that it completed.
    Done,
    /// Another change to the region superseded it.
    Overtaken,
    /// It did not complete before its deadline.
    TimedOut,
    /// A user cancelled it.
    Cancelled,
    /// The store refused it, for this reason.
    Refused(String),
    /// It can no longer complete, for this reason.
    Failed(String),
}

impl End {
    /// The names of all outcomes.
    pub const NAMES: [&'static str; 6] =
        ["done", "overtaken", "timed-out", "cancelled", "refused", "failed"];

    /// Returns the one-word name under which the outcome is counted.
    pub const fn name(&self) -> &'static str {
        match self {
            End::Done => "done",
            End::Overtaken => "overtaken",
            End::TimedOut => "timed-out",
            End::Cancelled => "cancelled",
            End::Refused(_) => "refused",
            End::Failed(_) => "failed",
        }
    }

    /// Returns whether the operator failed, as opposed to completing, being superseded or being
    /// cancelled.
    pub const fn is_failure(&self) -> bool {
        match self {
            End::Done | End::Overtaken | End::Cancelled => false,
            End::TimedOut | End::Refused(_) | End::Failed(_) => true,
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Done => f.write_str("done"),
            End::Overtaken => f.write_str("overtaken"),
            End::TimedOut => f.write_str("timed out"),
            End::Cancelled => f.write_str("cancelled"),
            End::Refused(why) => write!(f, "refused: {why}"),
            End::Failed(why) => write!(f, "given up: {why}"),
        }
    }
}

/// An operator that ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedOperator {
    /// The operator.
    pub operator: Operator,
    /// Its outcome.
    pub end: End,
    /// When it ended, in placement time.
    pub at_ms: u64,
}

impl EndedOperator {
    /// Truncates the record's messages and keys to bound its size.
    pub(super) fn brief(self) -> Self {
        let Self { mut operator, end, at_ms } = self;
        operator.reason = cut(operator.reason);
        match &mut operator.goal {
            Goal::Split { keys } => {
                keys.truncate(MAX_KEYS);
                keys.iter_mut().for_each(cut_key);
            }
            Goal::MergeInto { start, .. } | Goal::RollBackMerge { start, .. } => cut_key(start),
            Goal::TransferLeader { .. } | Goal::Members(_) | Goal::LeaveJoint => {}
        }
        let end = match end {
            End::Refused(why) => End::Refused(cut(why)),
            End::Failed(why) => End::Failed(cut(why)),
            end @ (End::Done | End::Overtaken | End::TimedOut | End::Cancelled) => end,
        };
        Self { operator, end, at_ms }
    }

    /// Returns the end of its region's backoff, in placement time; `None` if it did not fail.
    pub(super) fn rests_until_ms(&self) -> Option<u64> {
        self.end.is_failure().then(|| self.at_ms + millis(REST_AFTER_FAILURE))
    }
}

fn cut(mut words: String) -> String {
    if words.len() > MAX_WORDS {
        let end = (0..=MAX_WORDS).rev().find(|end| words.is_char_boundary(*end));
        words.truncate(end.unwrap_or(0));
        words.push('…');
    }
    words
}

fn cut_key(key: &mut Bytes) {
    if key.len() > MAX_KEY {
        // Copy, so that the rest of the key is freed.
        *key = Bytes::copy_from_slice(&key[..MAX_KEY]);
    }
}
