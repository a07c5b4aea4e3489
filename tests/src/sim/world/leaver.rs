//! Store removal, loss and addition, and the faults aimed at them.
//!
//! Active only if placement schedules and has short timeouts ([`SimSettings::of_cluster`]). After
//! healing, every removal must complete, and a removed store must be rejected if it restarts.
//!
//! [`SimSettings::of_cluster`]: crate::sim::settings::SimSettings::of_cluster

use quorate_placement::core::leader::Leader;
use quorate_placement::core::state::{ClusterState, StoreLife};
use quorate_proto::wire::placement::RemoveStoreRequest;
use quorate_proto::{NodeId, Region, RegionId, Role, StoreId};

use super::World;
use super::deeds::Deed;
use crate::sim::agenda::MS;
use crate::sim::chance::Concern;
use crate::sim::messages::PdRequest;
use crate::sim::placement::GROUP;

/// The base of the data ids of stores and members added during the run.
const FIRST_DATA: u64 = 1_000;
/// Maximum number of stores and members added during the run.
pub(super) const MOST_ARRIVALS: u64 = 16;
/// The interval of the simulated administrator's checks.
const TEND: u64 = 1_000 * MS;

impl World {
    /// Returns all store processes, running or not.
    pub(super) fn store_nodes(&self) -> Vec<NodeId> {
        self.processes.keys().filter(|node| !self.cx.is_member(**node)).copied().collect()
    }

    /// Returns the applied state of placement's leader.
    pub(super) fn placement_state(&self) -> Option<&ClusterState> {
        let leader = self.leader_of(GROUP)?;
        Some(&self.processes.get(&leader)?.member()?.state)
    }

    /// Returns the live stores that are being removed.
    pub(super) fn leaving(&self) -> Vec<StoreId> {
        let stores = self.placement_state().into_iter().flat_map(|state| state.stores().values());
        let leaves = stores.filter(|store| match store.life {
            StoreLife::Leaving { dead, .. } => !dead,
            StoreLife::Joining | StoreLife::Active | StoreLife::Left => false,
        });
        leaves.map(|store| store.id).collect()
    }

    /// Allocates the data id of a new process.
    pub(super) fn next_arrival(&mut self) -> u64 {
        self.arrivals += 1;
        FIRST_DATA + self.arrivals
    }

    /// Adds a store, unless one is already joining.
    pub(super) fn join_a_store(&mut self) {
        if self.joining.is_none() {
            self.joining = Some(self.next_arrival());
            self.perform(Deed::JoinStore);
        }
    }

    /// If placement schedules, sometimes declares a lost store dead before placement does.
    pub(super) fn bury(&mut self, store: StoreId) {
        let down = self.cx.settings.down_ms * MS;
        if self.cx.settings.planned && self.cx.chance(Concern::Nemesis, 0.5) {
            // Placement rejects this until it suspects the store itself.
            self.plan(down * 3 / 4, Deed::Bury { store });
            self.plan(down * 3 / 2, Deed::Bury { store });
        }
    }

    pub(super) fn ask_a_store_to_leave(&mut self) {
        let store = self.one_of(&self.staying());
        self.ask_to_leave(store);
    }

    /// Requests a store's removal or, if too few stores would remain, adds a store instead.
    pub(super) fn ask_to_leave(&mut self, store: StoreId) {
        match self.room() <= self.cx.settings.replicas as usize {
            true => self.make_room(),
            false => self.ask_placement(&PdRequest::RemoveStore(removal(store))),
        }
    }

    /// Returns the number of stores that are neither removed nor being removed.
    fn room(&self) -> usize {
        let leaving = self.leaving();
        self.staying().iter().filter(|store| !leaving.contains(store)).count()
    }

    /// Adds a store, unless the fault phase has reached its limit of additions.
    fn make_room(&mut self) {
        if self.arrivals < MOST_ARRIVALS || !self.cx.net.bad {
            self.join_a_store();
        }
    }

    /// Returns the stores that are not fenced.
    fn staying(&self) -> Vec<StoreId> {
        let stores = self.store_nodes().into_iter().map(StoreId::from);
        stores.filter(|store| !self.cx.checks.lives.is_out(*store)).collect()
    }

