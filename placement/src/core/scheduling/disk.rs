//! The stores' disks: which stores share one, and how they compare in size.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_proto::StoreId;

use crate::core::cluster::report::StoreStats;

/// Disks within this fraction of a larger one count as equal to it.
const SIZE_TOLERANCE: f64 = 0.1;

/// The disk of one store.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The store's part of the capacity, relative to the largest such part; 1 if unknown. Other
    /// programs' files do not change it, because data would then move whenever they come and go.
    pub weight: f64,
    /// The stores on the disk, in id order. Empty if the store is out of service.
    pub stores: Arc<[StoreId]>,
    /// The size of those stores' files.
    pub used_bytes: u64,
    /// The bytes that replicas have left behind and that compactions are expected to free.
    pub unreclaimed_bytes: f64,
}

impl Default for Disk {
    fn default() -> Self {
        Self { weight: 1.0, stores: Arc::default(), used_bytes: 0, unreclaimed_bytes: 0.0 }
    }
}

/// Returns the disk of each of these stores.
pub(super) fn disks_of(stores: &BTreeMap<StoreId, &StoreStats>) -> Vec<(StoreId, Disk)> {
    // Otherwise a store that cannot identify its disk would seem to have a shared one to itself.
    let has_ids = stores.values().all(|it| it.disk_id != 0 || it.capacity_bytes == 0);
    let mut groups: BTreeMap<(u64, StoreId), Vec<StoreId>> = BTreeMap::new();
    for (id, stats) in stores {
        let is_known = has_ids && stats.disk_id != 0;
        let key = if is_known { (stats.disk_id, StoreId::default()) } else { (0, *id) };
        groups.entry(key).or_default().push(*id);
    }
    let with_size = |group: Vec<StoreId>| {
        let stats = stores[&group[0]];
        (stats.capacity_bytes.saturating_sub(stats.reserved_bytes) / group.len() as u64, group)
    };
    let mut groups: Vec<(u64, Vec<StoreId>)> = groups.into_values().map(with_size).collect();
    groups.sort_unstable();
    let largest = groups.last().map_or(0.0, |(size, _)| *size as f64);
    let (mut class, mut disks) = (largest, Vec::new());
    for (size, group) in groups.into_iter().rev() {
        if (size as f64) < class * (1.0 - SIZE_TOLERANCE) {
            class = size as f64;
        }
        let disk = Disk {
            weight: if size == 0 { 1.0 } else { class / largest },
            used_bytes: group.iter().map(|id| stores[id].used_bytes).fold(0, u64::saturating_add),
            stores: group.into(),
            unreclaimed_bytes: 0.0,
        };
        disks.extend(disk.stores.iter().map(|id| (*id, disk.clone())));
    }
    disks
}
