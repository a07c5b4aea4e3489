//! The multi-Raft state machine: events and time go in, effects come out.
//!
//! A [`MultiRaft`] owns the groups of one Raft worker. [`MultiRaft::step`] handles one event.
//! [`MultiRaft::collect`] gathers the effects of all groups that have had input (are *touched*) and
//! merges their writes into one batch. [`MultiRaft::on_persisted`] reports such batches as durable,
//! in order. Groups keep running while their writes and applies are in flight. [`crate::worker`]
//! defines the order in which the effects are executed.
//!
//! Idle groups cost nothing: a tick visits only groups that are awake, and one liveness heartbeat
//! per pair of nodes covers all quiescent ones.

mod hosting;
mod log_budget;
mod parked;
mod waking;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Term};
use raft::eraftpb::MessageType;
use rustc_hash::FxBuildHasher;

use crate::api::{
    Effects, NewGroup, OutgoingMessage, PersistTask, RaftEvent, RaftRefusal, Reply, SnapshotRequest,
};
use crate::group::{GroupContext, LogShare, RaftGroup};
pub use crate::group::{durable_entries, forget_group, has_records, last_entry};
use crate::liveness::connectivity::{Connectivity, SharedConnectivity};
use crate::liveness::nodes::NodeTracker;
use crate::liveness::pacing::SharedPacing;
use crate::liveness::quiescence::QuiescentGroups;
use crate::liveness::support::StoreSupport;
use crate::time::Instant;
use parked::Parked;
use waking::{ResyncQueue, WakeReason};

// Keeps the published import paths of types used in server configurations.
#[doc(hidden)]
pub use crate::options::{LeaseTiming, RaftOptions};

/// Ticks between checks of which nodes still share a group with this worker.
const PRUNE_INTERVAL_TICKS: u64 = 100;
/// With more awake groups than this, a new commit index is sent only with the next append or
/// periodic heartbeat. A heartbeat for each write would double the number of messages
/// (`docs/design/raft.md#the-commit-index`).
const MANY_AWAKE_GROUPS: usize = 128;

/// The groups of one raft worker.
pub struct MultiRaft<T> {
    options: RaftOptions,
    engine: Arc<dyn Engine>,
    incarnation: u64,
    logger: slog::Logger,
    shared: SharedContext,
    groups: HashMap<RegionId, RaftGroup<T>, FxBuildHasher>,
    awake: BTreeSet<RegionId>,
    touched: Vec<RegionId>,
    nodes: NodeTracker,
    connectivity: SharedConnectivity,
    pacing: SharedPacing,
    to_wake: BTreeMap<RegionId, WakeReason>,
    /// The groups with a long log or a paused member.
    to_review: BTreeSet<RegionId>,
    resync: ResyncQueue,
    /// Messages for groups that are not hosted yet.
    parked: Parked,
    /// The peers of each group whose stored state is queued for deletion, in order.
    deleting: BTreeMap<RegionId, Vec<PeerId>>,
    /// Groups to create once no deletion of their previous peer's state is queued and the write
    /// with this number is durable.
    to_create: Vec<(NewGroup, u64)>,
    /// Effects produced by `step`, which the next `collect` returns.
    pending: Effects<T>,
    /// The writes in flight, with the groups that wait for each.
    writes_in_flight: VecDeque<(u64, Vec<RegionId>)>,
    /// The numbers of the last issued and the last durable write.
    last_issued_write: u64,
    last_durable_write: u64,
    ticks: u64,
    engine_error: Option<EngineError>,
}

/// State that is common to all groups.
struct SharedContext {
    no_votes_before: Instant,
    time_ms: u64,
    is_disk_busy: bool,
    quiescent: Arc<QuiescentGroups>,
    support: Arc<StoreSupport>,
    /// The state of the links as of the last tick.
    links: Arc<Connectivity>,
    log_share: LogShare,
}

/// A hosted group, with its context and the effects to add to.
type HostedGroup<'a, T> = (&'a mut RaftGroup<T>, GroupContext<'a>, &'a mut Effects<T>);

