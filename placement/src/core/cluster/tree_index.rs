//! Secondary indexes of the region tree, so that periodic work need not scan all regions.
//!
//! The tree updates them with every change. They depend only on the tree's contents, not on the
//! order of the changes. The sentinel (the empty last region) is in no store's lists.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::{RegionId, Role, StoreId, Tso};

use super::tree::RegionStatus;

/// The regions of one store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreRegions {
    /// The regions that it has reported leading, in id order.
    pub led_regions: Vec<RegionId>,
    /// The regions that it has a replica of, in id order.
    pub replicas: Vec<RegionId>,
    /// The total size of those replicas.
    pub bytes: u64,
    /// How many of those replicas are learners.
    pub learners: u64,
    /// The total size of the learners.
    pub learner_bytes: u64,
    /// For each store, how many of the regions in `led_regions` have a replica there.
    led_replicas_by_store: BTreeMap<StoreId, usize>,
}

impl StoreRegions {
    /// Returns whether this store leads any region that has a replica on `other`.
    pub fn leads_any_on(&self, other: StoreId) -> bool {
        self.led_replicas_by_store.contains_key(&other)
    }
}

/// The indexes of a region tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TreeIndex {
    /// The stores that have any replica.
    pub(super) stores: BTreeMap<StoreId, StoreRegions>,
    /// The regions that are not [steady](RegionStatus::is_steady), for example because they have no
    /// leader, a lagging replica or a joint configuration.
    pub(super) unsteady: BTreeSet<RegionId>,
    /// The number of steady regions, by their number of voters.
    pub(super) steady_counts: BTreeMap<usize, usize>,
    /// The number of regions outside a joint configuration, by the sorted stores of their voters.
    pub(super) voter_layouts: BTreeMap<Vec<StoreId>, usize>,
    /// The number of regions, by the timestamp up to which they are garbage-collected.
    pub(super) counts_by_gc_timestamp: BTreeMap<Tso, usize>,
    /// The boundaries that have a region on one side and a hole (no known region) on the other.
    pub(super) hole_boundaries: BTreeSet<Bytes>,
    /// The total size of the regions.
    pub(super) bytes: u64,
    /// Their total number of keys.
    pub(super) keys: u64,
    /// The regions that are too large and cannot split, each with a count of 1.
    pub(super) unsplittable: BTreeMap<RegionId, usize>,
}

/// Whether a region enters or leaves the indexes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Update {
    Add,
    Remove,
}

impl TreeIndex {
    /// Adds or removes a region.
    pub(super) fn update(&mut self, info: &RegionStatus, update: Update) {
        self.update_status(info, update);
        self.update_leader(info, update);
        for peer in info.region.peers.iter().filter(|_| !info.is_sentinel()) {
            let store = self.stores.entry(peer.store).or_default();
            update.apply_to_list(&mut store.replicas, info.region.id);
            if store.replicas.is_empty() {
                self.stores.remove(&peer.store);
            }
        }
        if !info.is_joint() {
            let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
            let mut layout: Vec<StoreId> = voters.map(|peer| peer.store).collect();
            layout.sort_unstable();
            update.count(&mut self.voter_layouts, layout);
        }
        let range = &info.region.range;
        for boundary in [&range.start, &range.end].into_iter().filter(|key| !key.is_empty()) {
            if !self.hole_boundaries.remove(boundary) {
                self.hole_boundaries.insert(boundary.clone());
            }
        }
    }

    /// Replaces the status of a region whose range and peers are unchanged.
    pub(super) fn replace(&mut self, old: &RegionStatus, new: &RegionStatus) {
        self.update_status(old, Update::Remove);
        self.update_status(new, Update::Add);
        if old.reported_leader() != new.reported_leader() {
            self.update_leader(old, Update::Remove);
            self.update_leader(new, Update::Add);
        }
    }

    fn update_status(&mut self, info: &RegionStatus, update: Update) {
        update.count(&mut self.counts_by_gc_timestamp, info.stats.collected_ts);
        update.apply_to_sum(&mut self.bytes, info.stats.bytes);
        update.apply_to_sum(&mut self.keys, info.stats.keys);
        if info.stats.cannot_split {
            update.count(&mut self.unsplittable, info.region.id);
        }
        match (info.is_steady(), update) {
            (true, _) => update.count(&mut self.steady_counts, info.voter_count()),
            (false, Update::Add) => _ = self.unsteady.insert(info.region.id),
            (false, Update::Remove) => _ = self.unsteady.remove(&info.region.id),
        }
        for peer in info.region.peers.iter().filter(|_| !info.is_sentinel()) {
            let store = self.stores.entry(peer.store).or_default();
            update.apply_to_sum(&mut store.bytes, info.stats.bytes);
            if peer.role == Role::Learner {
                update.apply_to_sum(&mut store.learners, 1);
                update.apply_to_sum(&mut store.learner_bytes, info.stats.bytes);
            }
        }
    }

    fn update_leader(&mut self, info: &RegionStatus, update: Update) {
        let Some(leader) = info.reported_leader().filter(|_| !info.is_sentinel()) else { return };
        let store = self.stores.entry(leader).or_default();
        update.apply_to_list(&mut store.led_regions, info.region.id);
        for peer in &info.region.peers {
            update.count(&mut store.led_replicas_by_store, peer.store);
        }
    }
}

impl Update {
    /// Applies the update to a sum. It wraps instead of saturating: if a bogus reported size
    /// overflows the sum, subtracting that size later restores the exact value.
    fn apply_to_sum(self, sum: &mut u64, term: u64) {
        *sum = match self {
            Update::Add => sum.wrapping_add(term),
            Update::Remove => sum.wrapping_sub(term),
        };
    }

    /// Applies the update to a sorted list.
    fn apply_to_list(self, list: &mut Vec<RegionId>, id: RegionId) {
        match (self, list.binary_search(&id)) {
            (Update::Add, Err(at)) => list.insert(at, id),
            (Update::Remove, Ok(at)) => _ = list.remove(at),
            (Update::Add, Ok(_)) | (Update::Remove, Err(_)) => {}
        }
    }

    /// Applies the update to a map of counts, which holds no zeros.
    fn count<K: Ord + Clone>(self, counts: &mut BTreeMap<K, usize>, key: K) {
        let count = counts.entry(key.clone()).or_default();
        match self {
            Update::Add => *count += 1,
            Update::Remove => *count -= 1,
        }
        if *count == 0 {
            counts.remove(&key);
        }
    }
}
