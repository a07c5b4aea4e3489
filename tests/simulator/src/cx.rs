//! The shared simulation context: time, randomness, network, invariant checks and trace.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_consensus::api::Plane;
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{ChangePeersStep, RemoveLearner};
use quorate_proto::{NodeId, PeerId, RegionId, Term};
use rand::RngExt;

use super::case::Case;
use super::checks::Checks;
use super::event_queue::{EventQueue, MS};
use super::messages::{Body, Packet, SimEvent, SnapshotCall, SnapshotPacket};
use super::mutant::Mutant;
use super::network::Network;
use super::paths::Paths;
use super::placement::{MEMBER_ID_BASE, initial_members};
use super::random::{LinkLane, RandomStreams, Span, StreamId, happens, random_in};
use super::settings::SimSettings;
use super::trace::Trace;

/// When each process last campaigned. The nemesis (fault injector) times its faults by this.
#[derive(Debug, Default)]
pub(crate) struct Campaigns {
    times: BTreeMap<(RegionId, NodeId), (u64, u64)>,
}

impl Campaigns {
    pub(crate) fn record(&mut self, group: RegionId, node: NodeId, now: u64) {
        let (_, last) = self.times.entry((group, node)).or_default();
        if now > *last {
            let before = *last;
            self.times.insert((group, node), (before, now));
        }
    }

    /// Returns the times of the last two campaigns, the older one first, or zero if there was none.
    pub(crate) fn last_two(&self, group: RegionId, node: NodeId) -> (u64, u64) {
        self.times.get(&(group, node)).copied().unwrap_or_default()
    }
}

/// An operator step that is dangerous to interrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CriticalStep {
    /// `PrepareMerge` freezes the source region.
    PrepareMerge,
    /// The target region absorbs the source.
    CommitMerge,
    EnterJoint,
    /// A replica is removed from its region, and its store has not learned of it yet.
    Remove,
}

/// A critical step that a store was ordered to take. The nemesis aims faults at it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OrderedStep {
    pub(crate) at: u64,
    /// The region's leader or, for a removal, the store of the removed replica.
    pub(crate) node: NodeId,
    pub(crate) group: RegionId,
    /// The target region of a merge.
    pub(crate) target: RegionId,
    pub(crate) step: CriticalStep,
}

/// The outcome of sending a packet.
struct SendResult {
    /// The sender detects that its stream broke.
    broken: bool,
    /// The packet never arrives.
    lost: bool,
}

/// Maximum time to detect a dead connection, as with the production keepalive.
const KEEPALIVE_TIMEOUT: u64 = 4_000 * MS;

/// The state shared by all simulated processes and clients.
pub(crate) struct SimContext {
    streams: RandomStreams,
    pub(crate) events: EventQueue<SimEvent>,
    pub(crate) net: Network,
    pub(crate) paths: Paths,
    pub(crate) checks: Checks,
    pub(crate) trace: Trace,
    pub(crate) settings: SimSettings,
    pub(crate) mutant: Option<Mutant>,
    /// Number of Raft messages that stores have sent.
    pub(crate) envelopes: u64,
    pub(crate) campaigns: Campaigns,
    /// For each of these groups, a fault waits for the next leader after the given term. The node
    /// led in that term.
    pub(crate) awaited_elections: BTreeMap<RegionId, (Term, NodeId)>,
    /// When each group last started a leadership transfer.
    pub(crate) last_transfers: BTreeMap<RegionId, u64>,
    /// The most recently ordered critical step of each kind.
    pub(crate) ordered: Vec<OrderedStep>,
    /// Number of stores that have joined. They join in order, so each gets the expected id.
    pub(crate) joined_stores: u64,
    /// The placement members known to all clients and stores.
    pub(crate) members: Vec<NodeId>,
    /// The data directory ids of placement members that joined after bootstrap.
    pub(crate) joined_members: BTreeMap<NodeId, u64>,
    /// All addresses of each process that has moved, the current one last.
    pub(crate) moves: BTreeMap<NodeId, Vec<String>>,
    /// The connections on which an address was announced, with the run numbers of both ends.
    pub(crate) announcements: BTreeSet<[(NodeId, u64); 2]>,
    /// The data directory ids of stores.
    pub(crate) data_ids: BTreeMap<NodeId, u64>,
    /// Processes that were removed from the cluster and that the simulator has yet to stop.
    pub(crate) pending_stops: Vec<NodeId>,
    /// Old locks that stores found during GC, queued for a client to resolve.
    pub(crate) stale_locks: Vec<LockInfo>,
    /// A pending SST ingestion, whose files the region's replicas have yet to stage.
    pub(crate) ingestion: Option<Box<super::store::SimIngestion>>,
    /// How often each kind of client activity has occurred.
    pub(crate) client_events: BTreeMap<&'static str, u64>,
    /// Number of ingestions staged on all replicas.
    pub(crate) ingested: u64,
    /// Number of regions that were split by load.
    pub(crate) load_splits: u64,
    /// The names of clients, if stores enforce roles. All others are nodes.
    pub(crate) certificates: BTreeMap<NodeId, &'static str>,
    /// Number of writes that waited while a store was under pressure.
    pub(crate) delayed_writes: u64,
    /// Replicas that were quarantined.
    pub(crate) quarantined: u64,
    pub(crate) consistency: super::world::SimConsistency,
}

