//! Tests of merges: the orders (commands) sent to stores, rollbacks, and placement failovers. A
//! region "freezes" on `PrepareMerge`, "absorbs" its source on `CommitMerge`, and "resumes" on a
//! rollback. It "refuses" on `RefuseMerge`, which raises its epoch to invalidate pending steps.

use std::time::Duration;

use quorate_placement::core::changes::operators::{Operator, OperatorGoal, OperatorOutcome};
use quorate_placement::core::replicated::command::Command;
use quorate_proto::{LogIndex, RegionId, StoreId};

use super::{Cluster, FIRST};

const SECOND: RegionId = RegionId(101);
const THIRD: RegionId = RegionId(102);

/// Requests a merge of r101 into r100.
fn merge(cluster: &mut Cluster) -> u64 {
    request_merge(cluster, SECOND, Some(FIRST)).unwrap()
}

fn request_merge(
    cluster: &mut Cluster,
    source: RegionId,
    into: Option<RegionId>,
) -> Result<u64, String> {
    let started = cluster.leader.merge(&cluster.machine.state, source, into, cluster.now);
    started.map(|(id, _)| id).map_err(|refused| refused.to_string())
}

fn ended(cluster: &Cluster, id: u64) -> Option<(Operator, OperatorOutcome)> {
    let ended = cluster.leader.operators().ended().find(|ended| ended.operator.id == id);
    ended.map(|ended| (ended.operator.clone(), ended.outcome.clone()))
}

fn assert_idle(cluster: &Cluster) {
    assert_eq!(cluster.leader.operators().iter().count(), 0);
    assert!(cluster.machine.state.operators().is_empty());
    let frozen: Vec<_> =
        cluster.regions.values().filter(|hosted| hosted.merging.is_some()).collect();
    assert!(frozen.is_empty());
}

#[test]
fn a_region_freezes_and_its_neighbour_absorbs_it() {
    for duplicates_orders in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        cluster.duplicates_orders = duplicates_orders;
        let id = merge(&mut cluster);
        cluster.run_seconds(5);
        assert_eq!(cluster.executed, ["r101 freezes for r100", "r100 absorbs r101"]);
        assert_eq!(ended(&cluster, id).unwrap().1, OperatorOutcome::Done);
        assert_idle(&cluster);
        assert!(cluster.leader.tree().get(SECOND).is_none());
        let merged = cluster.leader.tree().find(b"k000001").unwrap();
        assert_eq!(merged.region.id, FIRST);
        let events = cluster.events();
        let has_event = |message: &str| events.iter().any(|event| event == message);
        assert!(has_event("r101 will merge into r100: on request"), "{events:?}");
        assert!(has_event("r100 absorbed r101"), "{events:?}");
        // Merge into the right neighbour, too.
        let id = request_merge(&mut cluster, FIRST, None).unwrap();
        cluster.run_seconds(5);
        assert_eq!(ended(&cluster, id).unwrap().1, OperatorOutcome::Done);
        assert_eq!(cluster.regions.len(), 2);
    }
}

#[test]
fn no_step_is_sent_before_the_operator_is_replicated() {
    let mut cluster = Cluster::new(3, 3);
    cluster.replicates = false;
    let id = merge(&mut cluster);
    cluster.run_seconds(3);
    assert!(cluster.executed.is_empty());
    // No order was sent, so the operator ends at once.
    cluster.leader.cancel(id, cluster.now).unwrap();
    cluster.replicates = true;
    cluster.run_seconds(5);
    assert_eq!(ended(&cluster, id).unwrap().1, OperatorOutcome::Cancelled);
    assert!(cluster.executed.is_empty());
    assert_idle(&cluster);
}

#[test]
fn the_next_leader_knows_the_last_configuration_of_a_region_that_was_merged() {
    let mut cluster = Cluster::new(3, 3);
    // A learner was added and removed since the region descriptors were last saved.
    cluster.regions.get_mut(&SECOND).unwrap().region.epoch.conf_ver = 7;
    cluster.report_all(false);
    merge(&mut cluster);
    cluster.run_until("r100 absorbs r101");
    cluster.failover();
    let last = cluster.leader.tree().former(SECOND).map(|info| info.region.epoch.conf_ver);
    assert_eq!(last, Some(7));
}

