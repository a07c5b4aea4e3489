//! Tests of the operator controller and of the leader's request handling.

use std::time::Duration;

use quorate_placement::core::changes::operators::{
    FAILURE_BACKOFF, MAX_OPERATORS, OperatorCandidate, OperatorController, OperatorError,
    OperatorGoal, OperatorOutcome, RESEND_AFTER,
};
use quorate_placement::core::cluster::stores::{DOWN_AFTER, SUSPECT_AFTER, StoreState};
use quorate_placement::core::cluster::tree::RegionTree;
use quorate_placement::core::leader::{Leader, StatusCounts, TransferRefusal};
use quorate_placement::core::replicated::command::{Command, JoinRefusal, StoreJoinRequest};
use quorate_proto::{Epoch, RegionId, StoreId, Term};

use crate::support::{
    TestState, health, region, report, seconds, status_led_by, store_join_request,
};

fn transfer(id: u64, from: u64, to: u64) -> OperatorCandidate {
    OperatorCandidate {
        region: RegionId(id),
        epoch: Epoch { conf_ver: 1, version: 1 },
        goal: OperatorGoal::TransferLeader { from: StoreId(from), to: StoreId(to) },
        proposer: "test",
        reason: "a test".to_owned(),
    }
}

/// Returns placement's time in milliseconds, `seconds` after the start of a test.
fn ms(seconds: u64) -> u64 {
    1_000 + seconds * 1_000
}

fn one_region() -> (OperatorController, RegionTree) {
    let mut tree = RegionTree::default();
    tree.insert(status_led_by(&region(1, "", "", 1), 1, 6)).unwrap();
    (OperatorController::new(Term(3), [], [], ms(0)), tree)
}

#[test]
fn an_order_is_sent_resent_and_completed() {
    let (mut operators, mut tree) = one_region();
    let id = operators.start(transfer(1, 1, 2), ms(0)).unwrap();
    assert_eq!(id >> 32, 3, "an operator id starts with the leader's term");
    assert_eq!(
        operators.stores_with_due_orders(&tree, ms(0)).into_iter().collect::<Vec<_>>(),
        [StoreId(1)]
    );
    assert!(operators.take_due_orders(StoreId(2), &tree, 9, ms(0)).is_empty());
    assert_eq!(operators.take_due_orders(StoreId(1), &tree, 9, ms(0)).len(), 1);
    assert!(operators.take_due_orders(StoreId(1), &tree, 9, ms(0)).is_empty());
    // The store's heartbeat stream broke.
    operators.mark_for_resend(StoreId(1));
    assert_eq!(operators.take_due_orders(StoreId(1), &tree, 9, ms(0)).len(), 1);
    // The order (the operator's step, as sent to the store) had no effect, so it is resent.
    let later = ms(0) + RESEND_AFTER.as_millis() as u64;
    assert_eq!(operators.take_due_orders(StoreId(1), &tree, 9, later).len(), 1);
    let done = status_led_by(&region(1, "", "", 1), 2, 7);
    tree.insert(done.clone()).unwrap();
    operators.observe(&done, later);
    assert!(operators.of(RegionId(1)).is_none());
    assert_eq!(operators.ended().last().unwrap().outcome, OperatorOutcome::Done);
    assert!(operators.busy_regions(later).is_empty());
}

#[test]
fn an_operator_times_out_and_the_region_backs_off() {
    let (mut operators, _) = one_region();
    operators.start(transfer(1, 1, 2), ms(0)).unwrap();
    operators.expire(|_| false, ms(4));
    assert!(operators.of(RegionId(1)).is_some());
    operators.expire(|_| false, ms(5));
    assert_eq!(operators.ended().last().unwrap().outcome, OperatorOutcome::TimedOut);
    assert!(operators.busy_regions(ms(5)).contains(&RegionId(1)));
    let backoff_end = ms(5) + FAILURE_BACKOFF.as_millis() as u64;
    operators.expire(|_| false, backoff_end);
    assert!(operators.busy_regions(backoff_end).is_empty());
}

