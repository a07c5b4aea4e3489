//! The *mover*, with which the simulator moves replicas itself. Each poll inspects a region on its
//! leader and sends that store one membership change step, as placement would. If placement's
//! schedulers are running, the mover requests moves from placement instead.
//!
//! During the fault phase the steps are random, including invalid ones that stores must reject.
//! After the faults are healed, the mover only repairs: it exits joint configurations and
//! replaces replicas on lost stores.

use std::sync::Arc;

use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{
    AddLearner, ChangePeersStep, ChangeReplicaRequest, DestroyPeerStep, EnterJoint, LeaveJoint,
    Order, RemoveLearner, StoreOrders,
};
use quorate_proto::{NodeId, Peer, Region, RegionId, Role, StoreId};

use super::World;
use super::nemesis::NEMESIS_NODE;
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest, SimEvent};
use crate::random::{LinkLane, StreamId};

/// The base of the peer ids that the mover allocates.
/// Placement would take a plausible id that it has not reserved for a sign of a lost history.
const FIRST_PEER: u64 = 2 * quorate_placement::core::leader::ids::MAX_PLAUSIBLE_ID;
/// Maximum number of learners per region.
const MAX_LEARNERS: usize = 2;
/// Maximum number of voters per region.
const MAX_VOTERS: usize = 5;
/// The poll interval after healing.
const HEALED_INTERVAL: u64 = 100 * MS;

impl World {
    /// Runs one poll and schedules the next.
    pub(super) fn move_replicas(&mut self) {
        if !self.cx.settings.moves_replicas() {
            return;
        }
        let faulty = self.cx.net.faulty;
        let next = if faulty {
            self.cx.random_in(StreamId::Mover, self.cx.settings.moves)
        } else {
            HEALED_INTERVAL
        };
        self.cx.schedule_after(next, SimEvent::Move);
        let regions: Vec<RegionId> = self.cx.checks.regions().map(|region| region.id).collect();
        let chosen = if faulty { vec![self.choose(&regions)] } else { regions };
        for id in chosen {
            if self.cx.settings.schedulers_run {
                if faulty {
                    self.ask_for_move(id);
                }
                continue;
            }
            self.destroy_stale_replicas(id);
            self.order_next_change(id, faulty, None);
        }
    }

    /// Orders the next membership change of a region. The store `lost_store` is treated as lost.
    pub(super) fn order_next_change(
        &mut self,
        id: RegionId,
        faulty: bool,
        lost_store: Option<StoreId>,
    ) {
        let Some((leader, region)) = self.region_at_leader(id) else { return };
        if let Some(change) = self.next_change(&region, leader, faulty, lost_store) {
            self.order_change(id, change);
        }
    }

