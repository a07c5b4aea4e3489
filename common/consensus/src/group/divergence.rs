//! Detects a replica whose applied log contradicts its leader's.
//!
//! Raft rules this out, unless a majority has forgotten committed entries, as after the restore of
//! an older copy of a disk. raft-rs would then reject every append, or acknowledge entries that the
//! replica does not have. The leader's log wins: the replica drops that leader's appends and
//! marks itself as diverged. The state machine then quarantines it (stops serving its data), which
//! starts a [rebuild](super::rebuild).
//!
//! Only terms are compared. Logs that differ within one term are left to the consistency check.

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Storage as _};

use super::RaftGroup;

/// Maximum number of empty entries that a leader appends for one rebuild request.
const MAX_PADDING: u64 = 256;

/// Returns true if no log can hold both entries, given as (index, term). Terms never decrease
/// along a log.
fn contradicts(ours: (u64, u64), theirs: (u64, u64)) -> bool {
    (theirs.0 <= ours.0 && theirs.1 > ours.1) || (theirs.0 >= ours.0 && theirs.1 < ours.1)
}

impl<T> RaftGroup<T> {
    /// Checks a message for divergence. Returns true if it must be dropped, because raft-rs would
    /// acknowledge an index at which the two logs differ.
    pub(super) fn check_for_divergence(&mut self, message: &Message) -> bool {
        if message.term < self.raw_node.raft.term {
            return false;
        }
        if message.msg_type == MessageType::MsgSnapshot {
            let index = message.get_snapshot().get_metadata().index;
            return self.view.is_diverged() && index < self.raw_node.raft.raft_log.last_index();
        }
        if message.msg_type != MessageType::MsgAppend {
            return false;
        }
        if self.diverged_in == Some(message.term) {
            return true;
        }
        // Compare with the applied entry, not the committed one, because the applied entry's term
        // is always in memory.
        let applied = self.raw_node.store().applied_index();
        let Ok(term @ 1..) = self.raw_node.store().term(applied) else { return false };
        let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
        let mut known = entries.chain([(message.index, message.log_term)]).filter(|it| it.1 > 0);
        let Some(theirs) = known.find(|theirs| contradicts((applied, term), *theirs)) else {
            return false;
        };
        tracing::error!(group = %self.id, applied, term, ?theirs, "the applied log contradicts the leader's");
        self.diverged_in = Some(message.term);
        self.view.set_diverged(true);
        self.wake();
        true
    }

    /// Clears the diverged mark, because a snapshot replaces the log.
    pub(super) fn clear_divergence(&mut self) {
        self.diverged_in = None;
        self.view.set_diverged(false);
    }

    /// Leader only: prepares to send a snapshot to a diverged member whose log ends at `end`.
    /// The member may have committed up to `end`, and its commit and applied indexes must not
    /// decrease, so the snapshot's index must be at least `end`. If the leader's log is shorter, it
    /// is padded with empty entries.
    pub(super) fn rebuild_diverged(&mut self, peer: u64, end: u64) {
        let missing = end.saturating_sub(self.raw_node.raft.raft_log.last_index());
        for _ in 0..missing.min(MAX_PADDING) {
            if self.raw_node.propose(Vec::new(), Vec::new()).is_err() {
                return;
            }
        }
        let applied = self.raw_node.store().applied_index();
        let Some(progress) = self.raw_node.raft.mut_prs().get_mut(peer) else { return };
        if end <= applied && progress.state != ProgressState::Snapshot {
            progress.pending_request_snapshot = applied;
            self.raw_node.raft.send_append(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::contradicts;

    #[test]
    fn entries_contradict_if_terms_would_decrease_or_differ_at_one_index() {
        for theirs in [(10, 6), (10, 8), (9, 8), (11, 6)] {
            assert!(contradicts((10, 7), theirs), "{theirs:?}");
        }
        for theirs in [(10, 7), (9, 7), (9, 6), (11, 7), (11, 8)] {
            assert!(!contradicts((10, 7), theirs), "{theirs:?}");
        }
    }
}
