//! Tests of adding, moving and removing replicas, on request and by the checkers.

use quorate_placement::core::changes::lifecycle::{MemberChange, ReplicaRole};
use quorate_placement::core::changes::operators::OperatorOutcome;
use quorate_placement::core::scheduling::split;
use quorate_proto::{NodeId, StoreId};

use super::stores::label;
use super::{Cluster, FIRST};
use crate::support::{moves, removes};

pub fn move_replica(cluster: &mut Cluster, from: u64, to: u64) -> u64 {
    request(cluster, moves(from, to)).unwrap()
}

pub fn request(cluster: &mut Cluster, change: MemberChange) -> Result<u64, String> {
    let (state, now) = (&cluster.machine.state, cluster.now);
    let started = cluster.leader.change_replica(state, FIRST, change, false, now);
    started.map_err(|refused| refused.to_string())
}

#[test]
fn the_default_wait_before_a_promotion_grows_with_the_size_of_the_region() {
    for (mib, setting, expected_ms) in
        [(0, "2000", 200), (48, "2000", 1_000), (500, "2000", 2_000), (0, "3000", 3_000)]
    {
        let mut cluster = Cluster::new(4, 3);
        cluster.regions.get_mut(&FIRST).unwrap().bytes = mib << 20;
        cluster.set("lifecycle.stable_ms", setting);
        cluster.run_seconds(2);
        move_replica(&mut cluster, 2, 4);
        while cluster.regions[&FIRST].matched.values().filter(|index| **index > 0).count() < 4 {
            cluster.tick();
        }
        let caught_up = cluster.now;
        cluster.run_until("r100 enter +1 -1");
        // Placement notices the end of the wait with its next round, and then replicates the step.
        let waited_ms = cluster.now.since(caught_up).as_millis();
        assert!((expected_ms..=expected_ms + 400).contains(&waited_ms), "{mib} MiB: {waited_ms}");
    }
}

#[test]
fn a_replica_moves_on_request_step_by_step() {
    let mut cluster = Cluster::settled(4, 3);
    // Store 1 leads the region.
    let id = move_replica(&mut cluster, 1, 4);
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST), [2, 3, 4]);
    assert_eq!(cluster.learners(FIRST), [0; 0]);
    assert_eq!(
        cluster.executed,
        [
            "r100 add s4",
            "r100 leader s2",
            "r100 enter +1 -1",
            "r100 leave",
            "r100 remove",
            "r100 s1 destroys p1001",
        ]
    );
    let ended = cluster.leader.operators().ended().last().unwrap();
    assert_eq!((ended.operator.id, ended.outcome.clone()), (id, OperatorOutcome::Done));
    assert!(cluster.machine.state.operators().is_empty());
    let events = cluster.events();
    for text in [
        "r100 s4 joined as learner",
        "r100 s4 ready (voters 3, target 3)",
        "r100 s4 promoted in place of s1, voters 3",
        "r100 s1 demoted to learner",
        "r100 s1 removed",
    ] {
        assert!(events.iter().any(|event| event == text), "{text} is not among {events:?}");
    }
    // No further steps follow.
    cluster.run_seconds(300);
    assert_eq!(cluster.executed.len(), 6);
}

#[test]
fn duplicate_orders_are_idempotent() {
    let mut cluster = Cluster::new(4, 1);
    cluster.duplicates_orders = true;
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    let adds = cluster.executed.iter().filter(|step| step.contains("add")).count();
    assert_eq!(adds, 1);
}

#[test]
fn shrinking_to_three_voters_drops_those_on_full_or_drained_stores() {
    for is_full in [true, false] {
        let mut cluster = Cluster::new(5, 2);
        cluster.set("replicas", "5");
        cluster.run_seconds(40);
        cluster.set("schedule.paused", "balance-region,balance-leader");
        for store in [4, 5] {
            cluster.stores.get_mut(&store).unwrap().uses_reserve = is_full;
            cluster.drain(store, !is_full).unwrap();
        }
        cluster.run_seconds(3);
        let steps = cluster.executed.len();
        cluster.set("replicas", "3");
        cluster.run_seconds(40);
        cluster.assert_all_on([1, 2, 3]);
        let executed = &cluster.executed[steps..];
        assert!(!executed.iter().any(|step| step.contains("add")), "{executed:?}");
    }
}

