//! A learner stays for as long as its purpose lasts, through splits, merges and failovers.

use quorate_placement::core::changes::lifecycle::{
    KeySpan, LearnerPurpose, MemberChange, MemberRecord, ReplicaRole,
};
use quorate_placement::core::leader::MemberAction;
use quorate_placement::core::leader::lifecycle_records::Lifecycles;
use quorate_placement::core::replicated::command::{Command, Plan, StoreJoinRequest};
use quorate_proto::{KeyRange, NodeId, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::moves::{move_replica, request};
use super::{Cluster, FIRST, ModelRegion};
use crate::support::{adds, store_join_request};

const SECOND: RegionId = RegionId(101);
const COLD_RULE: &str = "1 learner where tier=cold; 3 voters where tier!=cold";

/// Creates five stores, of which `cold` have the label that [`COLD_RULE`] asks for.
fn cluster(regions: u64, cold: &[u64]) -> Cluster {
    let mut cluster = Cluster::settled(5, regions);
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region,merge-checker");
    for store in cold {
        let labels = [("tier".to_owned(), "cold".to_owned())].into();
        let request = StoreJoinRequest { labels, ..store_join_request(*store) };
        cluster.machine.apply(Command::JoinStore(request));
    }
    cluster
}

fn add_learner(cluster: &mut Cluster, store: u64) {
    let role = ReplicaRole::PermanentLearner;
    request(cluster, MemberChange::Add { to: NodeId(store), role }).unwrap();
    cluster.run_seconds(10);
}

/// Starts a move whose learner makes no progress.
fn stalled_move(cluster: &mut Cluster, from: u64, to: u64) -> u64 {
    set_stuck(cluster, to, true);
    let operator = move_replica(cluster, from, to);
    cluster.run_seconds(3);
    operator
}

fn set_stuck(cluster: &mut Cluster, store: u64, is_stuck: bool) {
    cluster.stores.get_mut(&store).unwrap().stuck = is_stuck;
}

/// Splits three regions off the first one. They do not report until they are passed to [`reveal`].
fn split(cluster: &mut Cluster) -> Vec<ModelRegion> {
    let parent = cluster.regions.get_mut(&FIRST).unwrap();
    let children = ["b", "d", "f"].into_iter().zip(500..).map(|(key, id)| {
        let mut child = parent.split_off(key, 0);
        child.region.id = RegionId(id);
        child
    });
    children.collect()
}

/// Lets the regions report, and returns their ids.
fn reveal(cluster: &mut Cluster, children: Vec<ModelRegion>) -> Vec<RegionId> {
    let ids = children.iter().map(|child| child.region.id).collect();
    cluster.regions.extend(children.into_iter().map(|child| (child.region.id, child)));
    cluster.run_seconds(2);
    ids
}

#[track_caller]
fn assert_replicas(cluster: &Cluster, regions: &[RegionId], voters: &[u64], learners: &[u64]) {
    for region in regions {
        let found = (cluster.voters(*region), cluster.learners(*region));
        let decisions = cluster.decisions(*region);
        assert_eq!(found, (voters.to_vec(), learners.to_vec()), "{region}: {decisions:?}");
    }
}

fn unexplained(cluster: &Cluster) -> Vec<(RegionId, StoreId)> {
    cluster.leader.unexplained_learners(&cluster.machine.state, None)
}

#[test]
fn every_part_of_a_split_completes_the_move_under_the_next_leader() {
    let mut cluster = cluster(1, &[]);
    stalled_move(&mut cluster, 2, 4);
    let children = split(&mut cluster);
    cluster.run_seconds(2);
    cluster.machine.apply(Command::SaveRegions(cluster.leader.to_save(100)));
    cluster.failover();
    let children = reveal(&mut cluster, children);
    assert_eq!(cluster.leader.operators().iter().count(), 4);
    set_stuck(&mut cluster, 4, false);
    cluster.run_seconds(20);
    assert_replicas(&cluster, &children, &[1, 3, 4], &[]);
}

#[test]
fn every_part_of_a_split_keeps_a_hold_until_it_is_released() {
    let act = |cluster: &mut Cluster, region, action| {
        let (state, now) = (&cluster.machine.state, cluster.now);
        cluster.leader.change_member(state, region, StoreId(4), action, false, now).unwrap();
    };
    let mut cluster = cluster(1, &[]);
    stalled_move(&mut cluster, 2, 4);
    act(&mut cluster, FIRST, MemberAction::Hold);
    let children = split(&mut cluster);
    let children = reveal(&mut cluster, children);
    set_stuck(&mut cluster, 4, false);
    act(&mut cluster, children[0], MemberAction::Release);
    cluster.run_seconds(20);
    assert_replicas(&cluster, &children[..1], &[1, 3, 4], &[]);
    assert_replicas(&cluster, &children[1..], &[1, 2, 3], &[4]);
}

#[test]
fn parts_that_report_after_the_move_has_ended_keep_only_the_requested_learner() {
    for is_cancelled in [false, true] {
        let mut cluster = cluster(1, &[]);
        add_learner(&mut cluster, 5);
        let operator = stalled_move(&mut cluster, 2, 4);
        let children = split(&mut cluster);
        if is_cancelled {
            cluster.leader.cancel(operator, cluster.now).unwrap();
        }
        set_stuck(&mut cluster, 4, false);
        cluster.run_with_failover(300, 200);
        let children = reveal(&mut cluster, children);
        cluster.run_seconds(400);
        assert_replicas(&cluster, &children, &[1, 2, 3], &[5]);
        assert_eq!(unexplained(&cluster), []);
    }
}

#[test]
fn a_learner_that_an_older_copy_of_placement_has_never_seen_stays() {
    let mut cluster = cluster(1, &[]);
    add_learner(&mut cluster, 5);
    let mut children = split(&mut cluster);
    let mut region = children[0].region.clone();
    region.peers.push(Peer { id: PeerId(9_000), store: StoreId(4), role: Role::Learner });
    children[0] = ModelRegion::new(region, children[0].leader);
    let children = reveal(&mut cluster, children);
    cluster.run_seconds(400);
    assert_eq!(cluster.learners(children[0]).len(), 2);
    assert_eq!(unexplained(&cluster), [(children[0], StoreId(4))]);
}

#[test]
fn an_inherited_move_that_stalls_is_rolled_back() {
    // Moves a voter, then the learner.
    for from in [2, 5] {
        let mut cluster = cluster(1, &[]);
        add_learner(&mut cluster, 5);
        stalled_move(&mut cluster, from, 4);
        let children = split(&mut cluster);
        let children = reveal(&mut cluster, children);
        cluster.run_seconds(400);
        assert_replicas(&cluster, &children, &[1, 2, 3], &[5]);
    }
}

#[test]
fn a_learner_without_a_partner_stays_until_its_voters_are_enough_and_healthy() {
    let mut cluster = Cluster::settled(4, 1);
    cluster.set("replicas", "5");
    cluster.run_seconds(700);
    assert_eq!(cluster.executed, ["r100 add s4", "r101 add s4"]);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(2);
    cluster.set("replicas", "3");
    cluster.run_with_failover(600, 100);
    assert_replicas(&cluster, &[FIRST], &[1, 2, 3], &[4]);
    cluster.stores.get_mut(&3).unwrap().dead = false;
    cluster.report_all(true);
    cluster.run_seconds(10);
    assert_replicas(&cluster, &[FIRST], &[1, 2, 3], &[]);
}

#[test]
fn a_learner_outlasts_its_rule_only_for_a_while_and_a_requested_one_stays() {
    let mut cluster = cluster(1, &[4, 5]);
    cluster.set("placement.rules", COLD_RULE);
    cluster.run_seconds(10);
    add_learner(&mut cluster, 5);
    let steps = cluster.executed.clone();
    cluster.set("placement.rules", "");
    cluster.run_seconds(200);
    cluster.set("placement.rules", COLD_RULE);
    cluster.run_seconds(400);
    assert_eq!(cluster.executed, steps, "a rule that is restored in time costs no copy");
    cluster.set("placement.rules", "1 learner where tier=missing");
    cluster.run_with_failover(3_200, 100);
    assert_replicas(&cluster, &[FIRST], &[1, 2, 3], &[5]);
}

#[test]
fn a_rule_that_returns_while_voters_are_missing_lets_the_cluster_settle() {
    let mut cluster = cluster(1, &[4, 5]);
    for rules in [COLD_RULE, "", "1 learner where tier=cold; 5 voters where tier!=cold"] {
        cluster.set("placement.rules", rules);
        cluster.run_seconds(10);
    }
    cluster.run_seconds(400);
    assert_replicas(&cluster, &[FIRST], &[1, 2, 3], &[4]);
    assert_eq!(cluster.leader.settling(cluster.now).reasons, [""; 0]);
}

#[test]
fn a_parent_is_found_exactly_if_its_span_overlaps() {
    let mut cluster = cluster(1, &[]);
    add_learner(&mut cluster, 4);
    let mut lifecycles = Lifecycles::new(&cluster.machine.state, 0);
    let record = lifecycles.of(FIRST)[0].clone();
    let mut child = Region { id: RegionId(500), ..cluster.regions[&FIRST].region.clone() };
    child.epoch.version = 2;
    let keys = ["", "a", "aa", "aaa", "aab", "ab", "aba", "b", "ba", "bb"];
    let all = keys.into_iter().flat_map(|start| keys.map(|end| KeyRange::new(start, end)));
    let ranges: Vec<KeyRange> = all.filter(|range| range.contains(&range.start)).collect();
    for parent in &ranges {
        let span = Some(KeySpan { range: parent.clone(), version: 1 });
        lifecycles.put(FIRST, vec![MemberRecord { span, ..record.clone() }]);
        for range in &ranges {
            child.range = range.clone();
            let is_found = !lifecycles.of_parent(&child).is_empty();
            assert_eq!(is_found, parent.overlaps(range), "{parent:?} and {range:?}");
        }
    }
}

#[test]
fn a_rule_that_asks_for_fewer_learners_loses_the_surplus() {
    let mut cluster = cluster(1, &[4, 5]);
    for count in [2, 1] {
        cluster.set("placement.rules", &format!("{count} learners where tier=cold"));
        cluster.run_seconds(320);
        assert_eq!(cluster.learners(FIRST).len(), count);
    }
}

#[test]
fn a_voter_makes_room_for_a_learner() {
    let mut cluster = cluster(1, &[3]);
    cluster.set("placement.rules", "1 learner where tier=cold");
    cluster.run_seconds(30);
    assert_replicas(&cluster, &[FIRST], &[1, 2, 4], &[3]);
}

#[test]
fn a_requested_learner_survives_a_merge_in_either_direction() {
    for (source, target) in [(FIRST, SECOND), (SECOND, FIRST)] {
        let mut cluster = cluster(2, &[4]);
        add_learner(&mut cluster, 4);
        cluster.set("placement.rules", COLD_RULE);
        cluster.run_seconds(10);
        cluster.leader.merge(&cluster.machine.state, source, Some(target), cluster.now).unwrap();
        cluster.run_until(&format!("{target} absorbs {source}"));
        cluster.failover();
        cluster.set("placement.rules", "");
        cluster.run_seconds(320);
        assert_replicas(&cluster, &[target], &[1, 2, 3], &[4]);
        assert!(!cluster.machine.state.lifecycles().contains_key(&source));
    }
}

#[test]
fn regions_merge_although_their_learners_are_on_different_stores() {
    let mut cluster = cluster(2, &[4, 5]);
    cluster.set("placement.rules", COLD_RULE);
    cluster.run_seconds(10);
    assert_ne!(cluster.learners(FIRST), cluster.learners(SECOND));
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region");
    cluster.set("merge.min_age_ms", "10000");
    cluster.run_until("r101 absorbs r100");
}

#[test]
fn learners_from_before_the_upgrade_stay_until_they_are_pruned() {
    let mut cluster = Cluster::new(5, 1);
    cluster.run_seconds(2);
    add_learner(&mut cluster, 4);
    request(&mut cluster, adds(5)).unwrap();
    cluster.run_with_failover(200, 100);
    // Records from before cluster version 17 have neither a purpose nor a span.
    let mut records = cluster.machine.state.lifecycles()[&FIRST].clone();
    assert_eq!(records.len(), 2);
    for record in &mut records {
        record.purpose = LearnerPurpose::Unknown;
        record.span = None;
    }
    let lifecycles = vec![(FIRST, records)];
    cluster.machine.apply(Command::SavePlan(Plan { lifecycles, ..Plan::default() }));
    cluster.failover();
    cluster.run_seconds(400);
    assert_eq!(unexplained(&cluster), [(FIRST, StoreId(4)), (FIRST, StoreId(5))]);

    let (state, now) = (&cluster.machine.state, cluster.now);
    cluster.leader.change_member(state, FIRST, StoreId(4), MemberAction::Hold, false, now).unwrap();
    let children = split(&mut cluster);
    let children = reveal(&mut cluster, children);
    assert_eq!(unexplained(&cluster).len(), 4);
    cluster.leader.prune_learners(&cluster.machine.state, None, cluster.now);
    assert!(!cluster.leader.is_pruning_replicated(&cluster.machine.state));
    cluster.replicate();
    assert!(cluster.leader.is_pruning_replicated(&cluster.machine.state));
    cluster.run_with_failover(100, 0);
    assert_replicas(&cluster, &[&children[..], &[FIRST]].concat(), &[1, 2, 3], &[4]);
}
