//! Scheduler tests: pausing, operator limits, reported reasons, leader eviction and store filters.

use std::collections::BTreeSet;

use quorate_placement::core::changes::operators::OperatorGoal;
use quorate_placement::core::cluster::policy::Policy;
use quorate_placement::core::cluster::rule::RuleSet;
use quorate_placement::core::cluster::stores::StoreState;
use quorate_placement::core::scheduling::checker::replica::ReplicaContext;
use quorate_placement::core::scheduling::checker::{CheckResult, Checker, Checkers, boundary};
use quorate_placement::core::scheduling::filter::{
    FilterReason, better_isolated, describe_filtered, select_surplus, select_target,
};
use quorate_proto::{Peer, PeerId, RegionId, Role, StoreId};

use super::model::{MIB, Model};
use super::{STEP, even};

#[test]
fn a_paused_scheduler_reports_it_and_proposes_nothing() {
    let mut model = Model::without_labels(4);
    model.fill(&even(40, MIB));
    for name in ["balance-region", "balance-leader"] {
        model.schedulers.set_paused(name, true).unwrap();
    }
    model.run(1, STEP);
    assert_eq!(model.started.len(), 0);
    let last: Vec<_> =
        model.schedulers.list().iter().map(|s| (s.name, s.last_summary.as_str())).collect();
    assert_eq!(
        last,
        [
            ("evict-leader", "every store may lead"),
            ("hot-region", "no store is overloaded"),
            ("balance-region", "is paused"),
            ("balance-leader", "is paused"),
            ("load-split", "is off: hot.split_load is 0"),
        ]
    );
    let unknown = model.schedulers.set_paused("balance", true).unwrap_err();
    assert!(unknown.to_string().starts_with("there is no scheduler \"balance\"; there are evict-"));
    model.schedulers.set_paused("balance-region", false).unwrap();
    model.run(5, STEP);
    let started_count = model.started.len();
    assert_eq!(model.schedulers.list()[2].operators_started, started_count as u64);
    assert!(
        started_count > 20
            && model.started.iter().all(|b| b.candidate.proposer == "balance-region")
    );
    assert_eq!(
        model.schedulers.list()[2].last_summary,
        "stores have 30 to 30 replicas, tolerance 1"
    );
}

#[test]
fn a_round_respects_its_operator_limit() {
    let mut model = Model::without_labels(4);
    model.fill(&even(40, MIB));
    model.observe(STEP);
    let view = model.view();
    let planned = model.schedulers.plan(&view, 3, model.now);
    assert_eq!(planned.len(), 3);
    assert_eq!(model.schedulers.plan(&view, 0, model.now), []);
    let first = &planned[0];
    assert_eq!(first.proposer, "balance-region");
    assert!(first.reason.contains("replicas, s4 has"), "{}", first.reason);
}

#[test]
fn leaders_are_not_transferred_for_moves_that_cannot_start() {
    let mut model = Model::without_labels(4);
    // Leaders are balanced now, but would not be if replicas moved to the empty store.
    model.fill(&even(40, MIB));
    model.observe(STEP);
    let mut view = model.view();
    std::sync::Arc::make_mut(&mut view.policy).are_rules_lost = true;
    assert_eq!(model.schedulers.plan(&view, 100, model.now), []);
    let status = model.schedulers.list().iter().find(|status| status.name == "balance-region");
    let text = &status.unwrap().last_summary;
    assert!(text.contains("waiting until the lost placement rules are set again"), "{text}");
}

#[test]
fn leaders_are_evicted_from_a_stopping_store() {
    let mut model = Model::without_labels(3);
    model.fill(&even(30, MIB));
    model.observe(STEP);
    let mut view = model.view();
    view.stores.get_mut(&StoreId(1)).unwrap().stopping = true;
    let candidates = model.schedulers.plan(&view, 100, model.now);
    assert_eq!(candidates.len(), 10, "all leaders move at once, because shutdown waits for them");
    for candidate in &candidates {
        assert!(matches!(candidate.goal, OperatorGoal::TransferLeader { from: StoreId(1), .. }));
        assert_eq!(
            (candidate.proposer, candidate.reason.as_str()),
            ("evict-leader", "s1 is stopping")
        );
    }
}

