//! What every part of the simulated world shares: time, chance, links, checks, the trace.

use std::collections::BTreeMap;
use std::fmt;

use quorate_consensus::multi_raft::Plane;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{ChangePeersStep, RemoveLearner};
use quorate_proto::{NodeId, PeerId, RegionId};
use quorate_wire::kvrpcpb::LockInfo;
use rand::Rng;

use super::agenda::{Agenda, MS};
use super::case::Case;
use super::chance::{Chance, Concern, LinkLane, Span, happens, within};
use super::checks::Checks;
use super::messages::{Body, Packet, Piece, SimEvent, SnapshotCall};
use super::mutant::Mutant;
use super::network::Network;
use super::placement::{MEMBERS, founders};
use super::settings::SimSettings;
use super::trace::Trace;

/// When processes last asked for votes. The nemesis looks at it to strike at the right moment.
#[derive(Debug, Default)]
pub(crate) struct Campaigns {
    times: BTreeMap<(RegionId, NodeId), (u64, u64)>,
}

impl Campaigns {
    pub(crate) fn begun(&mut self, group: RegionId, node: NodeId, now: u64) {
        let (_, last) = self.times.entry((group, node)).or_default();
        if now > *last {
            let before = *last;
            self.times.insert((group, node), (before, now));
        }
    }

    /// The last two, the newest second; zero where there was none.
    pub(crate) fn of(&self, group: RegionId, node: NodeId) -> (u64, u64) {
        self.times.get(&(group, node)).copied().unwrap_or_default()
    }
}

/// A step that does harm where it is taken by half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delicate {
    /// A region stops, to be merged into its neighbour.
    Stop,
    /// It is merged into its neighbour.
    CommitMerge,
    EnterJoint,
    /// A replica is taken out of its region, and its store is about to hear of it.
    Remove,
}

/// A store was ordered to take such a step. The nemesis strikes then.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ordered {
    pub(crate) at: u64,
    /// Who leads the region; of a replica that is taken out, its own store.
    pub(crate) node: NodeId,
    pub(crate) group: RegionId,
    /// Of a merge.
    pub(crate) target: RegionId,
    pub(crate) step: Delicate,
}

/// What the sender of a packet may find out.
struct SendResult {
    /// Its stream broke, and it notices.
    broken: bool,
    /// The packet never arrives.
    lost: bool,
}

/// How long it takes at most to notice that nobody is at the other end (as in production).
const KEPT_ALIVE: u64 = 4_000 * MS;

/// See the module.
pub(crate) struct Cx {
    chance: Chance,
    pub(crate) agenda: Agenda<SimEvent>,
    pub(crate) net: Network,
    pub(crate) checks: Checks,
    pub(crate) trace: Trace,
    pub(crate) settings: SimSettings,
    pub(crate) mutant: Option<Mutant>,
    /// Raft messages of stores handed to the network so far.
    pub(crate) envelopes: u64,
    pub(crate) campaigns: Campaigns,
    /// The last step of each kind that was ordered.
    pub(crate) ordered: Vec<Ordered>,
    /// Stores that have joined: they do it in order, so that each gets the id it expects.
    pub(crate) joined: u64,
    /// Members of placement, as all who look for its leader know them.
    pub(crate) members: Vec<NodeId>,
    /// Those that came later, and the data id of each.
    pub(crate) grown: BTreeMap<NodeId, u64>,
    /// The same of stores.
    pub(crate) data_ids: BTreeMap<NodeId, u64>,
    /// Processes that were told to end for good, until the world has ended them.
    pub(crate) ended: Vec<NodeId>,
    /// Locks of old transactions that stores want to be rid of, until somebody looks after them.
    pub(crate) leftovers: Vec<LockInfo>,
    /// A put that the replicas of its region are to stage.
    pub(crate) ingestion: Option<Box<super::store::SimIngestion>>,
    /// Those that all of them have staged.
    pub(crate) ingested: u64,
    /// Replicas that were quarantined.
    pub(crate) quarantined: u64,
    pub(crate) consistency: super::world::SimConsistency,
}

impl Cx {
    pub(crate) fn new(case: Case) -> Self {
        let Case { seed, settings, mutant, print, .. } = case;
        let members = founders(settings.members).iter().map(|member| member.node).collect();
        Self {
            chance: Chance::new(seed),
            agenda: Agenda::new(),
            net: Network::default(),
            checks: Checks::default(),
            trace: Trace::new(print),
            settings,
            mutant,
            envelopes: 0,
            campaigns: Campaigns::default(),
            ordered: Vec::new(),
            joined: 0,
            members,
            grown: BTreeMap::new(),
            data_ids: BTreeMap::new(),
            ended: Vec::new(),
            leftovers: Vec::new(),
            ingestion: None,
            ingested: 0,
            quarantined: 0,
            consistency: Default::default(),
        }
    }

    pub(crate) fn now(&self) -> u64 {
        self.agenda.now()
    }

