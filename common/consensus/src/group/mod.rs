//! The local peer of one Raft group: raft-rs's `RawNode`, plus what raft-rs leaves to its user.
//!
//! [`RaftGroup`] owns the leader lease, the ReadIndex queue, quiescence, staggered elections, the
//! vote promise (not to vote shortly after hearing from a leader) and log truncation. It never
//! sends, writes or applies: [`RaftGroup::collect`] returns these as effects.
//!
//! This file has the group's state and the entry points for requests. The rest is divided by
//! subject:
//!
//! | Subject | File |
//! |---|---|
//! | Incoming messages: validation, and stepping raft-rs | `inbox.rs` |
//! | Effects: proposing, starting reads, publishing the lease, raft-rs's `Ready` | `ready.rs` |
//! | Writes and applies in flight, and what waits for them | `pending_io.rs` |
//! | Ticks, elections, the vote promise, leadership transfer | `elections.rs` |
//! | The leader's state and its record of each follower | `leader_state.rs` |
//! | Handing over to a voter that is fit to lead | `handover.rs` |
//! | Members on full disks | `full_disks.rs` |
//! | Membership changes | `members.rs` |
//! | Quiescence of an idle group | `quiescence.rs` |
//! | Leases based on liveness heartbeats (store support) | `support.rs` |
//! | Probes for a lost leader | `leader_probe.rs` |
//! | Closed timestamps for stale reads | `closed_timestamp.rs` |
//! | Published health: lagging members, an unresponsive leader, quorum loss | `progress.rs` |
//! | Requesting and installing snapshots | `install.rs` |
//! | Rebuilding a damaged replica | `rebuild.rs` |
//! | Detecting a log that has diverged from the leader's | `divergence.rs` |
//! | Log truncation | `truncate.rs` |
//!
//! The other files do not depend on [`RaftGroup`]: its components (`proposals.rs`, `reads.rs`,
//! `lease.rs`, `log.rs`, `quorum_acks.rs`), the wire and disk formats (`message.rs`,
//! `records.rs`), and direct reads of a persisted log (`durable_log.rs`).
//!
//! Deliberately absent: automatic leaving of joint configurations, raft-rs's own lease reads, and
//! any clock (see `docs/ARCHITECTURE.md`).

mod closed_timestamp;
mod divergence;
mod durable_log;
mod elections;
mod full_disks;
mod handover;
mod inbox;
mod install;
mod leader_probe;
mod leader_state;
mod lease;
mod log;
mod lost_terms;
mod members;
mod message;
mod pending_io;
mod progress;
mod proposals;
mod quiescence;
mod quorum_acks;
mod reads;
mod ready;
mod rebuild;
pub(crate) mod records;
mod support;
mod truncate;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Engine, EngineError};
use quorate_proto::wire::metapb;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};
use raft::{RawNode, StateRole};

use crate::api::{
    Effects, MergeNotice, NewGroup, OutgoingMessage, Plane, RaftRefusal, Reply, UnknownPeer,
};
use crate::host::conditions::DiskLevel;
use crate::liveness::connectivity::Connectivity;
use crate::liveness::nodes::NodeTracker;
use crate::liveness::quiescence::QuiescentGroups;
use crate::liveness::support::StoreSupport;
use crate::members::{GroupMember, conf_of};
use crate::options::RaftOptions;
use crate::time::Instant;
use crate::view::GroupView;
use closed_timestamp::ClosedTimestampTracker;
pub use durable_log::{durable_entries, has_records, last_entry};
use elections::{ElectionTimeout, MAX_RANKS};
use full_disks::PausedMember;
use install::Snapshots;
pub(crate) use leader_probe::unknown_follower_response;
use leader_state::LeaderState;
use log::GroupLog;
pub(crate) use lost_terms::skip_lost_terms;
pub(crate) use message::WAKE;
use pending_io::PendingIo;
use progress::Published;
use proposals::Proposals;
use quiescence::Quiescence;
use quorum_acks::QuorumAcks;
use reads::ReadQueue;
use ready::CommitPacing;
pub(crate) use ready::RENEW_DIVISOR;
use rebuild::Rebuilds;
pub use records::forget_group;
use support::Pledge;
pub(crate) use truncate::LogShare;

/// Returns the name of the staged file that belongs to a received snapshot message.
pub(crate) fn staged_file(envelope: &Envelope) -> Option<String> {
    message::staged_snapshot(envelope).map(|staged| staged.id)
}