#[test]
fn shrinking_to_a_rule_keeps_the_voters_that_it_allows() {
    for kept in [[1, 2, 3], [2, 3, 4]] {
        let mut cluster = Cluster::new(5, 2);
        for store in kept {
            label(&mut cluster, store, &[("disk", "ssd")]);
        }
        cluster.set("replicas", "5");
        cluster.run_seconds(40);
        let steps = cluster.executed.len();
        cluster.set("placement.rules", "3 voters where disk=ssd");
        cluster.run_seconds(40);
        cluster.assert_all_on(kept);
        let executed = &cluster.executed[steps..];
        assert!(!executed.iter().any(|step| step.contains("add")), "{executed:?}");
    }
}

#[test]
fn growing_to_five_voters_and_shrinking_to_three_take_one_joint_change_each() {
    let mut cluster = Cluster::new(5, 2);
    cluster.set("replicas", "5");
    cluster.run_seconds(40);
    cluster.assert_all_on([1, 2, 3, 4, 5]);
    let changes: Vec<&String> =
        cluster.executed.iter().filter(|step| step.starts_with("r100 enter")).collect();
    assert_eq!(changes, ["r100 enter +2 -0"]);
    assert!(cluster.events().iter().any(|event| event == "r100 s4+s5 promoted, voters 5"));
    cluster.set("replicas", "3");
    cluster.run_seconds(40);
    assert_eq!(cluster.voters(FIRST).len(), 3);
    assert_eq!(cluster.learners(FIRST), [0; 0]);
    assert!(cluster.executed.iter().any(|step| step == "r100 enter +0 -2"));
    let steps = cluster.executed.len();
    cluster.run_seconds(300);
    assert_eq!(cluster.executed.len(), steps, "no further steps follow");
}

#[test]
fn a_lone_learner_waits_and_is_never_removed() {
    let mut cluster = Cluster::new(4, 1);
    cluster.set("replicas", "5");
    cluster.run_seconds(20);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![4]));
    cluster.run_seconds(3_600);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![4]));
    let standby_event = "r100 s4 is now a standby learner: no second learner became ready in time";
    assert!(cluster.events().iter().any(|event| event == standby_event));
    let stuck = cluster.decisions(FIRST);
    assert!(
        stuck
            .iter()
            .any(|why| why.starts_with("replica-checker: 4 of 5 voters; no eligible store")),
        "{stuck:?}"
    );
    let fifth = cluster.join(5);
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3, 4, fifth]);
}

#[test]
fn an_analytics_replica_stays_a_learner_and_is_removed_on_request() {
    let mut cluster = Cluster::new(4, 1);
    let analytics = MemberChange::Add { to: NodeId(4), role: ReplicaRole::PermanentLearner };
    request(&mut cluster, analytics).unwrap();
    cluster.run_seconds(20);
    assert_eq!(cluster.learners(FIRST), [4]);
    cluster.run_seconds(600);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![4]));
    request(&mut cluster, removes(4)).unwrap();
    cluster.run_seconds(10);
    assert_eq!(cluster.learners(FIRST), [0; 0]);
    assert_eq!(cluster.stores[&4].destroyed.len(), 1);
}

#[test]
fn a_refused_move_is_rolled_back_with_the_stores_reason() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&1).unwrap().refusal_reason = Some("a change is pending".to_owned());
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(60);
    let ended = cluster.leader.operators().ended().last().unwrap();
    assert_eq!(ended.outcome, OperatorOutcome::Refused("a change is pending".to_owned()));
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    let text = cluster.decisions(FIRST);
    assert!(text.iter().any(|why| why.contains("did not carry out")), "{text:?}");
    cluster.stores.get_mut(&1).unwrap().refusal_reason = None;
    cluster.run_seconds(60);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
}