impl<T> MultiRaft<T> {
    /// Creates a worker without groups. `incarnation` must differ from that of every earlier run.
    /// No vote is granted for [`RaftOptions::vote_promise_ms`] after the start time `now`, because
    /// a leader's lease may still rely on the previous run's promise not to vote.
    pub fn new(
        options: RaftOptions,
        engine: Arc<dyn Engine>,
        incarnation: u64,
        logger: slog::Logger,
        now: Instant,
    ) -> Self {
        let no_votes_before = now + options.vote_promise();
        let support = Arc::new(StoreSupport::new(incarnation, options.lease_timing()));
        let log_share = LogShare { truncate_bytes: options.truncate_bytes, disk_bytes: u64::MAX };
        Self {
            nodes: NodeTracker::new(options.node_silence()),
            options: options.bounded(),
            engine,
            incarnation,
            logger,
            shared: SharedContext {
                no_votes_before,
                time_ms: 0,
                is_disk_busy: false,
                quiescent: Arc::default(),
                support,
                links: Arc::default(),
                log_share,
            },
            connectivity: SharedConnectivity::default(),
            pacing: SharedPacing::default(),
            groups: HashMap::default(),
            awake: BTreeSet::new(),
            touched: Vec::new(),
            to_wake: BTreeMap::new(),
            to_review: BTreeSet::new(),
            resync: ResyncQueue::default(),
            parked: Parked::default(),
            deleting: BTreeMap::new(),
            to_create: Vec::new(),
            pending: Effects::default(),
            writes_in_flight: VecDeque::new(),
            last_issued_write: 0,
            last_durable_write: 0,
            ticks: 0,
            engine_error: None,
        }
    }

    /// Shares the set of quiescent groups with the process's other workers. Call it before any
    /// group is created.
    pub fn share_quiescent_groups(&mut self, quiescent: Arc<QuiescentGroups>) {
        self.shared.quiescent = quiescent;
    }

    /// Shares the process's [`StoreSupport`], through which liveness heartbeats renew leader
    /// leases. Call it before any group is created.
    pub fn share_support(&mut self, support: Arc<StoreSupport>) {
        self.shared.support = support;
    }

    /// Shares the process's link measurements. Without them, all links count as working.
    pub fn share_connectivity(&mut self, connectivity: SharedConnectivity) {
        self.connectivity = connectivity;
    }

    /// Shares the state through which the process's idle pairs of nodes rest.
    pub fn share_pacing(&mut self, pacing: SharedPacing) {
        self.pacing = pacing;
    }

    /// Sets a lower bound on placement's clock for the following calls, in milliseconds since the
    /// Unix epoch. Closed timestamps (which allow stale reads) do not advance without it.
    pub fn set_placement_time(&mut self, time_ms: u64) {
        self.shared.time_ms = time_ms;
    }

    /// Sets whether the local disk has a backlog of writes.
    pub(crate) fn set_disk_busy(&mut self, is_busy: bool) {
        self.shared.is_disk_busy = is_busy;
    }

    /// Handles one event.
    pub fn step(&mut self, event: RaftEvent<T>, now: Instant) {
        match event {
            RaftEvent::Tick => self.tick(now),
            RaftEvent::Message { from, envelope } => self.message(from, *envelope, now),
            RaftEvent::LivenessHeartbeat { from, incarnation } => {
                self.on_heartbeat(from, incarnation, now)
            }
            RaftEvent::Create(new) => self.create(*new, now),
            RaftEvent::Destroy { group, peer } => self.destroy(group, peer),
            RaftEvent::Unreachable { node } => self.report_unreachable(node),
            RaftEvent::Propose { group, command, token, suspends_lease } => {
                match self.find(group, now) {
                    Ok((group, context, effects)) => {
                        group.propose(command, token, suspends_lease, &context, effects);
                    }
                    Err(effects) => {
                        effects.replies.push((token, Reply::Refused(RaftRefusal::NoGroup)));
                    }
                }
            }
            RaftEvent::ChangeMembers { group, members, command, token } => {
                match self.find(group, now) {
                    Ok((group, context, effects)) => {
                        group.change_members(&members, command, token, &context, effects);
                    }
                    Err(effects) => {
                        effects.replies.push((token, Reply::Refused(RaftRefusal::NoGroup)));
                    }
                }
            }
            RaftEvent::Read { group, token } => match self.find(group, now) {
                Ok((group, context, effects)) => group.read(token, &context, effects),
                Err(effects) => {
                    effects.replies.push((token, Reply::Refused(RaftRefusal::NoGroup)));
                }
            },
            RaftEvent::RenewLease { group } => {
                self.with_group(group, now, |group, _, _| group.renew_lease())
            }
            RaftEvent::Wake { group } => self.with_group(group, now, |group, context, _| {
                group.count_liveness_as_contact(context);
                group.wake();
            }),
            RaftEvent::LogDamaged { group } => {
                self.with_group(group, now, |group, _, _| group.log_damaged());
            }
            RaftEvent::TransferLeader { group, to } => {
                self.with_group(group, now, |group, context, _| {
                    group.transfer_leadership(to, context)
                });
            }
            RaftEvent::RaiseTerm { group, term } => {
                self.with_group(group, now, |group, _, effects| group.raise_term(term, effects));
            }
            RaftEvent::Reconfigured(change) => self.on_reconfigured(change, now),
            RaftEvent::Applied { group, index, term } => {
                self.with_group(group, now, |group, _, _| group.on_applied(index.0, term.0));
            }
            RaftEvent::SnapshotTaken { group, to, index } => {
                self.with_group(group, now, |group, _, _| group.snapshot_taken(to, index));
            }
            RaftEvent::SnapshotSent { group, to, delivered } => {
                self.with_group(group, now, |group, _, _| group.snapshot_sent(to, delivered));
            }
            RaftEvent::Installed { group, index, members } => {
                self.track_member_nodes(group, &members, now);
                self.with_group(group, now, |group, _, effects| {
                    group.on_snapshot_installed(index.0, members, effects);
                });
                self.awake.insert(group);
            }
        }
    }