#[test]
fn another_change_supersedes_the_operator() {
    for event in
        [status_led_by(&region(1, "", "", 1), 3, 7), status_led_by(&region(1, "", "m", 2), 1, 6)]
    {
        let (mut operators, _) = one_region();
        operators.start(transfer(1, 1, 2), ms(0)).unwrap();
        operators.observe(&event, ms(1));
        assert_eq!(operators.ended().last().unwrap().outcome, OperatorOutcome::Superseded);
    }
    let (mut operators, _) = one_region();
    operators.start(transfer(1, 1, 2), ms(0)).unwrap();
    operators.expire(|_| true, ms(1));
    assert_eq!(operators.ended().last().unwrap().outcome, OperatorOutcome::Superseded);
}

#[test]
fn a_split_is_done_when_the_region_ends_at_a_requested_key() {
    let split = |keys: &[&'static str]| OperatorCandidate {
        goal: OperatorGoal::Split { keys: keys.iter().map(|key| (*key).into()).collect() },
        ..transfer(1, 1, 1)
    };
    for (keys, end) in [
        (&["f", "m"][..], OperatorOutcome::Done),
        (&["x"], OperatorOutcome::Superseded),
        (&[], OperatorOutcome::Done),
    ] {
        let (mut operators, _) = one_region();
        operators.start(split(keys), ms(0)).unwrap();
        operators.observe(&status_led_by(&region(1, "", "", 1), 3, 7), ms(1));
        assert!(operators.of(RegionId(1)).is_some(), "a leader change does not end the split");
        operators.observe(&status_led_by(&region(1, "", "f", 2), 1, 6), ms(1));
        assert_eq!(operators.ended().last().unwrap().outcome, end, "{keys:?}");
    }
}

#[test]
fn operators_are_limited_per_region_and_in_total() {
    let (mut operators, _) = one_region();
    let first = operators.start(transfer(1, 1, 2), ms(0)).unwrap();
    match operators.start(transfer(1, 1, 3), ms(0)) {
        Err(OperatorError::Busy { operator, .. }) => assert_eq!(operator, first),
        other => panic!("{other:?}"),
    }
    for id in 2..=MAX_OPERATORS as u64 {
        operators.start(transfer(id, 1, 2), ms(0)).unwrap();
    }
    assert_eq!(operators.start(transfer(9_999, 1, 2), ms(0)), Err(OperatorError::Full));
    assert_eq!(operators.free_slots(), 0);
}

#[test]
fn transfers_on_request_are_checked_first() {
    let machine = TestState::cluster(3, 3);
    let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
    let unknown = TransferRefusal::UnknownRegion(RegionId(8_888));
    assert_eq!(leader.transfer(RegionId(8_888), StoreId(1), seconds(0)), Err(unknown));
    let first = machine.state.initial_regions().unwrap()[0].clone();
    let no_leader = TransferRefusal::NoLeader(first.id);
    assert_eq!(leader.transfer(first.id, StoreId(1), seconds(0)), Err(no_leader));
    let store = machine.state.stores()[&StoreId(1)].clone();
    let mut info = status_led_by(&first, 1, 6);
    info.pending = vec![first.peer_on(StoreId(3)).unwrap().id];
    leader.handle_report(&store, report(1, true, vec![info]), seconds(0));
    assert_eq!(leader.transfer(first.id, StoreId(1), seconds(0)), Ok(None));
    match leader.transfer(first.id, StoreId(3), seconds(0)) {
        Err(TransferRefusal::NoEligibleVoter { voters, .. }) => assert_eq!(voters, "s1, s2"),
        other => panic!("{other:?}"),
    }
    let operator_id = leader.transfer(first.id, StoreId(2), seconds(0)).unwrap().unwrap();
    assert_eq!(leader.operators().of(first.id).unwrap().id, operator_id);
}