#[test]
fn every_ineligible_store_has_a_reason() {
    let mut model = Model::without_labels(8);
    model.fill(&even(12, 50 * MIB));
    model.observe(STEP);
    let mut view = model.view();
    let mut store = |id: u64| view.stores.get_mut(&StoreId(id)).unwrap().clone();
    let (mut suspect, mut stopping, mut full, mut busy) = (store(4), store(5), store(6), store(7));
    suspect.state = StoreState::Suspect;
    stopping.stopping = true;
    full.stats.capacity_bytes = 1_000 * MIB;
    full.stats.available_bytes = 80 * MIB;
    busy.stats.snapshots_receiving = 9;
    for changed in [suspect, stopping, full, busy] {
        view.stores.insert(changed.store.id, changed);
    }
    let mut unreported = view.stores[&StoreId(8)].clone();
    unreported.fully_reported = false;
    view.stores.insert(StoreId(8), unreported);
    let info = view.region(RegionId(100)).unwrap().info.clone();
    let filtered = select_target(&view, &info, Some(StoreId(1))).unwrap_err();
    assert_eq!(
        describe_filtered(&filtered),
        "s1 has a replica already, s2 has a replica already, s3 has a replica already, \
         s4 is Suspect, s5 is stopping, s6 has 80 of 1000 MiB free, s7 is busy with 9 snapshots, \
         s8 has not yet reported the regions it leads"
    );
    assert!(filtered.contains(&(StoreId(4), FilterReason::State(StoreState::Suspect))));
    // The rules require only three voters.
    let more = select_target(&view, &info, None).unwrap_err();
    assert!(more.contains(&(StoreId(8), FilterReason::RuleMismatch)));
    view.stores.get_mut(&StoreId(8)).unwrap().fully_reported = true;
    assert_eq!(select_target(&view, &info, Some(StoreId(1))), Ok(StoreId(8)));
}

#[test]
fn a_started_operator_changes_the_expected_store_counts_at_once() {
    let mut model = Model::without_labels(5);
    model.fill(&even(12, 50 * MIB));
    model.observe(STEP);
    let mut view = model.view();
    let info = view.region(RegionId(100)).unwrap().info.clone();
    let Ok(first) = select_target(&view, &info, Some(StoreId(1))) else { panic!() };
    let goal = OperatorGoal::move_replica(StoreId(1), first);
    let candidate = quorate_placement::core::changes::operators::OperatorCandidate {
        region: info.region.id,
        epoch: info.region.epoch,
        goal,
        proposer: "replica-checker",
        reason: "test".to_owned(),
    };
    let before = view.expected_counts.of(first);
    view.begin(&candidate);
    let after = view.expected_counts.of(first);
    assert_eq!((after.replicas, after.incoming), (before.replicas + 1, before.incoming + 1));
    assert!(after.addition_tokens < before.addition_tokens);
    assert!(view.busy.contains(&info.region.id));
}

#[test]
fn rules_determine_replica_placement() {
    let disks: [&[(&str, &str)]; 6] = [
        &[("disk", "ssd")],
        &[("disk", "ssd")],
        &[("disk", "ssd")],
        &[("disk", "hdd")],
        &[("disk", "ssd")],
        &[("disk", "hdd")],
    ];
    let mut model = Model::new(&disks);
    let rules = RuleSet::parse("3 voters where disk=ssd; 1 learner where disk=hdd", 3).unwrap();
    model.policy = Policy { rules, ..(*model.policy).clone() }.into();
    model.fill(&even(40, 24 * MIB));
    model.run(10, STEP);
    let counts = model.counts();
    let replicas: Vec<usize> = counts.values().map(|count| count.0).collect();
    assert_eq!(replicas, [30, 30, 30, 0, 30, 0], "only stores with SSDs");
    let view = model.view();
    let info = view.region(RegionId(100)).unwrap().info.clone();
    let learner = quorate_placement::core::scheduling::filter::select_target_for(
        &view,
        &info,
        quorate_placement::core::cluster::rule::RuleRole::Learners,
        None,
    );
    assert_eq!(learner, Ok(StoreId(4)));
}