    /// Returns the pending effects.
    pub fn collect(&mut self, now: Instant) -> Effects<T> {
        self.create_waiting(now);
        let mut effects = std::mem::take(&mut self.pending);
        let number = self.last_issued_write + 1;
        let context = context(&self.options, &self.nodes, &self.shared, now);
        let mut batch = WriteBatch::with_capacity(self.touched.len());
        let mut sync = false;
        let mut writing = Vec::with_capacity(self.touched.len());
        // Messages are large, so avoid repeated reallocation.
        effects.messages.reserve(self.touched.len() * 2);
        for id in std::mem::take(&mut self.touched) {
            let Some(group) = self.groups.get_mut(&id) else { continue };
            group.touched = false;
            let before = effects.messages.len();
            sync |= group.collect(number, &context, &mut effects, &mut batch);
            if group.is_writing() {
                let durable = group.durable_index();
                assert!(
                    !effects.messages[before..]
                        .iter()
                        .any(|message| acknowledges_unpersisted(message, durable)),
                    "{id} sent a vote or acknowledgement before it was durable"
                );
            }
            if group.waits_for_write(number) {
                writing.push(id);
            } else if group.has_more() {
                group.touched = true;
                self.touched.push(id);
            }
            if log_budget::needs_review(group) {
                self.to_review.insert(id);
            }
            if let Some(error) = group.take_failure() {
                self.engine_error = Some(error);
            }
        }
        if !batch.is_empty() || !writing.is_empty() {
            self.last_issued_write = number;
            self.writes_in_flight.push_back((number, writing));
            effects.persist = Some(PersistTask { number, batch, sync });
        }
        effects
    }

    /// Reports that all writes up to this number are durable.
    pub fn on_persisted(&mut self, number: u64) {
        assert!(
            (self.last_durable_write + 1..=self.last_issued_write).contains(&number),
            "write {number} was reported durable but is not in flight"
        );
        self.last_durable_write = number;
        while self.writes_in_flight.front().is_some_and(|(write, _)| *write <= number)
            && let Some((_, groups)) = self.writes_in_flight.pop_front()
        {
            self.pending.messages.reserve(groups.len());
            self.touched.reserve(groups.len());
            for id in groups {
                if let Some(group) = self.groups.get_mut(&id) {
                    group.on_persisted(number, &mut self.pending);
                    touch(&mut self.touched, group);
                }
            }
        }
    }

    /// Reports that the state machine has finished with the group's last
    /// [`ApplyTask`](crate::api::ApplyTask).
    pub fn apply_finished(&mut self, group: RegionId) {
        if let Some(group) = self.groups.get_mut(&group) {
            group.apply_finished();
            touch(&mut self.touched, group);
        }
    }

    /// Returns true if the group has committed entries that are still being applied.
    pub(crate) fn is_applying(&self, group: RegionId) -> bool {
        self.groups.get(&group).is_some_and(RaftGroup::is_applying)
    }

    /// Returns true if [`MultiRaft::collect`] may return effects.
    pub fn has_work(&self) -> bool {
        !self.touched.is_empty()
            || !self.pending.is_idle()
            || self.to_create.iter().any(|(new, write)| self.is_settled(new.group, *write))
    }

    /// Returns true if the group still needs this snapshot to be sent.
    pub fn wants_snapshot(&self, request: &SnapshotRequest) -> bool {
        self.groups.get(&request.group).is_some_and(|group| group.wants_snapshot(request))
    }

    /// Takes the engine error that occurred while reading a log, if any. The process must stop.
    pub fn take_failure(&mut self) -> Option<EngineError> {
        self.engine_error.take()
    }

    /// Returns the nodes that share a group with this worker and so get liveness heartbeats.
    pub fn neighbours(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.neighbours()
    }