    pub(super) fn order_change(&mut self, id: RegionId, change: Change) {
        let Some((leader, region)) = self.region_at_leader(id) else { return };
        let (region_id, epoch, change) = (id.0, Some(region.epoch.into()), Some(change));
        self.order(leader, Step::ChangePeers(ChangePeersStep { region_id, epoch, change }));
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.cx.random_index(StreamId::Mover, choices.len())]
    }

    fn region_at_leader(&self, id: RegionId) -> Option<(StoreId, Arc<Region>)> {
        let (leader, local) = self.local_at_leader(id)?;
        Some((leader, local.region()?))
    }

    pub(super) fn order(&mut self, store: StoreId, step: Step) {
        let order = Order { step: Some(step), ..Order::default() };
        let reply = PdReply::Orders(StoreOrders { orders: vec![order], ..StoreOrders::default() });
        let body = Body::PdResponse { call: 0, reply };
        self.cx.send(NodeId(NEMESIS_NODE), store.into(), LinkLane::Services, body);
    }

    /// Asks placement to add, remove or move a replica.
    fn ask_for_move(&mut self, id: RegionId) {
        let Some((_, region)) = self.region_at_leader(id) else { return };
        let from = self.choose(&region.peers).store;
        let spare = self.spare_stores(&region);
        let (add_store_id, remove_store_id) = match self.cx.random_in(StreamId::Mover, (0, 5)) {
            0..=2 if !spare.is_empty() => (self.choose(&spare).0, from.0),
            3 | 4 if !spare.is_empty() => (self.choose(&spare).0, 0),
            _ => (0, from.0),
        };
        let (region_id, analytics) = (id.0, false);
        let request = ChangeReplicaRequest { region_id, add_store_id, remove_store_id, analytics };
        self.ask_placement(&PdRequest::Replica(request));
    }

    /// Returns the existing stores that have no replica of the region.
    pub(super) fn spare_stores(&self, region: &Region) -> Vec<StoreId> {
        let stores = self.store_nodes().into_iter().map(StoreId::from);
        stores.filter(|store| region.peer_on(*store).is_none()).collect()
    }

    fn next_change(
        &mut self,
        region: &Region,
        leader: StoreId,
        faulty: bool,
        lost_store: Option<StoreId>,
    ) -> Option<Change> {
        let with_roles = |roles: &[Role]| -> Vec<Peer> {
            region.peers.iter().filter(|peer| roles.contains(&peer.role)).copied().collect()
        };
        if !with_roles(&[Role::IncomingVoter, Role::DemotingVoter]).is_empty() {
            return Some(Change::LeaveJoint(LeaveJoint {}));
        }
        let (voters, learners) = (with_roles(&[Role::Voter]), with_roles(&[Role::Learner]));
        let is_lost = |peer: &&Peer| {
            self.cx.checks.lifecycle.is_lost(peer.store.into()) || lost_store == Some(peer.store)
        };
        let ready: Vec<Peer> = learners.iter().filter(|peer| !is_lost(peer)).copied().collect();
        if let Some(peer) = learners.iter().find(is_lost) {
            return Some(Change::RemoveLearner(RemoveLearner { peer_id: peer.id.0 }));
        }
        if let Some(voter) = voters.iter().find(is_lost).copied() {
            return match ready.first() {
                Some(learner) => Some(joint(&[*learner], &[voter])),
                None => self.add_learner(region),
            };
        }
        if !faulty {
            return None;
        }
        match self.cx.random_in(StreamId::Mover, (0, 9)) {
            0..=3 if learners.len() < MAX_LEARNERS => self.add_learner(region),
            0..=5 if !learners.is_empty() => {
                let (learner, voter) = (self.choose(&learners), self.choose(&voters));
                Some(joint(&[learner], &[voter]))
            }
            6 if learners.len() >= 2 && voters.len() + 2 <= MAX_VOTERS => {
                Some(joint(&learners[..2], &[]))
            }
            7 if voters.len() > 3 => {
                let others = voters.iter().filter(|peer| peer.store != leader);
                let pair: Vec<Peer> = others.take(2).copied().collect();
                Some(joint(&[], &pair))
            }
            8 if !learners.is_empty() => {
                let peer_id = self.choose(&learners).id.0;
                Some(Change::RemoveLearner(RemoveLearner { peer_id }))
            }
            // An even number of voters, which the store must reject.
            9 if !learners.is_empty() => Some(joint(&learners[..1], &[])),
            9 => Some(joint(&[], &voters[..1])),
            _ => None,
        }
    }

    fn add_learner(&mut self, region: &Region) -> Option<Change> {
        let spare = self.spare_stores(region);
        if spare.is_empty() {
            return None;
        }
        let store = self.choose(&spare);
        Some(self.learner_on(store))
    }

    pub(super) fn learner_on(&mut self, store: StoreId) -> Change {
        self.created_replicas += 1;
        Change::AddLearner(AddLearner {
            store_id: store.0,
            peer_id: FIRST_PEER + self.created_replicas,
        })
    }

    /// Sends destroy orders to a random subset of the stores with a removed replica of the region.
    fn destroy_stale_replicas(&mut self, id: RegionId) {
        let Some(newest) = self.cx.checks.newest_region(id).cloned() else { return };
        let hosts = self.stores().filter_map(|it| Some((it.id, it.directory.get(id)?.peer())));
        let stale_replicas: Vec<_> =
            hosts.filter(|(_, peer)| newest.peer(*peer).is_none()).collect();
        for (store, peer) in stale_replicas {
            if self.cx.random_bool(StreamId::Mover, self.cx.settings.destroy_orders) {
                let (region_id, peer_id) = (id.0, peer.0);
                let epoch = Some(newest.epoch.into());
                let step = DestroyPeerStep { region_id, epoch, peer_id };
                self.order(store, Step::DestroyPeer(step));
            }
        }
    }
}

fn joint(promote: &[Peer], demote: &[Peer]) -> Change {
    let ids = |peers: &[Peer]| peers.iter().map(|peer| peer.id.0).collect();
    Change::EnterJoint(EnterJoint { promote: ids(promote), demote: ids(demote) })
}
