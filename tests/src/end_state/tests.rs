//! Tests that the oracle reports each defect, and accepts it if nothing better is possible.

use super::ViolationKind::*;
use super::*;

/// Returns four stores in the zones a, b, c and c, with twelve well-placed regions.
fn good() -> EndState {
    let store = |zone: &str| Store { zone: zone.into(), capacity_bytes: 1_000, ..Store::default() };
    let region = |id: u64| Region {
        id,
        bytes: 10,
        leader: Some(1 + id % 4),
        voters: [1, 2, 3 + id % 2].into(),
        rules: vec![Rule::voters(3, 1..=4)],
        ..Region::default()
    };
    EndState {
        stores: (1..).zip(["a", "b", "c", "c"].map(store)).collect(),
        regions: (0..12).map(region).collect(),
        ..EndState::default()
    }
}

fn store(state: &mut EndState, id: u64) -> &mut Store {
    state.stores.entry(id).or_default()
}

#[track_caller]
fn assert_finds(state: &EndState, expected: &[ViolationKind]) {
    let found = check(state);
    let kinds: BTreeSet<_> = found.iter().map(|violation| violation.kind).collect();
    assert_eq!(Vec::from_iter(kinds), expected, "{found:?}");
}

#[test]
fn a_learner_needs_a_rule_or_a_request() {
    let mut state = good();
    state.regions[0].learners.insert(4);
    assert_finds(&state, &[SurplusReplica]);
    let mut requested = state.clone();
    requested.regions[0].requested_learners.insert(4);
    state.regions[0].rules.push(Rule::learners(1, [4]));
    for mut state in [state, requested] {
        assert_finds(&state, &[]);
        state.regions[0].learners.clear();
        assert_finds(&state, &[MissingReplica]);
    }
}

#[test]
fn a_fourth_store_holds_a_standby_until_a_fifth_joins() {
    let mut state = good();
    state.regions[0].rules = vec![Rule::voters(5, 1..=5)];
    assert_finds(&state, &[MissingReplica]);
    state.regions[0].learners.insert(4);
    assert_finds(&state, &[]);
    store(&mut state, 5).zone = "a".into();
    assert_finds(&state, &[MissingReplica]);
}

#[test]
fn a_voter_counts_for_only_one_rule() {
    let mut state = good();
    state.regions[0].rules = vec![Rule::voters(2, [1, 2]), Rule::voters(1, [2, 4])];
    assert_finds(&state, &[MissingReplica]);
    state.regions[0].voters = [1, 2, 4].into();
    assert_finds(&state, &[]);
    state.regions[0].rules.remove(0);
    assert_finds(&state, &[SurplusReplica]);
}

#[test]
fn voters_share_a_zone_only_if_no_other_has_room() {
    let mut state = good();
    state.regions[0].voters = [1, 3, 4].into();
    assert_finds(&state, &[PoorSpread]);
    store(&mut state, 2).used_bytes = 800;
    assert_finds(&state, &[]);
}

#[test]
fn a_disk_may_be_full_only_if_its_zone_has_no_room() {
    let mut state = good();
    store(&mut state, 1).used_bytes = 950;
    assert_finds(&state, &[]);
    store(&mut state, 3).used_bytes = 950;
    assert_finds(&state, &[FullDisk]);
}

#[test]
fn learners_are_balanced_among_their_stores() {
    let mut state = good();
    state.stores.insert(5, Store::default());
    for region in &mut state.regions {
        region.rules.push(Rule::learners(1, [5, 6]));
        region.learners.insert(5);
    }
    assert_finds(&state, &[]);
    state.stores.insert(6, Store::default());
    assert_finds(&state, &[UnevenCounts]);
}

#[test]
fn a_failing_store_leads_nothing_and_is_blamed_until_it_recovers() {
    let mut state = good();
    state.verdict = Some(Verdict { is_healthy: true, ..Verdict::default() });
    assert_finds(&state, &[]);
    store(&mut state, 4).used_bytes = 60;
    store(&mut state, 4).condition = Condition::Failing;
    assert_finds(&state, &[BadLeader, WrongVerdict]);
    for (at, leader) in [(3, 1), (7, 2), (11, 1)] {
        state.regions[at].leader = Some(leader);
    }
    state.verdict = Some(Verdict { blamed_stores: [4].into(), ..Verdict::default() });
    assert_finds(&state, &[]);
    store(&mut state, 4).condition = Condition::Up;
    assert_finds(&state, &[UnevenCounts, WrongVerdict]);
}

#[test]
fn a_good_cluster_reports_no_problem() {
    for verdict in [
        Verdict::default(),
        Verdict { unhealthy_regions: [1].into(), ..Verdict::default() },
        Verdict { is_healthy: true, has_unsatisfiable_rule: true, ..Verdict::default() },
        Verdict { is_healthy: true, unsettled: vec!["a move".into()], ..Verdict::default() },
    ] {
        assert_finds(&EndState { verdict: Some(verdict), ..good() }, &[WrongVerdict]);
    }
}

#[test]
fn load_is_shared_unless_one_region_has_all_of_it() {
    let mut state = good();
    state.regions[0].load_percent = 40;
    assert_finds(&state, &[]);
    state.regions[4].load_percent = 20;
    assert_finds(&state, &[UnevenLoad]);
}

#[test]
fn operators_and_copies_are_bounded() {
    assert_finds(&EndState { necessary_bytes: 50, copied_bytes: 120, ..good() }, &[]);
    assert_finds(&EndState { necessary_bytes: 50, copied_bytes: 121, ..good() }, &[ExcessCopies]);
    assert_finds(&EndState { late_operators: vec!["a move".into()], ..good() }, &[LateOperator]);
}

#[test]
fn a_step_must_be_safe_for_the_keys_of_every_rule() {
    let replicas = |voters: &[u64], learners: &[u64]| Replicas {
        voters: voters.iter().copied().collect(),
        learners: learners.iter().copied().collect(),
    };
    let check = |before: Replicas, after: Replicas, is_emergency: bool| {
        let rules = vec![
            vec![Rule::voters(1, 1..=5)],
            vec![Rule::voters(3, 1..=4), Rule::learners(1, [5])],
            vec![Rule::voters(3, [1, 2, 3, 4, 5, 7])],
        ];
        let step = Step { before, after, rules, is_emergency, ..Step::default() };
        Vec::from_iter(check_step(&step).into_iter().map(|violation| violation.kind))
    };
    let three = |learners: &[u64]| replicas(&[1, 2, 3], learners);
    assert_eq!(check(three(&[]), replicas(&[1], &[2, 3]), false), [TooFewVoters]);
    assert_eq!(check(three(&[]), three(&[5]), false), []);
    assert_eq!(check(three(&[5]), replicas(&[1, 2, 5], &[3]), false), [ForbiddenStore]);
    assert_eq!(check(three(&[]), three(&[7]), false), [ForbiddenStore]);
    assert_eq!(check(three(&[]), three(&[7]), true), []);
    assert_eq!(check(three(&[]), three(&[6]), true), [ForbiddenStore]);
    assert_eq!(check(replicas(&[1], &[2]), replicas(&[2], &[1]), false), []);
}