    /// Returns the neighbours whose liveness heartbeats have timed out.
    pub fn unreachable_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.neighbours().filter(|node| self.nodes.is_down(*node))
    }

    /// Returns the number of hosted groups, and how many of them are awake.
    pub fn group_counts(&self) -> (usize, usize) {
        (self.groups.len(), self.awake.len())
    }

    /// Returns the node whose acknowledgement committed an entry that is not applied yet. Returns
    /// `None` if this peer is a follower, or if its own log write was the last.
    pub fn awaited_follower(&self, group: RegionId, index: LogIndex) -> Option<NodeId> {
        self.groups.get(&group)?.awaited_follower(index)
    }

    /// Returns the log position and tokens of each entry that was proposed here and whose outcome
    /// is pending, in no particular order. The simulator checks replies against it.
    pub fn appended_proposals(&self) -> impl Iterator<Item = (RegionId, LogIndex, Term, &[T])> {
        self.groups.iter().flat_map(|(id, group)| {
            let entries = group.appended_proposals();
            entries.map(|(index, term, tokens)| (*id, LogIndex(index), Term(term), tokens))
        })
    }

    fn find(
        &mut self,
        group: RegionId,
        now: Instant,
    ) -> Result<HostedGroup<'_, T>, &mut Effects<T>> {
        match self.groups.get_mut(&group) {
            Some(group) => {
                touch(&mut self.touched, group);
                if group.is_quiescent() {
                    self.awake.insert(group.id());
                }
                let context = context(&self.options, &self.nodes, &self.shared, now);
                Ok((group, context, &mut self.pending))
            }
            None => Err(&mut self.pending),
        }
    }

    fn with_group(
        &mut self,
        group: RegionId,
        now: Instant,
        act: impl FnOnce(&mut RaftGroup<T>, &GroupContext<'_>, &mut Effects<T>),
    ) {
        if let Ok((group, context, effects)) = self.find(group, now) {
            act(group, &context, effects);
        }
    }

    fn tick(&mut self, now: Instant) {
        self.sync_pacing(now);
        for change in self.nodes.detect_timeouts(now) {
            self.node_changed(change);
        }
        self.update_links(now);
        self.wake_next_batch(now);
        self.compare_quiescent_groups(now);
        self.ticks += 1;
        if self.ticks.is_multiple_of(PRUNE_INTERVAL_TICKS) {
            self.prune_nodes();
        }
        self.pending.discarded_files.extend(self.parked.expire(now));
        let context = context(&self.options, &self.nodes, &self.shared, now);
        let defer_commit = self.awake.len() > MANY_AWAKE_GROUPS;
        let mut quiescent_ids = Vec::new();
        for id in &self.awake {
            let Some(group) = self.groups.get_mut(id) else {
                quiescent_ids.push(*id);
                continue;
            };
            group.expire(&context, &mut self.pending);
            if group.tick(defer_commit, &context, &mut self.pending) {
                touch(&mut self.touched, group);
            }
            group.publish_progress(&context);
            if group.is_quiescent() {
                quiescent_ids.push(*id);
            }
        }
        for id in quiescent_ids {
            self.awake.remove(&id);
        }
        if self.ticks.is_multiple_of(log_budget::REVIEW_INTERVAL_TICKS) {
            self.review_logs(now);
        }
    }

    fn report_unreachable(&mut self, node: NodeId) {
        for id in &self.awake {
            if let Some(group) = self.groups.get_mut(id) {
                group.report_unreachable(node);
            }
        }
    }
}

/// Returns true for a granted vote, or an acknowledgement of entries after `durable`. Earlier
/// entries are exempt: a leader sends without waiting for its write, and a newly elected one may
/// still have acknowledgements queued from when it was a follower.
fn acknowledges_unpersisted(message: &OutgoingMessage, durable: u64) -> bool {
    let Envelope { kind, index, reject, .. } = message.envelope;
    let is_vote = kind == MessageType::MsgRequestVoteResponse as u32;
    let is_ack = kind == MessageType::MsgAppendResponse as u32 && index > durable;
    (is_vote || is_ack) && !reject
}

fn touch<T>(touched: &mut Vec<RegionId>, group: &mut RaftGroup<T>) {
    if !group.touched {
        group.touched = true;
        touched.push(group.id());
    }
}

fn context<'a>(
    options: &'a RaftOptions,
    nodes: &'a NodeTracker,
    shared: &'a SharedContext,
    now: Instant,
) -> GroupContext<'a> {
    let SharedContext {
        no_votes_before,
        time_ms,
        is_disk_busy,
        quiescent,
        support,
        links,
        log_share,
    } = shared;
    GroupContext {
        options,
        now,
        nodes,
        links,
        no_votes_before: *no_votes_before,
        time_ms: *time_ms,
        is_disk_busy: *is_disk_busy,
        quiescent,
        support,
        log_share: *log_share,
    }
}
