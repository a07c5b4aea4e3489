//! Tests that the merge checker merges small regions, converges, and explains what it skips.

use bytes::Bytes;
use quorate_placement::core::changes::operators::{OperatorCandidate, OperatorGoal};
use quorate_placement::core::scheduling::merge::ages::{MAX_MANUAL_SPLITS, RegionAges};
use quorate_proto::{KeyRange, RegionId, StoreId};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Cluster, FIRST, ModelRegion};

const MIB: u64 = 1024 * 1024;
const MINUTE: u64 = 60;

/// Returns a cluster with regions of these sizes, no paused scheduler, and a short merge age.
fn cluster(stores: u64, sizes: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(stores, sizes.len() as u64);
    cluster.set("merge.min_age_ms", "60000");
    for (number, bytes) in sizes.iter().enumerate() {
        let model = cluster.regions.get_mut(&RegionId(100 + number as u64)).unwrap();
        model.bytes = *bytes;
        let number = number as u64;
        for (place, peer) in model.region.peers.iter_mut().enumerate() {
            peer.store = StoreId(1 + (number + place as u64) % stores);
        }
        model.leader = model.region.peers[0].store;
        // Raise the epoch, so that this layout replaces the one that was already reported.
        model.region.epoch.conf_ver += 1;
        model.region.epoch.version += 1;
    }
    cluster.report_all(true);
    cluster.set("schedule.paused", "");
    cluster
}

fn merge_finding(cluster: &Cluster, region: RegionId) -> Option<String> {
    cluster.leader.describe_merge_check(&cluster.machine.state, region, cluster.now)
}

/// Asserts that no step is executed for `minutes`, and that no operator is running.
fn assert_stable(cluster: &mut Cluster, minutes: u64) {
    let before = cluster.executed.len();
    cluster.run_seconds(minutes * MINUTE);
    assert_eq!(cluster.executed[before..], [] as [String; 0]);
    assert_eq!(cluster.leader.operators().iter().count(), 0);
}

#[test]
fn many_small_regions_become_few_and_then_nothing_moves() {
    let mut cluster = cluster(3, &[MIB; 40]);
    cluster.run_seconds(10 * MINUTE);
    // A merge source may have up to 20 MiB, and the merged region up to 60 MiB.
    let regions = cluster.leader.tree().len() - 1;
    assert!(regions <= 2, "{regions} regions: {:?}", cluster.executed);
    let bytes: u64 = cluster.regions.values().map(|model| model.bytes).sum();
    assert_eq!(bytes, 40 * MIB);
    assert_stable(&mut cluster, 20);
}

#[test]
fn a_region_is_not_merged_on_a_guess_of_its_size() {
    let mut cluster = cluster(3, &[MIB, 2 * MIB]);
    for id in [FIRST, RegionId(FIRST.0 + 1)] {
        let mut info = cluster.leader.tree().get(id).unwrap().as_ref().clone();
        info.stats.is_unmeasured = true;
        let store = info.leader.unwrap().store;
        cluster.deliver_report(crate::support::report(store.0, false, vec![info]));
        let finding = merge_finding(&cluster, FIRST).unwrap();
        assert!(finding.contains(&format!("{id} has not been measured")), "{finding}");
        cluster.report_all(true);
    }
    cluster.run_seconds(10 * MINUTE);
    assert_eq!(cluster.leader.tree().len() - 1, 1);
}

#[test]
fn a_region_that_has_grown_is_saved_with_its_size() {
    let mut cluster = cluster(3, &[0]);
    cluster.leader.to_save(usize::MAX);
    for (mib, expected) in [(70, vec![70 * MIB]), (90, vec![]), (0, vec![0])] {
        cluster.regions.get_mut(&FIRST).unwrap().bytes = mib * MIB;
        cluster.report_all(false);
        let saved = cluster.leader.to_save(usize::MAX);
        assert_eq!(Vec::from_iter(saved.iter().map(|region| region.bytes)), expected);
    }
}