#[test]
fn a_stuck_learner_fails_its_move_and_is_removed() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(30);
    assert_eq!(cluster.learners(FIRST), [4]);
    cluster.run_seconds(90);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
    let ended = cluster
        .leader
        .operators()
        .ended()
        .find(|ended| ended.outcome != OperatorOutcome::Done)
        .unwrap();
    match &ended.outcome {
        OperatorOutcome::Failed(why) => assert!(why.starts_with("no progress for"), "{why}"),
        other => panic!("{other:?}"),
    }
    assert!(cluster.events().iter().any(|event| event.contains("s4 is stale, no progress")));
}

#[test]
fn no_step_is_sent_before_the_operator_is_replicated() {
    let mut cluster = Cluster::new(4, 1);
    cluster.replicates = false;
    move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(5);
    assert!(cluster.executed.is_empty(), "{:?}", cluster.executed);
    let wait_reason = cluster.leader.operators().running().next().unwrap().waits_for.clone();
    assert_eq!(wait_reason, "the change is being replicated");
    cluster.replicates = true;
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
}

#[test]
fn balancing_lets_a_series_of_requested_splits_go_first() {
    let mut cluster = Cluster::settled(9, 1);
    let split_at = |cluster: &mut Cluster, key: &'static str| {
        let mut planned = split::plan(cluster.leader.tree(), &[key.into()].into()).unwrap();
        cluster.leader.split(planned.remove(0), cluster.now)
    };
    split_at(&mut cluster, "f").unwrap();
    let left = cluster.regions.get_mut(&FIRST).unwrap().split_off("f", 1_000);
    cluster.regions.insert(left.region.id, left);
    cluster.set("schedule.paused", "");
    cluster.report_all(true);
    cluster.run_seconds(1);
    assert!(cluster.executed.iter().any(|it| it.starts_with("r500 add")), "{:?}", cluster.executed);
    split_at(&mut cluster, "g").unwrap();
}

#[test]
fn a_requested_split_cancels_a_balancing_move_but_not_a_requested_one() {
    for is_requested in [false, true] {
        let mut cluster = Cluster::settled(9, 8);
        if is_requested {
            move_replica(&mut cluster, 2, 4);
        } else {
            cluster.set("schedule.paused", "");
        }
        let moving = (0..100).find_map(|_| {
            cluster.tick();
            cluster.regions.keys().copied().find(|id| !cluster.learners(*id).is_empty())
        });
        let region = moving.unwrap();
        let voters = cluster.voters(region);
        let halve = |cluster: &Cluster| split::halve(cluster.leader.tree(), region).unwrap();
        assert_eq!(cluster.leader.check_request(&halve(&cluster)).is_err(), is_requested);
        let has_started = (0..200).any(|_| {
            let has_started = cluster.leader.split(halve(&cluster), cluster.now).is_ok();
            if !has_started {
                cluster.tick();
            }
            has_started
        });
        assert!(has_started && cluster.learners(region).is_empty(), "{:?}", cluster.executed);
        assert_eq!(cluster.voters(region) != voters, is_requested, "{:?}", cluster.executed);
    }
}

#[test]
fn a_split_that_a_membership_change_overtakes_ends_at_once() {
    let mut cluster = Cluster::settled(4, 3);
    let candidate = split::halve(cluster.leader.tree(), FIRST).unwrap();
    cluster.leader.split(candidate, cluster.now).unwrap();
    cluster.regions.get_mut(&FIRST).unwrap().region.epoch.conf_ver += 1;
    cluster.report_all(true);
    let ended = cluster.leader.operators().ended().next_back().unwrap();
    assert_eq!((ended.operator.region, &ended.outcome), (FIRST, &OperatorOutcome::Superseded));
}

#[test]
fn balancing_moves_no_replica_of_a_quiescent_region_while_a_voter_is_dead() {
    let mut cluster = Cluster::settled(4, 12);
    cluster.regions.values_mut().for_each(|region| region.is_quiescent = true);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(10);
    cluster.set("schedule.paused", "");
    let has_moved = |cluster: &Cluster| {
        cluster.regions.values().any(|it| it.region.peer_on(StoreId(4)).is_some())
    };
    cluster.run_seconds(60);
    assert!(!has_moved(&cluster), "{:?}", cluster.executed);
    cluster.stores.get_mut(&3).unwrap().dead = false;
    cluster.run_seconds(60);
    assert!(has_moved(&cluster));
}