#[test]
fn a_region_does_not_freeze_before_its_route_is_replicated() {
    let mut cluster = Cluster::new(3, 3);
    cluster.saves_routes = false;
    merge(&mut cluster);
    cluster.run_seconds(3);
    assert!(cluster.executed.is_empty(), "{:?}", cluster.executed);
    cluster.machine.apply(Command::SaveRegions(cluster.leader.to_save(usize::MAX)));
    cluster.run_until("r100 absorbs r101");
}

#[test]
fn whenever_placement_fails_over_a_merge_is_finished_once() {
    for at in 1..40 {
        let mut cluster = Cluster::new(3, 3);
        merge(&mut cluster);
        cluster.run_with_failover(200, at);
        let context = format!("failover at tick {at}: {:?}", cluster.executed);
        assert_eq!(cluster.executed, ["r101 freezes for r100", "r100 absorbs r101"], "{context}");
        let events = cluster.events();
        let merged = events.iter().filter(|event| *event == "r100 absorbed r101").count();
        assert_eq!(merged, 1, "{context}: {events:?}");
        assert_idle(&cluster);
    }
}

#[test]
fn a_source_with_a_dead_replica_resumes() {
    for at in (1..300).step_by(5) {
        let mut cluster = Cluster::new(3, 3);
        // s2 leads the source, and s1 the target.
        merge(&mut cluster);
        let mut frozen_ticks = 0;
        for tick in 0..600 {
            if cluster.regions.get(&SECOND).is_some_and(|hosted| hosted.merging.is_some()) {
                cluster.stores.get_mut(&3).unwrap().dead = true;
                frozen_ticks += 1;
            }
            if tick == at {
                cluster.failover();
            }
            cluster.tick();
        }
        let context = format!("failover at tick {at}: {:?}", cluster.executed);
        let steps = ["r101 freezes for r100", "r100 refuses", "r101 resumes"];
        match cluster.regions.contains_key(&SECOND) {
            true => assert_eq!(cluster.executed[..3], steps, "{context}"),
            false => assert!(frozen_ticks <= 2, "{context}"),
        }
        assert!(frozen_ticks < 450, "{context}: frozen for {frozen_ticks} ticks");
        assert_idle(&cluster);
    }
}

#[test]
fn a_frozen_source_does_not_wait_for_an_unreachable_replica() {
    for (silent_ms, store_reports, has_entry, rolls_back) in [
        (900, false, false, false),
        (1_000, false, false, true),
        (2_400, true, false, false),
        (2_500, true, false, true),
        (2_500, false, true, false),
    ] {
        let mut cluster = Cluster::new(3, 3);
        cluster.stores.get_mut(&3).unwrap().dead = true;
        merge(&mut cluster);
        cluster.run_until("r101 freezes for r100");
        cluster.run_seconds(2);
        if store_reports {
            cluster.report_led(3, false);
        }
        let mut report = cluster.make_report(2, &[SECOND], false, Vec::new());
        let source = &mut report.regions[0];
        let peer = source.region.peer_on(StoreId(3)).unwrap().id;
        let progress = source.progress.iter_mut().find(|it| it.peer == peer).unwrap();
        progress.silent_for = Duration::from_millis(silent_ms);
        if !has_entry {
            progress.matched = LogIndex(1);
        }
        cluster.deliver_report(report);
        cluster.tick();
        let reason = &cluster.leader.operators().of(SECOND).unwrap().reason;
        let is_aborted = reason.ends_with("its replica on s3 is unreachable");
        assert_eq!(is_aborted, rolls_back, "silent for {silent_ms} ms: {reason}");
        cluster.run_until("r101 resumes");
    }
}