#[test]
fn a_low_split_threshold_limits_merges() {
    let mut cluster = cluster(3, &[MIB; 40]);
    cluster.stores.values_mut().for_each(|store| store.split_bytes = 8 * MIB);
    cluster.report_all(true);
    cluster.run_seconds(10 * MINUTE);
    let sizes: Vec<u64> = cluster.regions.values().map(|model| model.bytes / MIB).collect();
    assert!(sizes.iter().all(|size| *size < 5), "{sizes:?}");
    assert!(sizes.len() < 30, "{sizes:?}");
    assert_stable(&mut cluster, 20);
}

#[test]
fn random_clusters_finish_merging_and_end_up_balanced() {
    for seed in 1..=4_u64 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let sizes: Vec<u64> = (0..48)
            .map(|_| match rng.random_range(0..4) {
                0 | 1 => rng.random_range(0..20 * MIB),
                2 => rng.random_range(0..90 * MIB),
                _ => 0,
            })
            .collect();
        let stores = 3 + seed % 3;
        let mut cluster = cluster(stores, &sizes);
        cluster.run_seconds(60 * MINUTE);
        assert_stable(&mut cluster, 20);
        let merged = sizes.len() + 1 - cluster.regions.len();
        assert!(merged >= 10, "seed {seed}: only {merged} merges");
        for model in cluster.regions.values() {
            let is_original_size = sizes.contains(&model.bytes);
            assert!(
                is_original_size || model.bytes <= 60 * MIB,
                "seed {seed}: {} has {}",
                model.region.id,
                model.bytes
            );
            assert_eq!(model.region.peers.len(), 3);
            let finding = merge_finding(&cluster, model.region.id).unwrap_or_default();
            assert!(!finding.contains("is due"), "seed {seed}: {finding}");
        }
        let replicas: Vec<usize> = cluster
            .stores
            .keys()
            .map(|store| {
                let is_on_store =
                    |model: &&ModelRegion| model.region.peer_on(StoreId(*store)).is_some();
                cluster.regions.values().filter(is_on_store).count()
            })
            .collect();
        let (min, max) = (replicas.iter().min().unwrap(), replicas.iter().max().unwrap());
        assert!(max - min <= 2, "seed {seed}: {replicas:?}");
    }
}

#[test]
fn a_source_is_colocated_first_if_that_keeps_balance() {
    let mut cluster = cluster(4, &[MIB, 2 * MIB]);
    // r100 on s1+s2+s3, r101 on s2+s3+s4; more replicas on s1 than on s4.
    for number in 0..2 {
        let mut region = cluster.regions[&FIRST].region.clone();
        region.id = RegionId(300 + number);
        region.epoch.version += 1;
        region.range.start = format!("l{number}").into();
        region.range.end = format!("l{}", number + 1).into();
        for peer in &mut region.peers {
            peer.id.0 += 10_000 * (number + 1);
        }
        let leader = region.peers[number as usize].store;
        cluster
            .regions
            .insert(region.id, ModelRegion { bytes: 90 * MIB, ..ModelRegion::new(region, leader) });
    }
    let last = cluster.regions.get_mut(&RegionId(101)).unwrap();
    last.region.range.end = "l0".into();
    last.region.epoch.version += 1;
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region");
    cluster.run_seconds(5 * MINUTE);
    let text = format!("{:?}", cluster.executed);
    assert!(text.contains("add s4") && text.contains("absorbs r100"), "{text}");
    cluster.set("schedule.paused", "");
    cluster.run_seconds(5 * MINUTE);
    assert_stable(&mut cluster, 10);
}