impl UnknownPeer {
    /// Builds a response that reports the merge of this group into `into`. `region` is the group's
    /// final descriptor.
    pub fn merged_response(&self, into: RegionId, region: metapb::Region) -> OutgoingMessage {
        let UnknownPeer { group, peer, from, from_peer, is_probe: _ } = *self;
        let envelope = Envelope {
            kind: message::MERGED,
            group: group.0,
            from_peer: peer.0,
            to_peer: from_peer.0,
            merged_into: into.0,
            region: Some(Box::new(region)),
            ..Envelope::default()
        };
        OutgoingMessage { to: from, plane: Plane::Control, envelope }
    }
}

/// Decodes a notification that the envelope's group was merged into another.
pub(crate) fn merge_notice(envelope: &Envelope) -> Option<MergeNotice> {
    (envelope.kind == message::MERGED).then(|| MergeNotice {
        group: RegionId(envelope.group),
        target: RegionId(envelope.merged_into),
        region: envelope.region.as_deref().cloned().unwrap_or_default(),
    })
}

/// The state of the worker that a group needs.
pub(crate) struct GroupContext<'a> {
    pub(crate) options: &'a RaftOptions,
    pub(crate) now: Instant,
    /// Liveness of the other nodes.
    pub(crate) nodes: &'a NodeTracker,
    /// The bad links of this node and its neighbours.
    pub(crate) links: &'a Connectivity,
    /// No votes or campaigns before this time. Before it restarted, the process may have promised a
    /// leader not to vote.
    pub(crate) no_votes_before: Instant,
    /// A lower bound on the placement service's clock in milliseconds, or 0 if unknown.
    pub(crate) time_ms: u64,
    /// Whether the local disk has a backlog of writes.
    pub(crate) is_disk_busy: bool,
    /// The quiescent groups of this process.
    pub(crate) quiescent: &'a Arc<QuiescentGroups>,
    /// The promises not to vote that this process and the others exchange in liveness heartbeats,
    /// which renew leader leases.
    pub(crate) support: &'a StoreSupport,
    pub(crate) log_share: LogShare,
}

impl GroupContext<'_> {
    /// Returns true if the node is alive and the link to it works.
    fn reaches(&self, node: NodeId) -> bool {
        !self.nodes.is_down(node) && !self.links.is_broken(node)
    }
}

const TOO_MANY_UNCOMMITTED_BYTES: RaftRefusal =
    RaftRefusal::Busy { reason: "too many uncommitted bytes in this region" };

pub(crate) struct RaftGroup<T> {
    id: RegionId,
    peer: PeerId,
    members: Vec<GroupMember>,
    /// The nodes of peers that have sent messages but are not known members.
    unknown_senders: BTreeMap<u64, NodeId>,
    raw_node: RawNode<GroupLog>,
    /// The state that this peer publishes to other threads, such as its leader and lease.
    view: Arc<GroupView>,
    published: Published,
    proposals: Proposals<T>,
    reads: ReadQueue<T>,
    io: PendingIo<T>,
    /// Boxed, so that followers do not pay for its size.
    leader_state: Option<Box<LeaderState>>,
    /// This peer's pledge to its leader not to vote (see `support.rs`).
    pledge: Option<Pledge>,
    /// The last known leader (kept while there is none), and the time of the last contact with it.
    last_leader: u64,
    leader_contact: Option<Instant>,
    /// When this peer, as a learner, last probed the other members to find the leader.
    last_probe: Instant,
    election_timeout: ElectionTimeout,
    /// The target of a postponed leadership transfer. The transfer starts once the target knows
    /// that the last membership change is committed.
    pending_transfer: Option<NodeId>,
    /// The members on full disks that get no entries. This is not part of `leader_state`, because
    /// raft-rs keeps their windows closed after a step-down.
    paused: Vec<PausedMember>,
    quiescence: Quiescence,
    quiescent: Arc<QuiescentGroups>,
    /// Whether some member's node was down when the group became quiescent, or at a later tick.
    quiesced_with_member_down: bool,
    closed_timestamp: ClosedTimestampTracker,
    commit_pacing: CommitPacing,
    quorum_acks: QuorumAcks,
    snapshots: Snapshots,
    rebuilds: Rebuilds,
    /// The term of a leader whose log contradicts the entries that this peer has applied.
    diverged_in: Option<u64>,
    /// The index up to which no member needs the log, as reported by the leader.
    safe_truncate: u64,
    is_log_damaged: bool,
    /// When the group was opened.
    opened_at: Instant,
    /// Whether the group is on its worker's list of groups whose effects must be collected.
    pub(crate) touched: bool,
}