#[test]
fn a_store_is_suspected_then_down_and_back_with_its_next_report() {
    let mut machine = TestState::cluster(3, 3);
    let id = StoreId(1);
    let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
    let state = |leader: &Leader, machine: &TestState, now| {
        leader.stores().state(&machine.state.stores()[&id], now)
    };
    assert_eq!(state(&leader, &machine, seconds(1)), StoreState::Joining);
    let store = machine.state.stores()[&id].clone();
    assert!(leader.handle_report(&store, report(1, true, Vec::new()), seconds(1)).needs_activation);
    machine.apply(Command::ActivateStore(id));
    let store = machine.state.stores()[&id].clone();
    assert!(
        !leader.handle_report(&store, report(1, false, Vec::new()), seconds(2)).needs_activation
    );
    assert_eq!(state(&leader, &machine, seconds(3)), StoreState::Up);
    let reported_at = seconds(2);
    assert_eq!(state(&leader, &machine, reported_at + SUSPECT_AFTER), StoreState::Suspect);
    assert_eq!(state(&leader, &machine, reported_at + DOWN_AFTER), StoreState::Down);
    let recovered_at = reported_at + DOWN_AFTER + Duration::from_secs(1);
    leader.handle_report(&store, report(1, true, Vec::new()), recovered_at);
    assert_eq!(state(&leader, &machine, recovered_at), StoreState::Up);
}

#[test]
fn the_address_of_a_live_store_cannot_be_reused() {
    let machine = TestState::cluster(2, 2);
    let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
    let store = machine.state.stores()[&StoreId(1)].clone();
    leader.handle_report(&store, report(1, true, Vec::new()), seconds(0));
    let newcomer =
        StoreJoinRequest { address: store_join_request(1).address, ..store_join_request(7) };
    let address = store_join_request(1).address;
    let refused = leader.may_use_address(&machine.state, &newcomer, seconds(1));
    assert_eq!(refused, Err(JoinRefusal::AddressInUse { store: StoreId(1), address }));
    // The same store, after a restart.
    assert_eq!(leader.may_use_address(&machine.state, &store_join_request(1), seconds(1)), Ok(()));
    // By now the store has missed enough heartbeats to be `Suspect`.
    let later = seconds(0) + SUSPECT_AFTER;
    assert_eq!(leader.may_use_address(&machine.state, &newcomer, later), Ok(()));
}

#[test]
fn a_copied_directory_cannot_join_while_the_original_runs() {
    let machine = TestState::cluster(2, 2);
    let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
    let store = machine.state.stores()[&StoreId(1)].clone();
    leader.handle_report(&store, report(1, true, Vec::new()), seconds(0));
    let copy = StoreJoinRequest {
        address: store_join_request(7).address,
        incarnation: store_join_request(1).incarnation + 1,
        ..store_join_request(1)
    };
    let address = store_join_request(1).address;
    let refused = leader.may_use_address(&machine.state, &copy, seconds(1));
    assert_eq!(refused, Err(JoinRefusal::IdInUse { store: StoreId(1), address }));
    // A restart at the old address may join at once. At a new address it waits for the timeout.
    let restart = StoreJoinRequest { address: store_join_request(1).address, ..copy.clone() };
    assert_eq!(leader.may_use_address(&machine.state, &restart, seconds(1)), Ok(()));
    let after_timeout = seconds(0) + SUSPECT_AFTER;
    assert_eq!(leader.may_use_address(&machine.state, &copy, after_timeout), Ok(()));
}

