//! Rebuilding a replica in place from a snapshot of its leader.
//!
//! A replica needs a rebuild in two cases:
//!
//! * The state machine has quarantined it because its data is damaged, or has
//!   [diverged](super::divergence). Its term and vote are intact, as is its log unless it has
//!   diverged, so it still votes and acknowledges entries. It may win an election, because it may
//!   have the longest log, but it takes no proposals and transfers leadership to an intact voter.
//! * A heartbeat proves that its log has lost entries that it had acknowledged, for example because
//!   its disk ignored an fsync. It neither votes nor campaigns until it has them again, even across
//!   a restart.
//!
//! Either way it notifies all other members periodically. The leader pauses replication to it and
//! sends a snapshot that covers every entry sent so far, so replacing the log drops no acknowledged
//! entry.
//!
//! raft-rs's `request_snapshot` is not used on the follower: from that call on it rejects all
//! appends, and the snapshot must cover its last log index. If two of three voters did that, the
//! leader might never commit that index, and so could never take the snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{PeerId, RegionId};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_INDEX, ProgressState};

use super::message::{self, REBUILD};
use super::{GroupContext, RaftGroup, records};
use crate::api::Effects;
use crate::time::Instant;

/// Interval between two requests for a rebuild.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// A member counts as intact again if it has not repeated its request for this long.
const REQUEST_EXPIRY: Duration = Duration::from_millis(1_500);

/// The state of rebuilds in a group, as seen by one peer.
#[derive(Debug, Default)]
pub(super) struct Rebuilds {
    /// Other members that need a rebuild, and when each last requested it.
    requests: BTreeMap<PeerId, Instant>,
    /// When this peer last asked for its own rebuild.
    requested_at: Option<Instant>,
    /// The highest index that this peer acknowledged to a leader and then found missing in its log.
    lost_index: u64,
    /// The value of `lost_index` in the engine.
    saved_lost_index: u64,
}

impl Rebuilds {
    pub(super) fn load(engine: &dyn Engine, group: RegionId) -> Result<Self, EngineError> {
        let Some(value) = engine.get(Cf::Raft, &records::acknowledged_key(group))? else {
            return Ok(Self::default());
        };
        let acknowledged = records::parse_acknowledged(group, &value).map_err(|error| {
            EngineError::Corrupt { what: format!("log of {group}"), reason: error.to_string() }
        })?;
        Ok(Self { lost_index: acknowledged, saved_lost_index: acknowledged, ..Self::default() })
    }

    /// Adds `lost_index` to the batch if it has changed since the last save. Returns true in that
    /// case, and the caller must sync the batch.
    pub(super) fn save(&mut self, group: RegionId, batch: &mut WriteBatch) -> bool {
        let is_new =
            std::mem::replace(&mut self.saved_lost_index, self.lost_index) != self.lost_index;
        if is_new {
            records::put_acknowledged(group, self.lost_index, batch);
        }
        is_new
    }

    /// Returns true if `peer` has recently asked for a rebuild.
    pub(super) fn is_needed_by(&self, peer: PeerId) -> bool {
        self.requests.contains_key(&peer)
    }

    /// Returns true if any other member has recently asked for a rebuild.
    pub(super) fn is_needed(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Records that a snapshot has replaced the local log.
    pub(super) fn on_snapshot_installed(&mut self) {
        self.requested_at = None;
    }
}

impl<T> RaftGroup<T> {
    /// Returns true if the local log lacks entries that this peer has acknowledged.
    pub(super) fn has_lost_entries(&self) -> bool {
        self.raw_node.raft.raft_log.last_index() < self.rebuilds.lost_index
    }

    /// Expires the requests of other members and repeats this peer's own. Called once per tick.
    pub(super) fn request_rebuild(&mut self, context: &GroupContext<'_>, effects: &mut Effects<T>) {
        let now = context.now;
        self.rebuilds.requests.retain(|_, at| now.since(*at) < REQUEST_EXPIRY);
        self.view.set_lost_entries(self.has_lost_entries());
        let is_due = self.rebuilds.requested_at.is_none_or(|at| now.since(at) >= REQUEST_INTERVAL);
        if !is_due || !self.view.needs_rebuild() {
            return;
        }
        self.rebuilds.requested_at = Some(now);
        let (term, last) = (self.raw_node.raft.term, self.raw_node.raft.raft_log.last_index());
        for to in self.other_members() {
            let request =
                message::control_message(self.id, REBUILD, self.peer, to.peer, term, last);
            self.send(Envelope { reject: self.view.is_diverged(), ..request }, effects);
        }
    }

    /// Handles another member's request for a rebuild. `reject` is set if its log has diverged.
    pub(super) fn rebuild_requested(&mut self, request: &Envelope, context: &GroupContext<'_>) {
        let from = PeerId(request.from_peer);
        if self.other_members().all(|member| member.peer != from) {
            return;
        }
        self.rebuilds.requests.insert(from, context.now);
        if !self.is_leader() {
            return;
        }
        self.wake();
        if request.reject && !self.view.is_quarantined() {
            return self.rebuild_diverged(from.0, request.index);
        }
        let (applied, last) =
            (self.raw_node.store().applied_index(), self.raw_node.raft.raft_log.last_index());
        let Some(progress) = self.raw_node.raft.mut_prs().get_mut(from.0) else { return };
        if progress.state == ProgressState::Snapshot || self.view.is_quarantined() {
            return;
        }
        progress.pending_request_snapshot = if progress.pending_request_snapshot > applied {
            // The snapshot must cover an index that the leader has not applied yet. Committing it
            // may need this member, so resume replication until the member's next rebuild request.
            INVALID_INDEX
        } else {
            let sent = progress.matched.max(progress.next_idx.saturating_sub(1));
            sent.max(request.index).min(last)
        };
        self.raw_node.raft.send_append(from.0);
    }

    /// Detects lost log entries. A heartbeat's commit index never exceeds what this peer has
    /// acknowledged, so a shorter log has lost entries. Records the loss and lowers the message's
    /// commit index, because raft-rs panics on a commit index beyond the log.
    pub(super) fn check_for_lost_entries(&mut self, message: &mut Message) {
        let log = &self.raw_node.raft.raft_log;
        let (last, committed) = (log.last_index(), log.committed);
        if message.msg_type != MessageType::MsgHeartbeat
            || message.term < self.raw_node.raft.term
            || message.commit <= last
        {
            return;
        }
        if !self.has_lost_entries() {
            let acknowledged = message.commit;
            tracing::error!(
                group = %self.id,
                last,
                acknowledged,
                "the log has lost acknowledged entries; check that the disk honours fsync"
            );
        }
        self.rebuilds.lost_index = self.rebuilds.lost_index.max(message.commit);
        message.commit = committed;
    }

    /// Steps a message into raft-rs. raft-rs ignores an unrequested snapshot whose last entry is
    /// already in the log. A quarantined or diverged replica overrides this, and accepts any
    /// snapshot that covers its whole log.
    pub(super) fn step_raft(&mut self, message: Message) -> raft::Result<()> {
        let is_unusable = self.view.is_quarantined() || self.view.is_diverged();
        if message.msg_type != MessageType::MsgSnapshot || !is_unusable {
            return self.raw_node.step(message);
        }
        let index = message.get_snapshot().get_metadata().index;
        if index >= self.raw_node.raft.raft_log.last_index() {
            self.raw_node.raft.pending_request_snapshot = index;
        }
        let result = self.raw_node.step(message);
        self.raw_node.raft.pending_request_snapshot = INVALID_INDEX;
        result
    }
}
