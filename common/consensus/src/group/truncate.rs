//! Raft log truncation.
//!
//! The leader sends the index up to which no member needs the log with its appends and heartbeats,
//! and each peer truncates up to it independently, in batches. A group that becomes quiescent does
//! not wait for a full batch, because its log would keep a copy of data that may have been deleted.
//!
//! The log that a member lacks is retained within the limits below; beyond them the member gets a
//! snapshot (`docs/design/raft.md#log-truncation`).
//!
//! | Member | Limit, besides `max_log_entries` and `max_log_bytes` |
//! |---|---|
//! | unreachable, or paused on a full disk | the size of the data, and the log's share of the disk |
//! | lagging | the log's share of the disk |
//! | catching up through a snapshot | none, or it could need another after every installation |
//!
//! If a replica may be irreplaceable (`docs/design/damage.md#disputed-keys`), only the share of the
//! disk applies until the log exceeds [`IRREPLACEABLE_LOG_BYTES`].

use quorate_engine::WriteBatch;
use raft::ProgressState;

use super::{GroupContext, RaftGroup};
use crate::api::Effects;
use crate::members::GroupMember;

/// A log of up to this size is kept by a quiescent group, and on any disk.
const SHORT_LOG_BYTES: u64 = 64 << 10;
/// This much is retained however small the data is, so that a brief restart needs no snapshot.
const MIN_RETAINED_BYTES: u64 = 8 << 20;
/// This much is retained, if the disk has room, to spare an irreplaceable replica a snapshot.
const IRREPLACEABLE_LOG_BYTES: u64 = 1 << 30;

/// The limits of each log that follow from the worker's other groups and from the disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogShare {
    /// The size beyond which the entries that no member needs are truncated.
    pub(crate) truncate_bytes: u64,
    /// The size for which the disk has room.
    pub(crate) disk_bytes: u64,
}

impl LogShare {
    fn retained_bytes(self) -> u64 {
        self.disk_bytes.max(SHORT_LOG_BYTES)
    }
}

impl<T> RaftGroup<T> {
    /// Returns the truncation index that a leader sends with its request to become quiescent.
    pub(super) fn truncation_for_quiescence(&self, context: &GroupContext<'_>) -> u64 {
        match self.has_short_log() {
            true => self.raw_node.store().truncated_index(),
            false => self.lowest_retained(context),
        }
    }

