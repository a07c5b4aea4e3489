//! Store removal, loss and addition, and the faults aimed at them.
//!
//! Active only if placement's schedulers run and its timeouts are short
//! ([`SimSettings::cluster_settings`]). Once fault injection ends, every removal must complete, and
//! a removed store must be rejected if it restarts.
//!
//! [`SimSettings::cluster_settings`]: crate::settings::SimSettings::cluster_settings

use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::leader::Leader;
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::wire::placement::RemoveStoreRequest;
use quorate_proto::{NodeId, RegionId, StoreId};

use super::World;
use super::faults::Fault;
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::placement::GROUP;
use crate::random::StreamId;

/// The base of the data directory ids of stores and members added during the run.
const FIRST_DATA_ID: u64 = 1_000;
/// Maximum number of stores and members added during the run.
pub(super) const MAX_ADDED_PROCESSES: u64 = 16;
/// The interval of the simulated administrator's checks.
const ADMIN_INTERVAL: u64 = 1_000 * MS;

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

    /// Returns the stores that are being removed and have not been declared dead.
    pub(super) fn leaving_stores(&self) -> Vec<StoreId> {
        let stores = self.placement_state().into_iter().flat_map(|state| state.stores().values());
        let leaving = stores.filter(|store| match store.persisted_state {
            PersistedStoreState::Leaving { dead, .. } => !dead,
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Left => false,
        });
        leaving.map(|store| store.id).collect()
    }

    /// Allocates the data directory id of a new process.
    pub(super) fn next_data_id(&mut self) -> u64 {
        self.added_processes += 1;
        FIRST_DATA_ID + self.added_processes
    }

    /// Adds a store, unless one is already joining.
    pub(super) fn join_a_store(&mut self) {
        if self.joining_dir_id.is_none() {
            self.joining_dir_id = Some(self.next_data_id());
            self.perform(Fault::JoinStore);
        }
    }

    /// If placement's schedulers run, sometimes declares a lost store dead before placement does.
    pub(super) fn maybe_declare_dead(&mut self, store: StoreId) {
        let down = self.cx.settings.down_ms * MS;
        if self.cx.settings.schedulers_run && self.cx.random_bool(StreamId::Nemesis, 0.5) {
            // Placement rejects this until it suspects the store itself.
            self.schedule_fault(down * 3 / 4, Fault::DeclareDead { store });
            self.schedule_fault(down * 3 / 2, Fault::DeclareDead { store });
        }
    }

    pub(super) fn decommission_random_store(&mut self) {
        let store = self.one_of(&self.unfenced_stores());
        self.decommission_store(store);
    }

    /// Requests a store's removal or, if too few stores would remain, adds a store instead.
    pub(super) fn decommission_store(&mut self, store: StoreId) {
        match self.usable_stores().len() <= self.cx.settings.replicas as usize {
            true => self.add_store_if_allowed(),
            false => self.ask_placement(&PdRequest::RemoveStore(remove_store_request(store))),
        }
    }

    /// Returns the stores that are neither removed nor being removed.
    pub(super) fn usable_stores(&self) -> Vec<StoreId> {
        let leaving = self.leaving_stores();
        self.unfenced_stores().into_iter().filter(|store| !leaving.contains(store)).collect()
    }

    /// Adds a store, unless the fault phase has reached its limit of additions.
    fn add_store_if_allowed(&mut self) {
        if self.added_processes < MAX_ADDED_PROCESSES || !self.cx.net.faulty {
            self.join_a_store();
        }
    }

    /// Returns the stores that are not fenced (barred from rejoining).
    fn unfenced_stores(&self) -> Vec<StoreId> {
        let stores = self.store_nodes().into_iter().map(StoreId::from);
        stores.filter(|store| !self.cx.checks.lifecycle.is_fenced(*store)).collect()
    }

    /// Disrupts a store removal: kills or isolates the store, kills placement's leader, cancels the
    /// removal, or restarts a removed store.
    pub(super) fn disrupt_store_removal(&mut self) {
        let fenced = self.fenced_nodes();
        if !fenced.is_empty() && self.draw((0, 1)) == 0 {
            let (node, down) = (self.one_of(&fenced), self.draw((5 * MS, 1_000 * MS)));
            return self.perform(Fault::Kill { node, down });
        }
        let leaving = self.leaving_stores();
        if leaving.is_empty() {
            return self.decommission_random_store();
        }
        let store = self.one_of(&leaving);
        let (choice, down) = (self.draw((0, 5)), self.draw((5 * MS, 2_500 * MS)));
        match choice {
            0 => {
                let request = RemoveStoreRequest { cancel: true, ..remove_store_request(store) };
                self.ask_placement(&PdRequest::RemoveStore(request));
            }
            1 => self.cut_off(store.into()),
            2 | 3 => self.perform(Fault::Kill { node: store.into(), down }),
            _ => self.kill_placement_leader(),
        }
    }

    /// Returns the fenced stores whose processes still exist.
    fn fenced_nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.store_nodes();
        nodes.retain(|node| self.cx.checks.lifecycle.is_fenced(StoreId::from(*node)));
        nodes
    }

    /// Acts as the administrator: restarts fenced stores, adds stores if replicas have nowhere to
    /// go, and adds missing placement members.
    pub(super) fn administer(&mut self) {
        self.schedule_fault(ADMIN_INTERVAL, Fault::Administer);
        if !self.cx.net.faulty {
            for node in self.fenced_nodes() {
                self.kill(node, 10 * MS);
            }
        }
        let is_lost = |store: StoreId| self.cx.checks.lifecycle.is_lost(store.into());
        let peers = self.cx.checks.regions().flat_map(|region| &region.peers);
        let has_lost = peers.map(|peer| peer.store).any(is_lost);
        let needs_capacity = has_lost || !self.leaving_stores().is_empty();
        let has_too_few = self.usable_stores().len() < self.cx.settings.replicas as usize;
        if (needs_capacity && has_too_few) || self.rules_need_a_store() {
            self.add_store_if_allowed();
        }
        self.replenish_members();
    }

    /// Returns why a store addition or removal is incomplete, if one is.
    pub(super) fn store_lifecycle_problem(&self) -> Option<String> {
        if self.cx.settings.down_ms == 0 {
            return None;
        }
        if self.placement_state().is_none() {
            return Some("placement has no leader".to_owned());
        }
        if let Some(data_id) = self.joining_dir_id {
            return Some(format!("the store with data id {data_id} has not joined"));
        }
        if let Some(store) = self.leaving_stores().first() {
            return Some(self.removal_blockers(*store));
        }
        self.fenced_nodes().first().map(|node| format!("{node} was removed but is still running"))
    }

    /// Describes the replicas that block a store's removal, as the store and placement see them.
    pub(super) fn removal_blockers(&self, store: StoreId) -> String {
        let hosted = self.store(store.into()).into_iter().flat_map(|role| role.directory.hosted());
        let hosted: Vec<RegionId> = hosted.map(|local| local.id()).collect();
        let listed =
            self.placement_leader_state().into_iter().flat_map(|leader| leader.tree().iter());
        let listed = listed.filter(|info| info.region.peer_on(store).is_some());
        let listed: Vec<RegionId> = listed.map(|info| info.region.id).collect();
        let decision = listed.first().map(|region| self.last_decision(*region)).unwrap_or_default();
        format!(
            "removal of {store} is incomplete: it hosts regions {hosted:?}, and placement lists \
             {listed:?} on it{decision}"
        )
    }

    /// Describes placement's last decision for a region.
    pub(super) fn last_decision(&self, region: RegionId) -> String {
        let last =
            self.placement_leader_state().and_then(|leader| leader.history().of(region).last());
        last.map(|last| format!("; {}: {}", last.decided_by, last.description)).unwrap_or_default()
    }

    /// Returns the in-memory state of placement's leader.
    pub(super) fn placement_leader_state(&self) -> Option<&Leader> {
        let process = self.processes.get(&self.leader_of(GROUP)?)?;
        process.member()?.driver.leader_state()
    }
}

/// Builds a request to remove a store.
pub(super) fn remove_store_request(store: StoreId) -> RemoveStoreRequest {
    RemoveStoreRequest { store_id: store.0, ..RemoveStoreRequest::default() }
}

/// Returns the largest odd number up to `max`, and at least 1.
pub(super) fn round_down_to_odd(max: usize) -> usize {
    if max.is_multiple_of(2) { max.saturating_sub(1).max(1) } else { max }
}
