//! The rules by which entries that were written below the floor are applied.
//!
//! A log of an earlier release can hold entries that one member has applied and another has not.
//! Both must end with the same records, so an entry keeps the effect that it had at the cluster
//! version of its place in the log. These rules stay however far the floor rises.
//!
//! Most gates need no rule here. If every leader checked a gate before it proposed, then no entry
//! fails it, because the version never decreases within a log. That holds for the settings that
//! later versions added, for new members, and for the move of an initial member.

use quorate_engine::WriteBatch;

use super::ClusterState;
use crate::core::replicated::command::{CommandOutcome, MemberJoinRequest};
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns whether `joining` would change a member's address below version 5, which refused
    /// that. A leader proposed its own new address without checking the version.
    pub(super) fn refuses_move(&self, joining: &MemberJoinRequest) -> bool {
        self.is_below(5) && self.readdressed_member(joining).is_some()
    }

    /// Returns whether a grant within a removed keyspace applies, as it did below version 13.
    pub(super) fn accepts_grants_in_removed_keyspaces(&self) -> bool {
        self.is_below(13)
    }

    /// Returns whether a store that loses its address to a known store is marked as moved. Below
    /// version 14, the same `JoinStore` command left its record without that mark.
    pub(super) fn marks_moved_stores(&self) -> bool {
        !self.is_below(14)
    }

    /// Applies `RaiseSafePoint`, which was proposed below version 7. It ignores service safe points.
    pub(super) fn raise_safe_point(&mut self, to: u64, batch: &mut WriteBatch) -> CommandOutcome {
        self.counters.safe_point = self.counters.safe_point.max(to);
        StoredRecord::Counters(self.counters).put(batch);
        CommandOutcome::Done
    }

    fn is_below(&self, version: u32) -> bool {
        self.cluster.is_some_and(|cluster| cluster.version < version)
    }
}
