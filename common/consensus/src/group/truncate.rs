//! Raft log truncation.
//!
//! The leader sends the minimum match index of all members with its appends and heartbeats, and
//! each peer truncates up to it independently, in batches. The log that a lagging or unavailable
//! member needs is retained up to a limit of entries and bytes; beyond that the member gets a
//! snapshot. A group that becomes quiescent does not wait for a full batch, because its log would
//! keep a copy of data that may have been deleted.
//!
//! From the time a snapshot is taken until its receiver has installed it, the log after the
//! snapshot's index is retained, unless that part alone exceeds the limit. Otherwise the receiver
//! could need another snapshot after every installation.

use quorate_engine::WriteBatch;
use quorate_proto::PeerId;
use raft::{Progress, ProgressState};

use super::{GroupContext, RaftGroup};
use crate::api::Effects;

/// Maximum bytes of log that a quiescent group keeps, if all members have that log.
const QUIESCENT_BYTES: u64 = 64 << 10;

impl<T> RaftGroup<T> {
    /// Returns the truncation index that a leader sends with its request to become quiescent.
    pub(super) fn truncation_for_quiescence(&self) -> u64 {
        if self.raw_node.store().bytes() > QUIESCENT_BYTES { self.lowest_match() } else { 0 }
    }

    /// Makes the next write truncate all applied entries. A member that needs them gets a snapshot.
    pub(crate) fn log_damaged(&mut self) {
        self.is_log_damaged = true;
    }

    /// Returns the minimum match index of all members, counting snapshots in flight as delivered.
    fn lowest_match(&self) -> u64 {
        let truncated = self.raw_node.store().truncated_index();
        let progress = self.raw_node.raft.prs();
        let match_index = |peer: u64| {
            let progress: &Progress = progress.get(peer)?;
            let requested = match progress.state {
                ProgressState::Snapshot => progress.pending_snapshot,
                ProgressState::Probe | ProgressState::Replicate => 0,
            };
            // The snapshot may have been taken at a later index than raft-rs requested.
            let snapshot_index = self.snapshots.in_flight.get(&PeerId(peer)).copied();
            Some(snapshot_index.unwrap_or(requested).max(progress.matched))
        };
        self.members
            .iter()
            .filter_map(|member| match_index(member.peer.0))
            // Zero means that the member has not acknowledged any entry in this term, so it may
            // need the whole log. A member whose log ends before ours begins needs a snapshot
            // anyway, so nothing is retained for it.
            .filter(|matched| *matched == 0 || *matched >= truncated)
            .min()
            .unwrap_or(0)
    }

    /// Forgets the snapshot transfers whose receivers have reached the snapshot's index or were
    /// removed. Forgets all transfers if this peer is not the leader.
    fn forget_transfers(&mut self) {
        if self.snapshots.in_flight.is_empty() {
            return;
        }
        let (leads, progress) = (self.is_leader(), self.raw_node.raft.prs());
        self.snapshots.in_flight.retain(|peer, index| {
            leads && progress.get(peer.0).is_some_and(|progress| progress.matched < *index)
        });
    }

    /// Evicts applied entries from memory, except those that a leader still has to replicate. An
    /// entry keeps its whole receive buffer alive, which is cheapest to reuse while it is still in
    /// the CPU's cache.
    pub(super) fn evict_entries(&mut self) {
        if self.raw_node.store().holds_applied_entries() {
            let index = if self.is_leader() { self.lowest_match() } else { u64::MAX };
            self.raw_node.mut_store().shrink_tail(index);
        }
    }

    pub(super) fn truncate(
        &mut self,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
        batch: &mut WriteBatch,
    ) {
        // Skip the repair while a snapshot is being installed: the log in memory may already start
        // at the snapshot, which is not durable yet. The installation replaces the log anyway.
        if std::mem::take(&mut self.is_log_damaged) && !self.is_installing() {
            self.raw_node.mut_store().rewrite_applied(batch);
        }
        let options = context.options;
        let log = self.raw_node.store();
        let (applied, truncated, bytes) = (log.applied_index(), log.truncated_index(), log.bytes());
        let span = applied.saturating_sub(truncated);
        let max_bytes = match self.quiescence.is_quiescent() {
            true => options.truncate_bytes.min(QUIESCENT_BYTES),
            false => options.truncate_bytes,
        };
        let due = |span: u64| span >= options.truncate_entries || (span > 0 && bytes > max_bytes);
        if !due(span) {
            return;
        }
        self.forget_transfers();
        if self.is_leader() {
            self.safe_truncate = self.lowest_match();
        }
        let mut to = self.safe_truncate.min(applied);
        if span > options.max_log_entries || bytes > options.max_log_bytes {
            let half = truncated + span.div_ceil(2);
            // The log is over its limit, so truncate half of the applied entries, but not past a
            // snapshot in flight. Ignore a snapshot at or before the log's start: the entries after
            // it alone exceed the limit.
            let retained =
                self.snapshots.in_flight.values().copied().filter(|index| *index > truncated).min();
            to = to.max(retained.map_or(half, |index| half.min(index)));
        }
        if !due(to.saturating_sub(truncated)) {
            return;
        }
        match self.raw_node.mut_store().truncate(to, batch) {
            Ok(()) => {
                effects.truncated_counts.push(self.raw_node.store().truncated_index() - truncated)
            }
            Err(error) => {
                tracing::debug!(group = %self.id, %error, "could not truncate the log");
            }
        }
    }
}