impl SimContext {
    pub(crate) fn new(case: Case) -> Self {
        let Case { seed, settings, mutant, trace, .. } = case;
        let members = initial_members(settings.members).iter().map(|member| member.node).collect();
        Self {
            streams: RandomStreams::new(seed),
            events: EventQueue::new(),
            net: Network::default(),
            paths: Paths::default(),
            checks: Checks::default(),
            trace: Trace::new(trace),
            settings,
            mutant,
            envelopes: 0,
            campaigns: Campaigns::default(),
            awaited_elections: BTreeMap::new(),
            last_transfers: BTreeMap::new(),
            ordered: Vec::new(),
            joined_stores: 0,
            members,
            joined_members: BTreeMap::new(),
            moves: BTreeMap::new(),
            announcements: BTreeSet::new(),
            data_ids: BTreeMap::new(),
            pending_stops: Vec::new(),
            stale_locks: Vec::new(),
            ingestion: None,
            client_events: BTreeMap::new(),
            ingested: 0,
            load_splits: 0,
            certificates: BTreeMap::new(),
            delayed_writes: 0,
            quarantined: 0,
            consistency: Default::default(),
        }
    }

    /// Returns the current address of a process, if it has ever moved.
    pub(crate) fn moved_to(&self, node: NodeId) -> Option<String> {
        self.moves.get(&node)?.last().cloned()
    }

    pub(crate) fn now(&self) -> u64 {
        self.events.now()
    }