    /// Returns the estimated size of the log.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.raw_node.store().bytes()
    }

    /// Returns true if the log is too short to count against the disk's space.
    pub(crate) fn has_short_log(&self) -> bool {
        self.log_bytes() <= SHORT_LOG_BYTES
    }

    /// Makes the next write truncate all applied entries. A member that needs them gets a snapshot.
    pub(crate) fn log_damaged(&mut self) {
        self.is_log_damaged = true;
    }

    fn is_too_long(&self, context: &GroupContext<'_>) -> bool {
        let (options, log) = (context.options, self.raw_node.store());
        let span = log.applied_index().saturating_sub(log.truncated_index());
        span > options.max_log_entries || log.bytes() > options.max_log_bytes
    }

    fn avoids_snapshots(&self) -> bool {
        self.view.is_irreplaceable() && self.log_bytes() <= IRREPLACEABLE_LOG_BYTES
    }

    /// Returns the index after which a leader retains the log for some member.
    fn lowest_retained(&self, context: &GroupContext<'_>) -> u64 {
        self.members.iter().filter_map(|it| self.retained_for(it, context)).min().unwrap_or(0)
    }

    /// Returns the index after which the log is retained for a member, if any of it is.
    fn retained_for(&self, member: &GroupMember, context: &GroupContext<'_>) -> Option<u64> {
        let (log, progress) = (self.raw_node.store(), self.raw_node.raft.prs().get(member.peer.0)?);
        if progress.matched >= log.applied_index() {
            return Some(progress.matched);
        }
        let truncated = log.truncated_index();
        let (is_paused, is_reachable) = (self.is_paused(member.peer), context.reaches(member.node));
        let share = context.log_share.retained_bytes();
        let limit = match is_reachable && !is_paused {
            true => share.max(MIN_RETAINED_BYTES),
            false if self.avoids_snapshots() => share,
            false => share.min(self.view.data_bytes().unwrap_or(u64::MAX).max(MIN_RETAINED_BYTES)),
        };
        let fits = |index: &u64| log.applied_bytes_after(*index) <= limit;

        // The snapshot may have been taken at a later index than raft-rs requested.
        let taken = self.snapshots.in_flight.get(&member.peer).copied();
        let requested =
            (progress.state == ProgressState::Snapshot).then_some(progress.pending_snapshot);
        let snapshot = taken.or(requested).map(|index| index.max(progress.matched));
        let log_end = match progress.matched {
            // The member has acknowledged nothing in this term. It may need the whole log, unless
            // raft-rs has found that to be too short. The position of a paused member is not probed.
            0 => (is_paused || (snapshot.is_none() && progress.next_idx > truncated))
                .then_some(truncated),
            matched => (matched >= truncated).then_some(matched),
        };
        // The member may refuse the snapshot, so it counts only if the log cannot serve instead.
        let is_receiving = taken.is_some() && is_reachable;
        let snapshot =
            snapshot.filter(|index| *index >= truncated && (is_receiving || fits(index)));
        log_end.filter(fits).or(snapshot)
    }

    /// Forgets the snapshot transfers whose receivers have caught up, or nearly so, or were
    /// removed. Forgets all transfers if this peer is not the leader.
    fn forget_transfers(&mut self) {
        if self.snapshots.in_flight.is_empty() {
            return;
        }
        let (log, progress) = (self.raw_node.store(), self.raw_node.raft.prs());
        let mut in_flight = std::mem::take(&mut self.snapshots.in_flight);
        in_flight.retain(|peer, index| {
            let Some(matched) = progress.get(peer.0).map(|it| it.matched) else { return false };
            let is_catching_up =
                !self.is_paused(*peer) && log.applied_bytes_after(matched) > MIN_RETAINED_BYTES;
            self.is_leader() && (matched < *index || is_catching_up)
        });
        self.snapshots.in_flight = in_flight;
    }

    /// Evicts applied entries from memory, except those that a leader still has to replicate. An
    /// entry keeps its whole receive buffer alive, which is cheapest to reuse while it is still in
    /// the CPU's cache.
    pub(super) fn evict_entries(&mut self, context: &GroupContext<'_>) {
        if self.raw_node.store().holds_applied_entries() {
            // A log that has outgrown its limits is retained only on disk.
            let keeps =
                self.is_leader() && !(self.view.is_irreplaceable() && self.is_too_long(context));
            let index = if keeps { self.lowest_retained(context) } else { u64::MAX };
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
        let log = self.raw_node.store();
        let truncated = log.truncated_index();
        if !self.is_worth_truncating(log.applied_index(), context) {
            return;
        }
        self.forget_transfers();
        self.safe_truncate = self.unneeded_index(context);
        let Some(to) = self.truncation_index(self.safe_truncate, context) else { return };
        match self.raw_node.mut_store().truncate(to, batch) {
            Ok(()) => {
                effects.truncated_counts.push(self.raw_node.store().truncated_index() - truncated)
            }
            Err(error) => {
                tracing::debug!(group = %self.id, %error, "could not truncate the log");
            }
        }
    }

    /// Returns true if the next [`RaftGroup::collect`] would truncate the log.
    pub(crate) fn is_truncation_due(&self, context: &GroupContext<'_>) -> bool {
        self.truncation_index(self.unneeded_index(context), context).is_some()
    }

    fn unneeded_index(&self, context: &GroupContext<'_>) -> u64 {
        if self.is_leader() { self.lowest_retained(context) } else { self.safe_truncate }
    }

    /// Returns the index to truncate to, if no member needs the entries up to `unneeded`.
    fn truncation_index(&self, unneeded: u64, context: &GroupContext<'_>) -> Option<u64> {
        let log = self.raw_node.store();
        let (applied, truncated) = (log.applied_index(), log.truncated_index());
        let span = applied.saturating_sub(truncated);
        // A follower may have less space than its leader.
        let lacks_space = !self.is_leader()
            && log.applied_bytes_after(truncated) > context.log_share.retained_bytes();
        let mut to = unneeded.min(applied);
        if (self.is_too_long(context) && !self.avoids_snapshots()) || lacks_space {
            let half = truncated + span.div_ceil(2);
            // The log is over its limit, so truncate half of the applied entries, but not past a
            // snapshot in flight. Ignore a snapshot at or before the log's start: the entries after
            // it alone exceed the limit.
            let retained =
                self.snapshots.in_flight.values().copied().filter(|index| *index > truncated).min();
            to = to.max(retained.map_or(half, |index| half.min(index)));
        }
        self.is_worth_truncating(to, context).then_some(to)
    }

    fn is_worth_truncating(&self, to: u64, context: &GroupContext<'_>) -> bool {
        let entries = to.saturating_sub(self.raw_node.store().truncated_index());
        let share = context.log_share;
        let kept = if self.is_quiescent() { SHORT_LOG_BYTES } else { share.retained_bytes() };
        entries >= context.options.truncate_entries
            || (entries > 0 && self.log_bytes() > share.truncate_bytes.min(kept))
    }
}
