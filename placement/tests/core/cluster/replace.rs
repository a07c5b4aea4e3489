//! Tests of replacing a dead store with a named one, to which its voters move if possible.

use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::replicated::command::CommandOutcome;
use quorate_proto::{RegionId, StoreId};

use super::moves::move_replica;
use super::stores::{label, state};
use super::{Cluster, FIRST};

/// Replaces a dead store. Returns its replica count and the reasons why some cannot go to `new`.
fn replace(cluster: &mut Cluster, old: u64, new: u64) -> Result<(u64, Vec<String>), String> {
    let (cluster_state, now) = (&cluster.machine.state, cluster.now);
    let (old, new) = (StoreId(old), StoreId(new));
    let replacement = cluster.leader.replace_store(cluster_state, old, new, now);
    let replacement = replacement.map_err(|refusal| refusal.to_string())?;
    let reasons =
        replacement.ineligible_regions.iter().map(|(region, why)| format!("{region}: {new} {why}"));
    let reasons = reasons.collect();
    assert_eq!(cluster.machine.apply(replacement.command), CommandOutcome::Done);
    Ok((replacement.replicas, reasons))
}

fn kill_store(cluster: &mut Cluster, store: u64) {
    cluster.stores.get_mut(&store).unwrap().dead = true;
    cluster.run_seconds(30);
}

#[test]
fn all_voters_move_to_the_named_replacement() {
    let mut cluster = Cluster::settled(6, 6);
    kill_store(&mut cluster, 3);
    assert_eq!(replace(&mut cluster, 3, 5), Ok((7, Vec::new())));
    cluster.run_seconds(5);
    // The choice of replacement is replicated.
    cluster.failover();
    cluster.run_seconds(120);
    cluster.assert_all_on([1, 2, 5]);
    assert_eq!(state(&cluster, 3), StoreState::Left);
}

#[test]
fn the_replacement_gets_no_second_replica_of_a_region() {
    let mut cluster = Cluster::settled(6, 6);
    move_replica(&mut cluster, 2, 5);
    cluster.run_seconds(20);
    kill_store(&mut cluster, 3);
    let reasons = vec!["r100: s5 has a replica already".to_owned()];
    assert_eq!(replace(&mut cluster, 3, 5), Ok((7, reasons)));
    cluster.run_seconds(120);
    let voters = cluster.voters(FIRST);
    assert!(voters == [1, 4, 5] || voters == [1, 5, 6] || voters == [1, 2, 5], "{voters:?}");
    for region in 101..=106 {
        assert_eq!(cluster.voters(RegionId(region)), [1, 2, 5], "r{region}");
    }
}

#[test]
fn a_replacement_does_not_reduce_isolation() {
    let mut cluster = Cluster::settled(5, 6);
    for (store, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "c"), (5, "a")] {
        label(&mut cluster, store, &[("zone", zone)]);
    }
    kill_store(&mut cluster, 3);
    let (replicas, reasons) = replace(&mut cluster, 3, 5).unwrap();
    assert_eq!((replicas, reasons.len()), (7, 7));
    assert_eq!(reasons[0], "r100: s5 would reduce replica isolation by zone");
    cluster.run_seconds(120);
    cluster.assert_all_on([1, 2, 4]);
}

#[test]
fn voters_go_elsewhere_if_the_replacement_is_full() {
    let mut cluster = Cluster::settled(6, 6);
    cluster.stores.get_mut(&5).unwrap().full = true;
    kill_store(&mut cluster, 3);
    let (_, reasons) = replace(&mut cluster, 3, 5).unwrap();
    assert_eq!(reasons.len(), 7);
    assert_eq!(reasons[0], "r100: s5 has 1 of 1024 MiB free");
    cluster.run_seconds(120);
    for region in 100..=106 {
        let voters = cluster.voters(RegionId(region));
        assert!(!voters.contains(&3) && !voters.contains(&5), "r{region}: {voters:?}");
    }
}

#[test]
fn a_busy_replacement_store_is_waited_for() {
    let mut cluster = Cluster::settled(6, 6);
    cluster.set("store_limit.arriving", "1");
    kill_store(&mut cluster, 3);
    assert_eq!(replace(&mut cluster, 3, 5), Ok((7, Vec::new())));
    cluster.run_seconds(300);
    cluster.assert_all_on([1, 2, 5]);
}

#[test]
fn refusals_suggest_a_remedy() {
    let mut cluster = Cluster::settled(6, 6);
    let alive = replace(&mut cluster, 3, 5).unwrap_err();
    assert!(alive.starts_with("s3 is alive: stop it first"), "{alive}");
    kill_store(&mut cluster, 3);
    for (with, message) in [
        (9, "s9 is not known to this cluster"),
        (3, "s3 is not up, or is the store being replaced: name a store that is up"),
    ] {
        let refusal = replace(&mut cluster, 3, with).unwrap_err();
        assert!(refusal.starts_with(message), "{refusal}");
    }
    kill_store(&mut cluster, 5);
    let refusal = replace(&mut cluster, 3, 5).unwrap_err();
    assert!(refusal.starts_with("s5 is not up"), "{refusal}");
    assert_eq!(state(&cluster, 3), StoreState::Suspect, "a refusal must not change the state");
}