    /// Disrupts a store removal: kills or isolates the store, kills placement's leader, cancels the
    /// removal, or restarts a removed store.
    pub(super) fn trouble_a_leaver(&mut self) {
        let out = self.out();
        if !out.is_empty() && self.draw((0, 1)) == 0 {
            let (node, down) = (self.one_of(&out), self.draw((5 * MS, 1_000 * MS)));
            return self.perform(Deed::Kill { node, down });
        }
        let leaving = self.leaving();
        if leaving.is_empty() {
            return self.ask_a_store_to_leave();
        }
        let store = self.one_of(&leaving);
        let (what, down) = (self.draw((0, 5)), self.draw((5 * MS, 2_500 * MS)));
        match what {
            0 => {
                let request = RemoveStoreRequest { cancel: true, ..removal(store) };
                self.ask_placement(&PdRequest::RemoveStore(request));
            }
            1 => self.cut_off(store.into()),
            2 | 3 => self.perform(Deed::Kill { node: store.into(), down }),
            _ => self.kill_placement_leader(),
        }
    }

    /// Returns the fenced stores whose processes still exist.
    fn out(&self) -> Vec<NodeId> {
        let mut nodes = self.store_nodes();
        nodes.retain(|node| self.cx.checks.lives.is_out(StoreId::from(*node)));
        nodes
    }

    /// Acts as the administrator: restarts fenced stores, adds stores if replicas have nowhere to
    /// go, and adds missing placement members.
    pub(super) fn tend(&mut self) {
        self.plan(TEND, Deed::Tend);
        if !self.cx.net.bad {
            for node in self.out() {
                self.kill(node, 10 * MS);
            }
        }
        let is_lost = |store: StoreId| self.cx.checks.lives.is_lost(store.into());
        let named = self.cx.checks.regions().flat_map(|region| &region.peers);
        let has_lost = named.map(|peer| peer.store).any(is_lost);
        let presses = has_lost || !self.leaving().is_empty();
        if presses && self.room() < self.cx.settings.replicas as usize {
            self.make_room();
        }
        self.tend_members();
    }

    /// Returns why a store addition or removal is incomplete, if one is.
    pub(super) fn unfinished(&self) -> Option<String> {
        if self.cx.settings.down_ms == 0 {
            return None;
        }
        if self.placement_state().is_none() {
            return Some("placement has no leader".to_owned());
        }
        if let Some(data_id) = self.joining {
            return Some(format!("the store with data id {data_id} has not joined"));
        }
        if let Some(store) = self.leaving().first() {
            return Some(self.what_keeps(*store));
        }
        self.out().first().map(|node| format!("{node} was removed but is still running"))
    }

    /// Describes the replicas that block a store's removal, as the store and placement see them.
    fn what_keeps(&self, store: StoreId) -> String {
        let hosted = self.store(store.into()).into_iter().flat_map(|role| role.directory.hosted());
        let hosted: Vec<RegionId> = hosted.map(|local| local.id()).collect();
        let listed = self.planner().into_iter().flat_map(|planner| planner.tree().iter());
        let listed = listed.filter(|info| info.region.peer_on(store).is_some());
        let listed: Vec<RegionId> = listed.map(|info| info.region.id).collect();
        let said = listed.first().map(|region| self.said_of(*region)).unwrap_or_default();
        format!("{store} has not left: it has {hosted:?}, placement lists {listed:?} there{said}")
    }

    /// Describes placement's last decision for a region.
    fn said_of(&self, region: RegionId) -> String {
        let last = self.planner().and_then(|planner| planner.history().of(region).last());
        last.map(|last| format!("; {}: {}", last.by, last.what)).unwrap_or_default()
    }

    /// Placement's leader.
    fn planner(&self) -> Option<&Leader> {
        let process = self.processes.get(&self.leader_of(GROUP)?)?;
        process.member()?.driver.planner()
    }

    /// Returns a description if a region has the wrong number of voters for the available stores.
    pub(super) fn lacks_voters(&self, region: &Region) -> Option<String> {
        if self.cx.settings.down_ms == 0 {
            return None;
        }
        let wanted = odd((self.cx.settings.replicas as usize).min(self.staying().len()));
        let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        let (id, peers) = (region.id, &region.peers);
        (voters != wanted).then(|| {
            let said = self.said_of(id);
            format!("{id} has {peers:?}, with {wanted} voters wanted{said}")
        })
    }
}

/// Builds a request to remove a store.
pub(super) fn removal(store: StoreId) -> RemoveStoreRequest {
    RemoveStoreRequest { store_id: store.0, ..RemoveStoreRequest::default() }
}

/// The largest odd number up to `most`; at least 1.
pub(super) fn odd(most: usize) -> usize {
    if most.is_multiple_of(2) { most.saturating_sub(1).max(1) } else { most }
}
