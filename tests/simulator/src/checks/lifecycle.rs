//! Invariants of adding and removing stores and placement members.
//!
//! * A removed store has no replica that votes or serves, and no region lists it.
//! * The incoming and outgoing voter sets of every region and of placement each have an odd size
//!   and a majority that is not permanently lost.
//! * Removed processes, and only those, are notified and exit.

use std::collections::BTreeSet;

use quorate_consensus::members::GroupMember;
use quorate_consensus::time::Instant;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_proto::{NodeId, Region, RegionId, StoreId};
use quorate_store::core::RegionDirectory;

use super::Checks;
use super::members::members;

/// The lifecycle state of stores and placement members.
#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    /// Whether the run loses majorities on purpose and fences (bars from rejoining) stores that
    /// regions still list.
    pub(crate) is_disaster: bool,
    /// The newest entry of placement's log that any member has applied.
    placement_applied: u64,
    /// Permanently lost processes.
    lost: BTreeSet<NodeId>,
    /// Stores that may not rejoin.
    fenced: BTreeSet<StoreId>,
    /// The subset of `fenced` whose removal is complete.
    left: BTreeSet<StoreId>,
    /// Stores that were removed because they reported having no replicas.
    empty: BTreeSet<StoreId>,
    /// Removed placement members.
    retired: BTreeSet<NodeId>,
    /// The placement members in the most recently applied configuration.
    members: BTreeSet<NodeId>,
}

impl Lifecycle {
    /// Returns the number of removed stores.
    pub(crate) fn removals(&self) -> u64 {
        self.left.len() as u64
    }

    /// Returns the number of permanently lost processes.
    pub(crate) fn losses(&self) -> u64 {
        self.lost.len() as u64
    }

    /// Returns whether the store may not rejoin.
    pub(crate) fn is_fenced(&self, store: StoreId) -> bool {
        self.fenced.contains(&store)
    }

    /// Returns whether the member was removed from placement.
    pub(crate) fn is_retired(&self, member: NodeId) -> bool {
        self.retired.contains(&member)
    }

    /// Returns whether the process is permanently lost.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.contains(&node)
    }
}

impl Checks {
    /// Records that a process is permanently lost.
    pub(crate) fn record_lost(&mut self, node: NodeId) {
        self.lifecycle.lost.insert(node);
    }

    /// Records that unsafe recovery reassigned the region's range to another region.
    pub(crate) fn retire(&mut self, region: RegionId) {
        self.newest_regions.remove(&region);
        self.merged_away.entry(region).or_insert(u64::MAX);
    }

    /// Term and index of the last entry of a region that any replica has applied.
    pub(crate) fn last_applied(&self, region: RegionId) -> (u64, u64) {
        let last = self.entries.range((region, 0)..=(region, u64::MAX)).next_back();
        last.map_or((0, 0), |((_, index), (term, _))| (term.0, *index))
    }

    /// Returns whether this is the first time any member applies this entry of placement's log.
    pub(crate) fn is_new_to_placement(&mut self, index: u64) -> bool {
        let is_new = index > self.lifecycle.placement_applied;
        self.lifecycle.placement_applied = self.lifecycle.placement_applied.max(index);
        is_new
    }

    /// Records that placement's leader is about to complete a store's removal, because the store
    /// was declared dead (`declared_dead`) or reported being empty.
    pub(crate) fn record_removal(&mut self, store: StoreId, declared_dead: bool) {
        match declared_dead {
            true => self.lifecycle.empty.remove(&store),
            false => self.lifecycle.empty.insert(store),
        };
    }

    /// Records a store's lifecycle change when it is first applied.
    pub(crate) fn record_store_state(&mut self, store: StoreId, store_state: PersistedStoreState) {
        match store_state {
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Leaving { dead: false, .. } => {
                self.lifecycle.fenced.remove(&store);
            }
            PersistedStoreState::Leaving { dead: true, .. } => {
                self.lifecycle.fenced.insert(store);
            }
            PersistedStoreState::Left => {
                self.lifecycle.fenced.insert(store);
                self.lifecycle.left.insert(store);
                let listed = self.newest_regions.values().find(|it| it.peer_on(store).is_some());
                if let Some(region) = listed.filter(|_| !self.lifecycle.is_disaster).cloned() {
                    let (id, peers) = (region.id, &region.peers);
                    self.fail(|| format!("{store} was removed, but {id} lists it: {peers:?}"));
                }
            }
        }
    }

    /// Checks that a removed but running store holds no lease and, if it was empty, no replica.
    pub(crate) fn check_removed_store(
        &mut self,
        node: NodeId,
        directory: &RegionDirectory,
        now: Instant,
    ) {
        let store = StoreId::from(node);
        if !self.lifecycle.left.contains(&store) {
            return;
        }
        for local in directory.all() {
            let id = local.id();
            if local.view().lease(now).is_some() {
                self.fail(|| format!("{store} was removed, but still serves {id} under a lease"));
            }
            if self.lifecycle.empty.contains(&store) {
                let peer = local.peer();
                self.fail(|| format!("{store} was removed as empty, but has {peer} of {id}"));
            }
        }
    }

    /// Checks that a new region configuration lists no removed store and has a live quorum.
    pub(super) fn check_live_configuration(&mut self, region: &Region) {
        if self.lifecycle.is_disaster {
            return;
        }
        let (id, epoch) = (region.id, region.epoch);
        let left = region.peers.iter().find(|peer| self.lifecycle.left.contains(&peer.store));
        if let Some(peer) = left {
            let peer = *peer;
            self.fail(|| format!("{id} at {epoch:?} has {peer:?}, on a removed store"));
        }
        self.check_quorum(&format!("{id} at {epoch:?}"), &members(region));
    }

    fn check_quorum(&mut self, what: &str, members: &[GroupMember]) {
        let sides: [fn(&GroupMember) -> bool; 2] =
            [GroupMember::is_incoming, GroupMember::is_outgoing];
        for votes in sides {
            let voters = members.iter().filter(|member| votes(member));
            let voters: Vec<NodeId> = voters.map(|member| member.node).collect();
            let lost = voters.iter().filter(|node| self.lifecycle.lost.contains(node)).count();
            if lost * 2 >= voters.len().max(1) {
                self.fail(|| {
                    format!("{what}: {lost} of the voters {voters:?} are permanently lost")
                });
            }
        }
    }

    /// Checks that the placement configuration given to Raft on `node` has odd voter counts.
    pub(crate) fn check_placement_voters(&mut self, node: NodeId, members: &[GroupMember]) {
        let incoming = members.iter().filter(|member| member.is_incoming()).count();
        let outgoing = members.iter().filter(|member| member.is_outgoing()).count();
        // A joining member has an empty configuration until its first snapshot.
        if !members.is_empty() && (incoming % 2 == 0 || outgoing % 2 == 0) {
            self.fail(|| {
                format!("{node} has an even placement voter count: {incoming} new, {outgoing} old")
            });
        }
    }

    /// Checks a placement configuration when it is first applied.
    pub(crate) fn placement_changed(&mut self, members: &[GroupMember]) {
        let nodes: BTreeSet<NodeId> = members.iter().map(|member| member.node).collect();
        self.lifecycle.retired.extend(self.lifecycle.members.difference(&nodes));
        if let Some(member) = nodes.intersection(&self.lifecycle.retired).next().copied() {
            self.fail(|| format!("removed member {member} is in placement's group again"));
        }
        self.lifecycle.members = nodes;
        self.check_quorum("placement", members);
    }
}