impl<T> RaftGroup<T> {
    pub(crate) fn open(
        new: &NewGroup,
        engine: Arc<dyn Engine>,
        incarnation: u64,
        logger: &slog::Logger,
        context: &GroupContext<'_>,
    ) -> Result<Self, EngineError> {
        let options = context.options;
        let applied = (new.applied.0.0, new.applied.1.0);
        let rebuilds = Rebuilds::load(engine.as_ref(), new.group)?;
        let log = GroupLog::load(
            engine,
            new.group,
            applied,
            message::unpack_conf(conf_of(&new.members)),
        )?;
        let config = raft::Config {
            id: new.peer.0,
            election_tick: options.election_ticks,
            heartbeat_tick: options.heartbeat_ticks,
            applied: applied.0,
            max_size_per_msg: options.max_append_bytes,
            max_inflight_msgs: options.max_inflight,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: options.election_ticks,
            max_election_tick: options.election_ticks
                + options.election_stagger_ticks * MAX_RANKS
                + 1,
            skip_bcast_commit: true,
            // raft-rs 0.7 appends entries to an unsent *empty* append without checking its index:
            // after a rejected probe the follower then acknowledges entries it never got.
            batch_append: false,
            max_uncommitted_size: options.max_uncommitted_bytes,
            max_committed_size_per_ready: options.max_apply_bytes(),
            ..raft::Config::default()
        };
        let node = RawNode::new(&config, log, logger).map_err(|error| EngineError::Corrupt {
            what: format!("raft state of {}", new.group),
            reason: error.to_string(),
        })?;
        let mut group = Self {
            id: new.group,
            peer: new.peer,
            members: new.members.clone(),
            unknown_senders: BTreeMap::new(),
            raw_node: node,
            view: new.view.clone(),
            published: Published::default(),
            proposals: Proposals::new(),
            reads: ReadQueue::new(incarnation),
            io: PendingIo::new(),
            leader_state: None,
            pledge: None,
            last_leader: 0,
            leader_contact: None,
            last_probe: context.now,
            election_timeout: ElectionTimeout::new(options),
            pending_transfer: None,
            paused: Vec::new(),
            quiescence: Quiescence::Awake { idle_ticks: 0 },
            quiescent: Arc::clone(context.quiescent),
            quiesced_with_member_down: false,
            closed_timestamp: ClosedTimestampTracker::default(),
            commit_pacing: CommitPacing::default(),
            quorum_acks: QuorumAcks::default(),
            snapshots: Snapshots::default(),
            rebuilds,
            diverged_in: None,
            safe_truncate: 0,
            is_log_damaged: false,
            opened_at: context.now,
            touched: false,
        };
        group.view.set_applied(new.applied.0);
        group.view.set_committed(LogIndex(group.raw_node.raft.raft_log.committed));
        group.set_timeout();
        if new.campaign || group.is_only_voter() {
            group.campaign(context);
        }
        group.publish_leader();
        Ok(group)
    }

    pub(crate) fn id(&self) -> RegionId {
        self.id
    }

    pub(crate) fn peer(&self) -> PeerId {
        self.peer
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// Returns true if the local peer counts toward a quorum.
    fn is_voter(&self) -> bool {
        let me = self.members.iter().find(|member| member.peer == self.peer);
        me.is_some_and(|me| me.role != Role::Learner)
    }

    pub(crate) fn is_quiescent(&self) -> bool {
        self.quiescence.is_quiescent()
    }

    /// Returns the nodes of the other members and of unknown senders.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.other_members().map(|member| member.node).chain(self.unknown_senders.values().copied())
    }