#[test]
fn the_source_resumes_if_the_targets_leader_has_never_reached_a_replica() {
    for was_reached in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        let leader = cluster.stores.get_mut(&1).unwrap();
        (leader.delays_all_orders, leader.held_merge_orders) = (true, Some(Vec::new()));
        merge(&mut cluster);
        cluster.run_until("r101 freezes for r100");
        cluster.run_seconds(2);
        let mut report = cluster.make_report(1, &[FIRST], false, Vec::new());
        let target = &mut report.regions[0];
        let peer = target.region.peer_on(StoreId(3)).unwrap().id;
        let progress = target.progress.iter_mut().find(|it| it.peer == peer).unwrap();
        progress.silent_for = Duration::from_secs(3);
        if !was_reached {
            progress.matched = LogIndex(0);
        }
        cluster.deliver_report(report);
        cluster.tick();
        let reason = &cluster.leader.operators().of(SECOND).unwrap().reason;
        let is_aborted = reason.ends_with("the replica of r100 on s3 is unreachable");
        assert_eq!(is_aborted, !was_reached, "{reason}");
    }
}

#[test]
fn the_source_resumes_if_the_target_changes() {
    let mut cluster = Cluster::new(3, 3);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    // Placement has not noticed that the store is dead, so the merge can start.
    cluster.regions.get_mut(&SECOND).unwrap().merging = None;
    let id = merge(&mut cluster);
    cluster.run_until("r101 freezes for r100");
    // The target splits into several parts.
    cluster.regions.get_mut(&FIRST).unwrap().region.epoch.version += 7;
    cluster.stores.get_mut(&3).unwrap().dead = false;
    cluster.run_seconds(10);
    assert_eq!(cluster.executed, ["r101 freezes for r100", "r101 resumes"]);
    let (operator, end) = ended(&cluster, id).unwrap();
    assert!(matches!(operator.goal, OperatorGoal::RollBackMerge { target: FIRST, .. }));
    assert_eq!(operator.reason, "on request; given up: r100 changed during the merge");
    assert_eq!(end, OperatorOutcome::Done);
    assert_idle(&cluster);
}

#[test]
fn no_region_stays_frozen_after_a_cancellation() {
    for at in 0..20 {
        for failover in [false, true] {
            let mut cluster = Cluster::new(3, 3);
            let id = merge(&mut cluster);
            for _ in 0..at {
                cluster.tick();
            }
            let cancel_failed = cluster.leader.cancel(id, cluster.now).is_err();
            if failover {
                cluster.replicate();
                cluster.failover();
            }
            cluster.run_seconds(15);
            let context = format!("cancelled at tick {at}: {:?}", cluster.executed);
            let is_merged = !cluster.regions.contains_key(&SECOND);
            // Cancelling may fail only if the merge completes. The converse does not hold: a
            // `CommitMerge` that was already sent may apply despite the cancellation.
            assert!(is_merged || !cancel_failed, "{context}");
            assert_idle(&cluster);
        }
    }
}

#[test]
fn a_late_prepare_merge_has_no_effect() {
    let mut cluster = Cluster::new(3, 3);
    cluster.stores.get_mut(&2).unwrap().held_merge_orders = Some(Vec::new());
    let id = merge(&mut cluster);
    cluster.run_seconds(3);
    let busy = request_merge(&mut cluster, FIRST, Some(SECOND)).unwrap_err();
    assert!(busy.starts_with(&format!("r100 is busy with operator {id}")), "{busy}");
    cluster.leader.cancel(id, cluster.now).unwrap();
    // The target takes part in no other merge until the rollback ends.
    let busy = request_merge(&mut cluster, FIRST, Some(SECOND)).unwrap_err();
    assert!(busy.contains("is busy with operator"), "{busy}");
    cluster.run_seconds(5);
    assert_eq!(cluster.executed, ["r101 refuses"]);
    for order in cluster.stores.get_mut(&2).unwrap().held_merge_orders.take().unwrap() {
        cluster.deliver(StoreId(2), order);
    }
    cluster.run_seconds(5);
    assert_eq!(cluster.executed, ["r101 refuses"]);
    assert_idle(&cluster);
}