#[test]
fn skipped_merges_are_explained() {
    let mut cluster = cluster(3, &[MIB, 2 * MIB, 59 * MIB, 80 * MIB]);
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region");
    cluster.set("merge.at_once", "0");
    cluster.run_seconds(MINUTE / 2);
    let assert_explains = |cluster: &Cluster, region: u64, message: &str| {
        let text = merge_finding(cluster, RegionId(region)).unwrap_or_default();
        assert!(text.contains(message), "{text}");
    };
    assert_explains(
        &cluster,
        100,
        "it is small, but r100 has not yet had the same range and leader for 60 s",
    );
    assert_explains(
        &cluster,
        101,
        "it is small, but merging with r102 would exceed the size limit",
    );
    assert_eq!(merge_finding(&cluster, RegionId(102)), None);
    cluster.run_seconds(MINUTE);
    assert_explains(&cluster, 100, "0 merges are already running");
    cluster.set("merge.at_once", "8");
    cluster.set("merge.enabled", "off");
    cluster.run_seconds(MINUTE);
    assert_eq!(merge_finding(&cluster, FIRST), None);
    assert!(cluster.executed.is_empty());
    let rules = "3 voters from \"k000001\" to \"k000002\"";
    cluster.set("placement.rules", rules);
    cluster.set("merge.enabled", "on");
    cluster.run_seconds(MINUTE);
    assert_explains(&cluster, 100, "would cross a placement rule boundary at k000001");
    assert!(cluster.executed.is_empty());
    cluster.set("placement.rules", "");
    cluster.run_seconds(MINUTE);
    assert_eq!(cluster.executed[1], "r101 absorbs r100");
}

#[test]
fn no_replica_moves_for_a_merge_across_a_rule_boundary() {
    let mut cluster = cluster(4, &[MIB, 2 * MIB]);
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region");
    cluster.set("placement.rules", "3 voters from \"k000001\"");
    assert_stable(&mut cluster, 2);
    let finding = merge_finding(&cluster, FIRST).unwrap();
    assert!(finding.contains("would cross a placement rule boundary at k000001"), "{finding}");
}

#[test]
fn a_manual_split_is_not_merged_for_an_hour() {
    let mut cluster = cluster(3, &[3 * MIB]);
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region");
    let info = cluster.leader.tree().get(FIRST).unwrap().clone();
    let candidate = OperatorCandidate {
        region: FIRST,
        epoch: info.region.epoch,
        goal: OperatorGoal::Split { keys: vec!["f".into()] },
        proposer: "request",
        reason: "on request".to_owned(),
    };
    cluster.leader.split(candidate, cluster.now).unwrap();
    let child = cluster.regions.get_mut(&FIRST).unwrap().split_off("f", 9);
    cluster.regions.insert(child.region.id, child);
    cluster.run_seconds(50 * MINUTE);
    let text = merge_finding(&cluster, RegionId(500)).unwrap();
    assert_eq!(text, "it is small, but the region was recently split from r100 on request");
    assert!(cluster.executed.is_empty());
    cluster.run_seconds(20 * MINUTE);
    assert_eq!(cluster.executed, ["r500 freezes for r100", "r100 absorbs r500"]);
}

#[test]
fn the_oldest_split_key_is_evicted() {
    let mut ages = RegionAges::default();
    let keys: Vec<Bytes> = (0..=MAX_MANUAL_SPLITS).map(|it| it.to_string().into()).collect();
    for (part, now_ms) in [(&keys[..2], 1), (&keys[..1], 2), (&keys[2..], 3)] {
        ages.record_manual_split(KeyRange::new("", ""), part, now_ms);
    }
    let evicted: Vec<_> = keys.iter().filter(|key| ages.protected_until_ms(key) == 0).collect();
    assert_eq!(evicted, [&keys[1]]);
}

#[test]
fn a_region_with_load_is_left_alone() {
    let mut cluster = cluster(3, &[MIB, 2 * MIB, 90 * MIB]);
    cluster.regions.get_mut(&FIRST).unwrap().write_rate = 100;
    cluster.run_seconds(5 * MINUTE);
    assert_eq!(
        merge_finding(&cluster, FIRST).unwrap(),
        "it is small, but the region has too much load"
    );
    assert!(cluster.regions.contains_key(&FIRST));
    cluster.regions.get_mut(&FIRST).unwrap().write_rate = 0;
    cluster.run_seconds(5 * MINUTE);
    assert!(!cluster.regions.contains_key(&FIRST), "{:?}", cluster.executed);
}