    /// Returns all members except the local peer.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = &GroupMember> {
        self.members.iter().filter(|member| member.peer != self.peer)
    }

    pub(crate) fn node_of(&self, peer: u64) -> Option<NodeId> {
        let member = self.members.iter().find(|member| member.peer.0 == peer);
        member.map(|member| member.node).or_else(|| self.unknown_senders.get(&peer).copied())
    }

    /// Returns the node of the follower that completed the quorum of an unapplied entry.
    pub(crate) fn awaited_follower(&self, index: LogIndex) -> Option<NodeId> {
        self.node_of(self.quorum_acks.peer_of(index.0)?)
    }

    /// Returns the last index that is known to be persisted locally.
    pub(crate) fn durable_index(&self) -> u64 {
        self.raw_node.raft.raft_log.persisted
    }

    /// Returns false while the peer waits for its first snapshot.
    pub(crate) fn is_initialised(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns the node of the last known leader.
    pub(crate) fn leader_node(&self) -> Option<NodeId> {
        self.node_of(self.last_leader)
    }

    /// Queues a command. The next [`RaftGroup::collect`] proposes it.
    pub(crate) fn propose(
        &mut self,
        command: Bytes,
        token: T,
        suspends_lease: bool,
        context: &GroupContext<'_>,
        effects: &mut Effects<T>,
    ) {
        let uncommitted = self.raw_node.raft.uncommitted_size() + self.proposals.queued_bytes();
        let bound = context.options.max_uncommitted_bytes;
        let refusal = if !self.is_leader() {
            RaftRefusal::NotLeader { leader: self.leader() }
        } else if self.view.is_quarantined() {
            RaftRefusal::Busy { reason: "the leader's replica of this region is damaged" }
        } else if let Some(lost) = self.detect_lost_quorum(context) {
            RaftRefusal::NoQuorum(lost)
        } else if command.len() > quorate_proto::limits::MAX_ENTRY_BYTES {
            RaftRefusal::TooLarge { bytes: command.len() }
        } else if self.proposals.len() >= context.options.max_pending {
            RaftRefusal::Busy { reason: "too many pending writes in this region" }
        } else if uncommitted > 0 && (uncommitted + command.len()) as u64 > bound {
            TOO_MANY_UNCOMMITTED_BYTES
        } else {
            self.wake();
            self.proposals.push(command, token, suspends_lease);
            return;
        };
        effects.replies.push((token, Reply::Refused(refusal)));
    }

    /// Returns the index, term and tokens of each appended entry whose outcome is pending.
    pub(crate) fn appended_proposals(&self) -> impl Iterator<Item = (u64, u64, &[T])> {
        self.proposals.appended()
    }

    /// Queues a linearizable read.
    pub(crate) fn read(&mut self, token: T, context: &GroupContext<'_>, effects: &mut Effects<T>) {
        if self.reads.len() >= context.options.max_pending {
            let refusal = RaftRefusal::Busy { reason: "too many pending reads in this region" };
            effects.replies.push((token, Reply::Refused(refusal)));
            return;
        }
        if let Some(lost) = self.detect_lost_quorum(context) {
            effects.replies.push((token, Reply::Refused(RaftRefusal::NoQuorum(lost))));
            return;
        }
        // This peer may get no entries, and would then never reach the read index.
        if context.links.own_disk() >= DiskLevel::Full && !self.is_leader() {
            let refusal = RaftRefusal::NotLeader { leader: self.leader() };
            effects.replies.push((token, Reply::Refused(refusal)));
            return;
        }
        self.count_liveness_as_contact(context);
        self.wake();
        self.reads.push(token, context.now);
    }

    /// Requests the renewal of a lease that is in use and about to expire.
    pub(crate) fn renew_lease(&mut self) {
        if self.is_leader() {
            self.wake();
            self.reads.request_renewal();
        }
    }

    /// Records that the state machine has applied up to `index`.
    pub(crate) fn on_applied(&mut self, index: u64, term: u64) {
        let before = self.raw_node.store().applied_index();
        assert!(index >= before, "{}: applied index regressed from {before} to {index}", self.id);
        if index == before {
            return;
        }
        let resumes_lease =
            self.lease().is_some_and(|it| it.is_suspended(before) && !it.is_suspended(index));
        self.raw_node.mut_store().set_applied(index, term);
        self.raw_node.advance_apply_to(index);
        self.view.set_applied(LogIndex(index));
        self.publish_closed_timestamp();
        if resumes_lease {
            self.raw_node.skip_bcast_commit(true);
        }
    }

    /// Reports to raft-rs that messages to `node` were lost.
    pub(crate) fn report_unreachable(&mut self, node: NodeId) {
        if self.is_leader() {
            for member in self.members.iter().filter(|member| member.node == node) {
                self.raw_node.report_unreachable(member.peer.0);
            }
        }
    }

    /// Shuts the group down and fails all pending requests.
    pub(crate) fn close(&mut self, effects: &mut Effects<T>) {
        self.leave_quiescence();
        self.view.revoke();
        self.view.set_leader(Term(self.raw_node.raft.term), None);
        let mut refuse = |token, refusal| effects.replies.push((token, Reply::Refused(refusal)));
        self.proposals.drain_queued(|token| refuse(token, RaftRefusal::NoGroup));
        self.proposals.drain_proposed(|token| refuse(token, RaftRefusal::Undetermined));
        let unapplied = self.io.to_apply.drain(..).flat_map(|entry| entry.tokens);
        unapplied.for_each(|token| refuse(token, RaftRefusal::Undetermined));
        self.reads.drain(|token| refuse(token, RaftRefusal::NoGroup));
        effects.discarded_files.extend(self.snapshots.incoming.take().map(|staged| staged.id));
    }

    /// Takes the engine error that occurred inside raft-rs, if any.
    pub(crate) fn take_failure(&self) -> Option<EngineError> {
        self.raw_node.store().take_failure()
    }
}

/// Maps ids with regular gaps evenly onto the range of `u32` (Fibonacci hashing).
pub(crate) fn fibonacci_hash(group: RegionId) -> u32 {
    (group.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}