#[test]
fn a_new_leader_routes_at_once_and_saves_what_changes() {
    let mut machine = TestState::cluster(3, 3);
    let first = machine.state.initial_regions().unwrap()[0].clone();
    let mut leader = Leader::new(Term(1), &machine.state, seconds(0));
    let store = machine.state.stores()[&StoreId(1)].clone();
    leader.handle_report(&store, report(1, true, vec![status_led_by(&first, 1, 6)]), seconds(0));
    let saved = leader.to_save(100);
    assert_eq!(saved.len(), 1);
    assert!(leader.to_save(100).is_empty());
    leader.mark_unsaved(&saved);
    machine.apply(Command::SaveRegions(leader.to_save(100)));
    // An identical report changes no route.
    leader.handle_report(&store, report(1, false, vec![status_led_by(&first, 1, 6)]), seconds(1));
    assert!(leader.to_save(100).is_empty());

    let mut next = Leader::new(Term(2), &machine.reloaded(), seconds(9));
    let route = next.tree().find(b"a").unwrap();
    assert_eq!(route.leader.unwrap().store, StoreId(1));
    assert_eq!(health(&next, &machine.state, seconds(9)).counts.regions, 2);
    next.handle_report(&store, report(1, true, vec![status_led_by(&first, 1, 6)]), seconds(9));
    // The store has lost the leadership, as its next full report shows.
    next.handle_report(&store, report(1, true, Vec::new()), seconds(10));
    assert!(next.tree().find(b"a").unwrap().leader.is_some(), "the last known leader stays");
}

#[test]
fn regions_are_unreported_until_the_stores_report() {
    let machine = TestState::active(3);
    let first = machine.state.initial_regions().unwrap()[0].clone();
    let stores = machine.state.stores().clone();
    let mut leader = Leader::new(Term(2), &machine.state, seconds(0));
    let counts = |leader: &Leader, at| {
        let counts = health(leader, &machine.state, at).counts;
        let StatusCounts { leaderless, unreported, reported_stores, reporting_stores, .. } = counts;
        (leaderless, unreported, (reported_stores, reporting_stores))
    };
    let state = |leader: &Leader, at| {
        let info = leader.tree().get(first.id).unwrap();
        leader.health(&machine.state, info, at)
    };
    assert_eq!(counts(&leader, seconds(1)), (0, 2, (0, 3)), "unreported, not leaderless");
    let unreported_text = "its leader has not reported to this placement leader yet";
    assert_eq!(state(&leader, seconds(1)), unreported_text);
    leader.handle_report(
        &stores[&StoreId(1)],
        report(1, true, vec![status_led_by(&first, 1, 6)]),
        seconds(1),
    );
    assert_eq!(
        counts(&leader, seconds(1)),
        (0, 1, (1, 3)),
        "a store that has not reported yet may lead the other region"
    );
    assert_eq!(state(&leader, seconds(1)), "healthy");
    // A partial report does not mark the store as reported.
    leader.handle_report(&stores[&StoreId(2)], report(2, false, Vec::new()), seconds(2));
    assert_eq!(counts(&leader, seconds(2)), (0, 1, (1, 3)));
    leader.handle_report(&stores[&StoreId(2)], report(2, true, Vec::new()), seconds(2));
    leader.handle_report(&stores[&StoreId(3)], report(3, true, Vec::new()), seconds(2));
    assert_eq!(counts(&leader, seconds(2)), (1, 0, (3, 3)), "expected one leaderless region");

    // A store that never reports is waited for only until it is suspect.
    let mut leader = Leader::new(Term(3), &machine.state, seconds(0));
    leader.handle_report(&stores[&StoreId(1)], report(1, true, Vec::new()), seconds(19));
    leader.handle_report(&stores[&StoreId(2)], report(2, true, Vec::new()), seconds(19));
    assert_eq!(counts(&leader, seconds(19)), (0, 2, (2, 3)));
    assert_eq!(counts(&leader, seconds(0) + SUSPECT_AFTER), (2, 0, (2, 2)));
    assert_eq!(
        state(&leader, seconds(0) + SUSPECT_AFTER),
        "2 of 3 voters are alive; no reporting leader"
    );
}