#[test]
fn a_voter_that_could_be_better_isolated_is_found() {
    let zones: [&[(&str, &str)]; 5] =
        [&[("zone", "a")], &[("zone", "a")], &[("zone", "b")], &[("zone", "c")], &[("zone", "c")]];
    let mut model = Model::new(&zones);
    model.fill(&[(vec![1, 2, 3], MIB), (vec![1, 3, 4], MIB)]);
    model.observe(STEP);
    let mut view = model.view();
    let infos: Vec<_> = view.regions().map(|region| region.info.clone()).collect();
    // The fifth store has no replicas yet.
    assert_eq!(better_isolated(&view, &infos[0]), Some((StoreId(1), StoreId(5))));
    assert_eq!(better_isolated(&view, &infos[1]), None);
    // If the best isolated target is busy, a move waits for it. If it is down, the move takes a
    // less isolated one.
    for id in [4, 5] {
        view.stores.get_mut(&StoreId(id)).unwrap().stats.snapshots_receiving = 9;
    }
    assert_eq!(better_isolated(&view, &infos[0]), None);
    let blockers = select_target(&view, &infos[1], Some(StoreId(4))).unwrap_err();
    assert!(blockers.contains(&(StoreId(5), FilterReason::Snapshots(9))), "{blockers:?}");
    view.stores.get_mut(&StoreId(5)).unwrap().state = StoreState::Down;
    assert_eq!(select_target(&view, &infos[1], Some(StoreId(4))), Ok(StoreId(2)));
}

#[test]
fn a_region_is_split_where_other_rules_begin() {
    let mut model = Model::without_labels(3);
    model.fill(&even(3, MIB));
    // The regions begin at the empty key, at k000001 and at k000002.
    let text =
        "1 voter from \"k000001a\" to \"k000002\"; 1 learner from \"k000001b\" to \"k000001c\"";
    let rules = RuleSet::parse(text, 3).unwrap();
    model.policy = Policy { rules, ..(*model.policy).clone() }.into();
    model.observe(STEP);
    let view = model.view();
    let verdicts: Vec<CheckResult> =
        view.regions().map(|region| boundary::check(&view, region.info, true)).collect();
    let CheckResult::Repair(split) = &verdicts[1] else { panic!("{verdicts:?}") };
    let keys = ["k000001a", "k000001b", "k000001c"].map(bytes::Bytes::from);
    assert_eq!(
        (split.proposer, &split.goal),
        ("split-checker", &OperatorGoal::Split { keys: keys.to_vec() })
    );
    assert_eq!((&verdicts[0], &verdicts[2]), (&CheckResult::Healthy, &CheckResult::Healthy));
}

#[test]
fn a_blocked_repair_does_not_prevent_the_split_at_a_rule_boundary() {
    let mut model = Model::without_labels(3);
    model.fill(&even(3, MIB));
    // Three stores cannot meet this rule, which ends inside the second region.
    let rules = RuleSet::parse("5 voters to \"k000001a\"", 3).unwrap();
    model.policy = Policy { rules, ..(*model.policy).clone() }.into();
    model.observe(STEP);
    let (view, none) = (model.view(), BTreeSet::new());
    let check = |at: usize, lost: &BTreeSet<StoreId>| {
        let ctx = ReplicaContext {
            view: &view,
            lost,
            silent: &none,
            leaving: &none,
            evicting: &none,
            shrink_roles: None,
            may_split: true,
            records: &[],
        };
        Checkers::default().check(ctx, None, view.regions().nth(at).unwrap().info).unwrap()
    };
    assert!(matches!(check(0, &none), (Checker::Replica, CheckResult::Blocked(_))));
    assert!(matches!(check(1, &none), (Checker::Boundary, CheckResult::Repair(_))));
    let majority = BTreeSet::from([StoreId(1), StoreId(2)]);
    assert!(matches!(check(1, &majority), (Checker::Replica, CheckResult::Blocked(_))));
}

#[test]
fn the_surplus_voter_is_a_dead_one_or_the_least_isolated() {
    let zones: [&[(&str, &str)]; 4] =
        [&[("zone", "a")], &[("zone", "b")], &[("zone", "c")], &[("zone", "c")]];
    let mut model = Model::new(&zones);
    model.fill(&even(4, MIB));
    model.observe(STEP);
    let view = model.view();
    let mut info = view.region(RegionId(100)).unwrap().info.as_ref().clone();
    assert_eq!(select_surplus(&view, &info), None);
    info.region.peers.push(Peer { id: PeerId(77), store: StoreId(4), role: Role::Voter });
    // The two voters in zone c are equally isolated, and s3 has more replicas.
    assert_eq!(select_surplus(&view, &info), Some(StoreId(3)));
    info.down = vec![info.region.peer_on(StoreId(1)).unwrap().id];
    assert_eq!(select_surplus(&view, &info), Some(StoreId(1)), "a dead voter is removed first");
}