    pub(crate) fn count_client_event(&mut self, event: &'static str) {
        *self.client_events.entry(event).or_default() += 1;
    }

    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns whether `node` is or was a placement member.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        node.0 > MEMBER_ID_BASE || self.joined_members.contains_key(&node)
    }

    /// Returns the placement member to try after `after`, round-robin.
    pub(crate) fn next_member(&self, after: NodeId) -> NodeId {
        let at = self.members.iter().position(|member| *member == after);
        self.members[at.map_or(0, |at| (at + 1) % self.members.len())]
    }

    /// Records an order received by a store, if it is a critical step.
    pub(crate) fn record_order(&mut self, mut node: NodeId, step: &Step) {
        let (group, target, step) = match step {
            Step::PrepareMerge(step) => {
                (step.region_id, step.target_id, CriticalStep::PrepareMerge)
            }
            Step::CommitMerge(step) => (step.region_id, step.region_id, CriticalStep::CommitMerge),
            Step::ChangePeers(ChangePeersStep { region_id: id, change: Some(change), .. }) => {
                let step = match change {
                    Change::EnterJoint(_) => CriticalStep::EnterJoint,
                    Change::RemoveLearner(RemoveLearner { peer_id }) => {
                        let region = self.checks.newest_region(RegionId(*id));
                        let peer = region.and_then(|region| region.peer(PeerId(*peer_id)));
                        let Some(peer) = peer else { return };
                        node = peer.store.into();
                        CriticalStep::Remove
                    }
                    Change::AddLearner(_) | Change::LeaveJoint(_) => return,
                };
                (*id, *id, step)
            }
            Step::ChangePeers(_)
            | Step::TransferLeader(_)
            | Step::Split(_)
            | Step::DestroyPeer(_)
            | Step::RollbackMerge(_)
            | Step::RefuseMerge(_)
            | Step::RaiseEpoch(_)
            | Step::RaiseTerm(_) => return,
        };
        let (at, group, target) = (self.now(), RegionId(group), RegionId(target));
        self.ordered.retain(|it| it.step != step);
        self.ordered.push(OrderedStep { at, node, group, target, step });
    }

    pub(crate) fn note(&mut self, message: fmt::Arguments<'_>) {
        self.trace.note(self.events.now(), message);
    }

    pub(crate) fn random_bool(&mut self, stream_id: StreamId, probability: f64) -> bool {
        happens(self.streams.of(stream_id), probability)
    }

    pub(crate) fn random_in(&mut self, stream_id: StreamId, span: Span) -> u64 {
        random_in(self.streams.of(stream_id), span)
    }

    /// Returns a random index below `count`.
    pub(crate) fn random_index(&mut self, stream_id: StreamId, count: usize) -> usize {
        random_in(self.streams.of(stream_id), (0, count as u64 - 1)) as usize
    }

    /// Schedules an event `after` nanoseconds from now.
    pub(crate) fn schedule_after(&mut self, after: u64, event: SimEvent) {
        self.schedule_at(self.now() + after, event);
    }

    fn schedule_at(&mut self, at: u64, event: SimEvent) {
        let tie_breaker = self.streams.of(event.stream_id()).random();
        self.events.schedule_at(at, tie_breaker, event);
    }

    /// Sends Raft messages. `run_number` is the sender's incarnation.
    pub(crate) fn send_frame(
        &mut self,
        (from, run_number): (NodeId, u64),
        to: NodeId,
        plane: Plane,
        envelopes: Vec<Envelope>,
    ) {
        if !self.is_member(from) {
            self.envelopes += envelopes.len() as u64;
        }
        let lane = LinkLane::Raft(plane);
        let body = Body::Frame(envelopes);
        if self.transmit(Packet { from, to, lane, body }, true).broken {
            let delay = self.random_in(StreamId::Link(from, to, lane), (0, 50 * MS));
            self.schedule_after(delay, SimEvent::ConnectionBroken { node: from, run_number, to });
        }
    }

    /// Sends any other message, at most once.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, lane: LinkLane, body: Body) {
        let packet = Packet { from, to, lane, body };
        match self.paths.relay(from, to) {
            Some(relay) => self.transmit_through(relay, packet),
            None => {
                self.transmit(packet, false);
            }
        }
    }

    /// Sends a request as the SDK does: through a relay if the direct path has failed.
    pub(crate) fn call(&mut self, from: NodeId, to: NodeId, body: Body) {
        self.paths.on_request(from, to);
        self.send(from, to, LinkLane::Services, body);
    }

    /// Sends a packet over two links. It is lost if either link drops or holds it.
    fn transmit_through(&mut self, relay: NodeId, packet: Packet) {
        if !self.paths.is_running(relay) {
            return;
        }
        let mut at = self.now();
        for link in [(packet.from, relay, packet.lane), (relay, packet.to, packet.lane)] {
            let rng = self.streams.of(packet.stream_id());
            let delivery = self.net.send(link, at, &self.settings, rng);
            let Some(arrival) = delivery.arrivals.first() else { return };
            at = *arrival;
        }
        self.schedule_at(at, SimEvent::Packet(Box::new(packet)));
    }

    /// Sends a message of a snapshot stream. Losing it breaks the connection.
    pub(crate) fn send_snapshot_packet(
        &mut self,
        from: NodeId,
        to: NodeId,
        snapshot_packet: SnapshotPacket,
    ) {
        let (call, lane) = (snapshot_packet.call, LinkLane::Raft(Plane::Bulk));
        let body = Body::SnapshotPacket(Box::new(snapshot_packet));
        let sent = self.transmit(Packet { from, to, lane, body }, false);
        if sent.lost || sent.broken {
            self.break_stream(call, &[from, to]);
        }
    }

    /// Breaks a snapshot stream. Each of `ends` detects that after its own random delay.
    pub(crate) fn break_stream(&mut self, call: SnapshotCall, ends: &[NodeId]) {
        for &node in ends {
            let transfer_stream = StreamId::Transfers(node);
            let detects_quickly = self.random_bool(transfer_stream, 0.5);
            let after = self.random_in(
                transfer_stream,
                (0, if detects_quickly { 50 * MS } else { KEEPALIVE_TIMEOUT }),
            );
            self.schedule_after(after, SimEvent::StreamBroken { node, call });
        }
    }

    fn transmit(&mut self, packet: Packet, may_duplicate: bool) -> SendResult {
        let now = self.now();
        let rng = self.streams.of(packet.stream_id());
        self.net.check_size(&packet);
        let delivery = self.net.send(packet.link(), now, &self.settings, rng);
        let broken = delivery.broken;
        if delivery.held {
            let lost = !self.net.hold(packet);
            return SendResult { broken, lost };
        }
        let mut arrivals = delivery.arrivals.into_iter();
        let Some(first) = arrivals.next() else { return SendResult { broken, lost: true } };
        if may_duplicate && let Some(again) = arrivals.next() {
            self.schedule_at(again, SimEvent::Packet(Box::new(packet.clone())));
        }
        self.schedule_at(first, SimEvent::Packet(Box::new(packet)));
        SendResult { broken, lost: false }
    }

    /// Heals all links and delivers their held packets in order.
    pub(crate) fn heal_all(&mut self) {
        let held = self.net.heal();
        self.release(held);
    }

    /// Heals one link and delivers its held packets in order.
    pub(crate) fn heal_link(&mut self, from: NodeId, to: NodeId) {
        let held = self.net.heal_link(from, to);
        self.release(held);
    }

    fn release(&mut self, held: Vec<Packet>) {
        for packet in held {
            let (now, rng) = (self.now(), self.streams.of(packet.stream_id()));
            let at = self.net.in_order(packet.link(), now, &self.settings, rng);
            self.schedule_at(at, SimEvent::Packet(Box::new(packet)));
        }
    }
}
