//! The model's disks, and tests with disks that are unequal, shared or used by other programs.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_placement::core::changes::limit::{LimitRates, StoreLimits};
use quorate_placement::core::cluster::report::StoreStats;
use quorate_placement::core::cluster::stores::DOWN_AFTER;
use quorate_proto::StoreId;

use super::model::{MIB, Model};
use super::{STEP, assert_converged, even};

/// How long a removed replica occupies its disk.
const COMPACTION_DELAY: Duration = Duration::from_secs(30);
const RESERVE: u64 = 100 * MIB;

/// Unless a test defines the disks, they are equal and never fill.
#[derive(Default)]
pub struct Disks {
    /// Each store's disk id and capacity in MiB.
    by_store: BTreeMap<StoreId, (u64, u64)>,
    /// The MiB that other programs use, by disk id.
    foreign: BTreeMap<u64, u64>,
    /// The store, size and time of each removed replica.
    pub removed: Vec<(StoreId, u64, Instant)>,
}

impl Disks {
    pub fn are_equal(&self) -> bool {
        self.by_store.is_empty()
    }
}

impl Model {
    pub fn disk_stats(&self, store: StoreId) -> StoreStats {
        let Some(&(disk_id, mib)) = self.disks.by_store.get(&store) else {
            let (capacity_bytes, available_bytes) = (1_000_000 * MIB, 900_000 * MIB);
            return StoreStats { capacity_bytes, available_bytes, ..StoreStats::default() };
        };
        let sharing = self.disks.by_store.iter().filter(|(_, disk)| disk.0 == disk_id);
        let used: u64 = sharing.map(|(store, _)| self.used_bytes(*store)).sum();
        let foreign = self.disks.foreign.get(&disk_id).unwrap_or(&0);
        let available_bytes = ((mib - foreign) * MIB).checked_sub(used).expect("the disk ran out");
        StoreStats {
            disk_id,
            capacity_bytes: mib * MIB,
            available_bytes,
            used_bytes: self.used_bytes(store),
            reserved_bytes: RESERVE,
            disk_full: available_bytes < RESERVE,
            ..StoreStats::default()
        }
    }

    fn used_bytes(&self, store: StoreId) -> u64 {
        let hosted = self.actual_regions.values().filter(|it| {
            it.region.peer_on(store).is_some_and(|peer| !it.pending.contains(&peer.id))
        });
        let garbage = self
            .disks
            .removed
            .iter()
            .filter(|it| it.0 == store && self.now.since(it.2) < COMPACTION_DELAY);
        hosted.map(|it| it.bytes).chain(garbage.map(|it| it.1)).sum()
    }

    fn replicas(&self) -> Vec<usize> {
        self.counts().values().map(|count| count.0).collect()
    }
}

/// Returns one store for each disk id and capacity in MiB, with 60 regions on the first three.
fn with_disks(disks: &[(u64, u64)], region_mib: u64) -> Model {
    let mut model = Model::without_labels(disks.len());
    model.disks.by_store = (1..).map(StoreId).zip(disks.iter().copied()).collect();
    model.fill(&even(60, region_mib * MIB));
    model
}

#[test]
fn replicas_follow_each_stores_part_of_the_capacity() {
    for (disks, expected) in [
        ([(1, 8_100), (2, 8_100), (3, 8_100), (4, 8_100), (5, 4_100)], [40, 40, 40, 40, 20]),
        ([(1, 8_000), (2, 8_000), (3, 8_000), (4, 8_000), (4, 8_000)], [45, 45, 45, 22, 22]),
        ([(1, 8_000), (2, 7_500), (3, 8_000), (4, 7_800), (5, 8_000)], [36; 5]),
        // No move makes room on a disk that all share, however full it is.
        ([(1, 4_000); 5], [36; 5]),
    ] {
        let mut model = with_disks(&disks, 2);
        model.disks.foreign.insert(1, 3_240);
        model.run(8, STEP);
        let found = model.replicas();
        assert!(
            found.iter().zip(expected).all(|(a, b)| a.abs_diff(b) <= 1),
            "{disks:?}: {found:?}"
        );
        assert_converged(&model);
    }
}

#[test]
fn a_disk_sheds_only_its_excess_and_does_not_get_it_back() {
    // With the second, the disk is full.
    for (foreign, kept) in [(1_900, 41..=42), (2_150, 36..=37)] {
        let mut model = with_disks(&[1, 2, 3, 4].map(|id| (id, 4_000)), 40);
        model.run(5, STEP);
        assert_eq!(model.replicas(), [45; 4]);
        let before = model.bytes_moved();
        model.disks.foreign.insert(4, foreign);
        model.run(15, STEP);
        let count = model.replicas()[3];
        assert!(kept.contains(&count), "{foreign}: {:?}", model.replicas());
        assert!(model.bytes_moved() - before <= (47 - count as u64) * 40 * MIB);
        assert_converged(&model);
    }
}

#[test]
fn a_compaction_on_a_full_disk_sheds_nothing_more() {
    let mut model = with_disks(&[1, 2, 3, 4].map(|id| (id, 4_000)), 40);
    model.run(5, STEP);
    model.disks.foreign.insert(4, 2_105);
    (0..80).for_each(|_| model.step(STEP));
    let kept = model.replicas()[3];
    // An unfinished output file is not yet among the store's files.
    model.disks.foreign.insert(4, 2_195);
    (0..32).for_each(|_| model.step(STEP));
    assert!(kept < 45 && model.replicas()[3] == kept, "{kept}, then {:?}", model.replicas());
}

#[test]
fn disks_that_are_all_nearly_full_pass_nothing_around() {
    let mut model = with_disks(&[1, 2, 3, 4].map(|id| (id, 4_000)), 40);
    model.run(5, STEP);
    model.disks.foreign = [(1, 1_900), (2, 1_920), (3, 1_880), (4, 1_900)].into();
    model.run(5, STEP);
    assert_converged(&model);
}

#[test]
fn repairs_count_the_bytes_in_flight() {
    let mut model = with_disks(&[(1, 9_000), (2, 9_000), (3, 9_000), (4, 600)], 90);
    model.limits = StoreLimits::new(LimitRates { additions: 600.0, ..LimitRates::default() });
    model.schedulers.set_paused("balance-region", true).unwrap();
    model.step(STEP);
    model.kill(StoreId(1));
    model.step(DOWN_AFTER);
    model.run(2, STEP);
    assert_eq!(model.replicas(), [60, 60, 5]);
}

#[test]
fn an_import_fills_neither_a_small_disk_nor_one_with_foreign_data() {
    for (capacity, foreign) in [(1_000, 0), (20_000, 18_000)] {
        let mut model = with_disks(&[(1, 20_000), (2, 20_000), (3, 20_000), (4, capacity)], 0);
        model.disks.foreign.insert(4, foreign);
        model.run(1, STEP);
        model.value_bytes = 1_024;
        for _ in 0..300 {
            for truth in model.actual_regions.values_mut().skip(1) {
                (truth.writes, truth.bytes, truth.changed) = (256, truth.bytes + MIB / 4, true);
            }
            (0..4).for_each(|_| model.step(STEP));
            assert!(!model.disk_stats(StoreId(4)).disk_full, "{:?}", model.counts());
        }
        assert!(model.replicas()[3] >= 2, "{:?}", model.counts());
    }
}