#[test]
fn a_long_search_for_a_movable_replica_spans_several_rounds() {
    let zones: [&[(&str, &str)]; 4] =
        [&[("zone", "a")], &[("zone", "b")], &[("zone", "c")], &[("zone", "a")]];
    let mut model = Model::new(&zones);
    model.fill(&vec![(vec![1, 2, 3], MIB); 20_000]);
    model.schedulers.set_paused("balance-leader", true).unwrap();
    model.observe(STEP);
    let view = model.view();
    // The first two rounds find no movable replica on s3 and s2, because only s1 shares a zone with
    // the empty s4. Those failed searches must not be repeated, although the interval between
    // rounds exceeds their cache TTL.
    let mut round = |at: u32| model.schedulers.plan(&view, 1, model.now + STEP * 20 * at);
    assert_eq!(round(0), []);
    assert_eq!(round(1), []);
    assert_eq!(round(2)[0].goal, OperatorGoal::move_replica(StoreId(1), StoreId(4)));
}

#[test]
fn a_lagging_learner_does_not_keep_the_voters_in_place() {
    let mut model = Model::new(&[&[], &[], &[], &[], &[("tier", "cold")]]);
    let rules = RuleSet::parse("3 voters where tier!=cold; 1 learner where tier=cold", 3).unwrap();
    model.policy = Policy { rules, ..(*model.policy).clone() }.into();
    model.fill(&even(12, MIB));
    for truth in model.actual_regions.values_mut() {
        let id = PeerId(truth.region.id.0);
        truth.region.peers.push(Peer { id, store: StoreId(5), role: Role::Learner });
        truth.pending.push(id);
    }
    model.run(1, STEP);
    assert_eq!(model.counts()[&StoreId(4)].0, 9);
}

#[test]
fn balancing_moves_nothing_to_a_store_that_has_just_gone_silent() {
    let goals = goals_while_two_stores_are_silent(false);
    assert_eq!(goals, vec![OperatorGoal::TransferLeader { from: StoreId(1), to: StoreId(2) }; 6]);
}

#[test]
fn balancing_moves_no_leader_whose_election_needs_the_vote_of_a_saturated_store() {
    assert_eq!(goals_while_two_stores_are_silent(true), []);
}

/// Returns what balancing plans for regions on s1, s2 and s3, once s3 and s4 have gone silent.
fn goals_while_two_stores_are_silent(is_saturated: bool) -> Vec<OperatorGoal> {
    let mut model = Model::without_labels(4);
    model.is_saturated = is_saturated;
    model.fill(&vec![(vec![1, 2, 3], MIB); 12]);
    model.observe(STEP);
    // The regions' leaders have not noticed yet.
    model.dead.extend([StoreId(3), StoreId(4)]);
    (0..20).for_each(|_| model.observe(STEP));
    let planned = model.schedulers.plan(&model.view(), 100, model.now);
    planned.into_iter().map(|candidate| candidate.goal).collect()
}

#[test]
fn repairs_spare_a_store_that_is_drained_or_short_of_room() {
    let zones = ["a", "a", "b", "c", "c"].map(|zone| [("zone", zone)]);
    let mut model = Model::new(&zones.each_ref().map(|labels| &labels[..]));
    model.fill(&even(1, MIB));
    model.observe(STEP);
    let mut view = model.view();
    let (info, [s1, s4, s5]) =
        (view.region(RegionId(100)).unwrap().info.clone(), [1, 4, 5].map(StoreId));
    view.stores.get_mut(&s4).unwrap().drained = true;
    assert_eq!(select_target(&view, &info, Some(s1)), Ok(s5));

    let short = view.stores.get_mut(&s4).unwrap();
    (short.stats.available_bytes, short.disk.used_bytes) = (100_000 * MIB, 900_000 * MIB);
    view.stores.get_mut(&s5).unwrap().stats.snapshots_receiving = 9;
    assert!(select_target(&view, &info, Some(s1)).is_err(), "s5 is only busy");
    view.stores.get_mut(&s1).unwrap().state = StoreState::Down;
    assert_eq!(select_target(&view, &info, Some(s1)), Ok(s4));
    view.stores.get_mut(&s5).unwrap().state = StoreState::Down;
    assert_eq!(better_isolated(&view, &info), None);
}