#[test]
fn a_frozen_region_without_an_operator_resumes() {
    let mut cluster = Cluster::new(3, 3);
    cluster.replicates = false;
    merge(&mut cluster);
    cluster.run_seconds(1);
    let target_epoch = cluster.regions[&FIRST].region.epoch;
    cluster.freeze(SECOND, FIRST, target_epoch);
    cluster.replicates = true;
    cluster.failover();
    cluster.run_seconds(10);
    assert_eq!(cluster.executed, ["r100 refuses", "r101 resumes"]);
    assert!(cluster.events().contains(&"r101 resumed: r100 did not merge it".to_owned()));
    assert_idle(&cluster);
}

#[test]
fn a_stale_target_epoch_does_not_allow_a_rollback() {
    let mut cluster = Cluster::new(3, 3);
    let mut target_epoch = cluster.regions[&FIRST].region.epoch;
    // Placement has a stale report of the target.
    target_epoch.version += 1;
    cluster.freeze(SECOND, FIRST, target_epoch);
    cluster.run_seconds(30);
    assert!(cluster.executed.is_empty());
    let operator = cluster.leader.operators().running().next().unwrap();
    assert_eq!(operator.waits_for, "the newest epoch of r100, which is not reported yet");
    cluster.regions.get_mut(&FIRST).unwrap().region.epoch = target_epoch;
    cluster.run_seconds(5);
    assert_eq!(cluster.executed, ["r100 refuses", "r101 resumes"]);
    assert_idle(&cluster);
}

#[test]
fn store_refusal_ends_the_merge_and_names_the_rule() {
    let mut cluster = Cluster::new(3, 3);
    let refusal = "its replica on s3 is behind";
    cluster.stores.get_mut(&2).unwrap().refusal_reason = Some(refusal.to_owned());
    let id = merge(&mut cluster);
    cluster.run_seconds(5);
    // `PrepareMerge` may be in the log despite the refusal, so `RefuseMerge` invalidates it.
    assert_eq!(cluster.executed, ["r101 refuses"]);
    let (operator, _) = ended(&cluster, id).unwrap();
    assert_eq!(operator.reason, format!("on request; refused: {refusal}"));
    let why = cluster.decisions(SECOND);
    assert!(why.iter().any(|why| why.contains(refusal)), "{why:?}");
    assert_idle(&cluster);
}

#[test]
fn invalid_merges_are_refused_with_the_violated_rule() {
    let mut cluster = Cluster::settled(4, 4);
    let sentinel = RegionId(104);
    let elsewhere = cluster.regions.get_mut(&RegionId(103)).unwrap();
    elsewhere.region.peers[0].store = StoreId(4);
    elsewhere.leader = StoreId(2);
    elsewhere.region.epoch.conf_ver += 1;
    cluster.run_seconds(1);
    for (source, into, message) in [
        (RegionId(7), None, "r7 is not known"),
        (FIRST, Some(FIRST), "r100 cannot be merged into itself"),
        (FIRST, Some(THIRD), "r100 and r102 are not neighbours"),
        (sentinel, None, "r104 is the cluster's last region"),
        (RegionId(103), Some(sentinel), "r104 is the cluster's last region"),
        (THIRD, Some(RegionId(103)), "r102 is on s1+s2+s3, r103 is on s2+s3+s4"),
    ] {
        let refused = request_merge(&mut cluster, source, into).unwrap_err();
        assert!(refused.starts_with(message), "{refused}");
    }
    cluster.set("placement.rules", "5 voters from \"k000001\" to \"k000002\"");
    let refused = request_merge(&mut cluster, FIRST, Some(SECOND)).unwrap_err();
    assert!(refused.contains("would cross a placement rule boundary at k000001"), "{refused}");
    cluster.set("placement.rules", "");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(2);
    let refused = request_merge(&mut cluster, FIRST, Some(SECOND)).unwrap_err();
    assert!(refused.contains("is unhealthy: its replica on s3 is silent"), "{refused}");
    let why = cluster.decisions(FIRST);
    assert!(why.last().unwrap().starts_with("request: merge: on request; refused:"), "{why:?}");
    assert_idle(&cluster);
}
