//! What a client remembers of the commits whose outcome it could not determine.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::Tso;

/// Maximum size of all records. Beyond it, those of the oldest transactions are dropped.
const MAX_BYTES: usize = 16 * 1024 * 1024;
/// The bytes that a key counts for, besides its length.
const KEY_OVERHEAD: usize = 100;

/// The keys whose records decide the outcome of a commit.
#[derive(Clone, Debug)]
pub(crate) struct UndeterminedCommit {
    pub(crate) primary: Bytes,
    /// Empty unless it is an async commit.
    pub(crate) secondaries: Vec<Bytes>,
    /// The end of the newest history gap that is known to hide no attempt.
    pub(crate) known_gap_ts: u64,
}

impl UndeterminedCommit {
    pub(crate) fn new(primary: &[u8], secondaries: &[Bytes], known_gap_ts: u64) -> Self {
        // Keys are copied, because a slice would keep a larger buffer in memory.
        let secondaries = secondaries.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        Self { primary: Bytes::copy_from_slice(primary), secondaries, known_gap_ts }
    }

    fn bytes(&self) -> usize {
        self.secondaries.iter().chain([&self.primary]).map(|key| key.len() + KEY_OVERHEAD).sum()
    }
}

/// The state of a [`CommitTracker`](crate::CommitTracker).
#[derive(Debug, Default)]
pub(crate) struct TrackedCommit {
    pub(crate) progress: CommitProgress,
    /// True once no further commit may begin.
    pub(crate) is_closed: bool,
}

/// How far a tracked commit has come.
#[derive(Clone, Debug, Default)]
pub(crate) enum CommitProgress {
    /// No attempt so far can commit.
    #[default]
    NotApplied,
    /// The attempt with this start timestamp may commit.
    Sent(Tso, UndeterminedCommit),
    /// Holds the commit timestamp.
    Committed(Tso),
}

/// The undetermined commits of a client and its clones.
#[derive(Default)]
pub(crate) struct UndeterminedCommits(Mutex<Records>);

#[derive(Default)]
struct Records {
    by_start: BTreeMap<Tso, UndeterminedCommit>,
    bytes: usize,
}

impl UndeterminedCommits {
    pub(crate) fn insert(&self, start: Tso, commit: UndeterminedCommit) {
        let Records { by_start, bytes } = &mut *self.0.lock();
        *bytes += commit.bytes();
        *bytes -= by_start.insert(start, commit).map_or(0, |replaced| replaced.bytes());
        while *bytes > MAX_BYTES
            && let Some((_, oldest)) = by_start.pop_first()
        {
            *bytes -= oldest.bytes();
        }
    }

    pub(crate) fn get(&self, start: Tso) -> Option<UndeterminedCommit> {
        self.0.lock().by_start.get(&start).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_commits_are_dropped_at_the_limit() {
        let (commits, key) = (UndeterminedCommits::default(), vec![0; 8_192 - KEY_OVERHEAD]);
        for start in 0..2_050 {
            commits.insert(Tso(start), UndeterminedCommit::new(&key, &[], 0));
        }
        let is_known = |start| commits.get(Tso(start)).is_some();
        assert_eq!([0, 1, 2, 2_049].map(is_known), [false, false, true, true]);
    }
}