    pub(crate) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// True for the process of a member of placement, past or present.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        node.0 > MEMBERS || self.grown.contains_key(&node)
    }

    /// The member of placement to ask after that one.
    pub(crate) fn next_member(&self, after: NodeId) -> NodeId {
        let at = self.members.iter().position(|member| *member == after);
        self.members[at.map_or(0, |at| (at + 1) % self.members.len())]
    }

    /// A store hears an order.
    pub(crate) fn ordered(&mut self, mut node: NodeId, step: &Step) {
        let (group, target, step) = match step {
            Step::PrepareMerge(step) => (step.region_id, step.target_id, Delicate::Stop),
            Step::CommitMerge(step) => (step.region_id, step.region_id, Delicate::CommitMerge),
            Step::ChangePeers(ChangePeersStep { region_id: id, change: Some(change), .. }) => {
                let step = match change {
                    Change::EnterJoint(_) => Delicate::EnterJoint,
                    Change::RemoveLearner(RemoveLearner { peer_id }) => {
                        let region = self.checks.newest(RegionId(*id));
                        let peer = region.and_then(|region| region.peer(PeerId(*peer_id)));
                        let Some(peer) = peer else { return };
                        node = peer.store.into();
                        Delicate::Remove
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
            | Step::RefuseMerge(_) => return,
        };
        let (at, group, target) = (self.now(), RegionId(group), RegionId(target));
        self.ordered.retain(|it| it.step != step);
        self.ordered.push(Ordered { at, node, group, target, step });
    }

    pub(crate) fn note(&mut self, words: fmt::Arguments<'_>) {
        self.trace.note(self.agenda.now(), words);
    }

    pub(crate) fn chance(&mut self, concern: Concern, share: f64) -> bool {
        happens(self.chance.of(concern), share)
    }

    pub(crate) fn within(&mut self, concern: Concern, span: Span) -> u64 {
        within(self.chance.of(concern), span)
    }

    /// One of so many, counted from zero.
    pub(crate) fn one_of(&mut self, concern: Concern, count: usize) -> usize {
        within(self.chance.of(concern), (0, count as u64 - 1)) as usize
    }

    /// Plans an event `after` nanoseconds from now.
    pub(crate) fn after(&mut self, after: u64, event: SimEvent) {
        self.at(self.now() + after, event);
    }

    fn at(&mut self, at: u64, event: SimEvent) {
        let tie = self.chance.of(event.concern()).random();
        self.agenda.at(at, tie, event);
    }

    /// Sends raft messages. `life` is the sender's.
    pub(crate) fn frame(
        &mut self,
        (from, life): (NodeId, u64),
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
            let delay = self.within(Concern::Link(from, to, lane), (0, 50 * MS));
            self.after(delay, SimEvent::Broken { node: from, life, to });
        }
    }

    /// Sends anything else, once at most.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, lane: LinkLane, body: Body) {
        self.transmit(Packet { from, to, lane, body }, false);
    }

    /// Sends a piece of a call. What gets lost takes its connection along.
    pub(crate) fn piece(&mut self, from: NodeId, to: NodeId, piece: Piece) {
        let (call, lane) = (piece.call, LinkLane::Raft(Plane::Bulk));
        let body = Body::Piece(Box::new(piece));
        let sent = self.transmit(Packet { from, to, lane, body }, false);
        if sent.lost || sent.broken {
            self.hang_up(call, &[from, to]);
        }
    }

    /// The connection of a call broke: each of these ends notices in its own time.
    pub(crate) fn hang_up(&mut self, call: SnapshotCall, ends: &[NodeId]) {
        for &node in ends {
            let own = Concern::Transfers(node);
            let soon = self.chance(own, 0.5);
            let after = self.within(own, (0, if soon { 50 * MS } else { KEPT_ALIVE }));
            self.after(after, SimEvent::HungUp { node, call });
        }
    }

    fn transmit(&mut self, packet: Packet, may_repeat: bool) -> SendResult {
        let now = self.now();
        let rng = self.chance.of(packet.concern());
        let fate = self.net.send(packet.link(), now, &self.settings, rng);
        let broken = fate.broken;
        if fate.held {
            let lost = !self.net.hold(packet);
            return SendResult { broken, lost };
        }
        let mut arrivals = fate.arrivals.into_iter();
        let Some(first) = arrivals.next() else { return SendResult { broken, lost: true } };
        if may_repeat && let Some(again) = arrivals.next() {
            self.at(again, SimEvent::Packet(Box::new(packet.clone())));
        }
        self.at(first, SimEvent::Packet(Box::new(packet)));
        SendResult { broken, lost: false }
    }

    /// All links are up again: what they held comes in, in its order.
    pub(crate) fn mend(&mut self) {
        let held = self.net.heal();
        self.release(held);
    }

    /// That link is up again.
    pub(crate) fn join(&mut self, from: NodeId, to: NodeId) {
        let held = self.net.join(from, to);
        self.release(held);
    }

    fn release(&mut self, held: Vec<Packet>) {
        for packet in held {
            let (now, rng) = (self.now(), self.chance.of(packet.concern()));
            let at = self.net.in_order(packet.link(), now, &self.settings, rng);
            self.at(at, SimEvent::Packet(Box::new(packet)));
        }
    }
}
