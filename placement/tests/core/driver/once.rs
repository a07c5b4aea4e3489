//! Tests that administrative changes are atomic and applied at most once, also across a failover.

use quorate_placement::core::driver::requests::group::TransferPlacementLeader;
use quorate_placement::core::driver::requests::once::{AdminChange, Once};
use quorate_placement::core::driver::requests::regions::SplitRegions;
use quorate_placement::core::driver::requests::stores::Heartbeat;
use quorate_placement::core::driver::{
    CallStep, DriverEffect, LeaderCall, LeaderRequest, RaftOutcome, RefusalKind,
};
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::state::receipts::MAX_RECEIPTS;
use quorate_proto::change_id::ChangeId;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::{PeerId, Term};

use super::TestMember;
use super::key_lookup::with_boundaries;
use super::leadership::report;
use super::splits::{HALVES, report_half};
use crate::support::{TestState, store_join_request};

fn attempt<C: AdminChange>(nonce: u64, change: C) -> Once<C> {
    Once::new(Some(ChangeId { after: 0, nonce }), change)
}

fn pause(name: &str, paused: bool) -> wire::SetSchedulerRequest {
    wire::SetSchedulerRequest { name: name.to_owned(), paused }
}

fn paused(node: &TestMember) -> Vec<String> {
    node.state.settings().paused_schedulers().into_iter().collect()
}

fn set(settings: &[(&str, &str)]) -> wire::ChangeSettingsRequest {
    let setting = |&(name, value): &(&str, &str)| wire::Setting {
        name: name.into(),
        value: value.into(),
        ..Default::default()
    };
    wire::ChangeSettingsRequest { settings: settings.iter().map(setting).collect() }
}

/// Runs a request until it proposes a command, which is returned and not applied, or waits.
fn start<R: LeaderRequest>(node: &mut TestMember, request: R) -> (LeaderCall<R>, Option<Command>) {
    let mut call = LeaderCall::new(request, node.clock.now);
    loop {
        match call.step(&mut node.driver, &node.state, node.clock) {
            CallStep::Again => {}
            CallStep::ReadIndex => call.raft_result(RaftOutcome::ReadAt),
            CallStep::Propose(mut data) => {
                return (call, Some(Command::decode(&mut data).unwrap()));
            }
            CallStep::Wait(_) => return (call, None),
            CallStep::Done(result) => panic!("the request ended: {:?}", result.err()),
        }
    }
}

fn proposal(node: &mut TestMember, request: impl LeaderRequest) -> Command {
    start(node, request).1.unwrap()
}

/// Adds a second store, and returns a request for a learner of r100 on it.
fn add_learner(node: &mut TestMember) -> wire::ChangeReplicaRequest {
    let store_id = node.request(store_join_request(2)).unwrap().store_id;
    let report = wire::StoreReport { store_id, ..report(true) };
    node.request(Heartbeat::new(report, 2).unwrap()).unwrap();
    wire::ChangeReplicaRequest {
        region_id: 100,
        add_store_id: store_id,
        remove_store_id: 0,
        analytics: true,
    }
}

#[test]
fn concurrent_pauses_all_hold() {
    let node = &mut TestMember::leader(6);
    let names = ["balance-leader", "hot-region"];
    for command in names.map(|name| proposal(node, Once::from(pause(name, true)))) {
        node.state.apply(command);
    }
    assert_eq!(paused(node), names);
}

#[test]
fn neither_a_retry_nor_a_delayed_attempt_undoes_a_later_change() {
    let node = &mut TestMember::leader(6);
    let first = || attempt(1, pause("hot-region", true));
    let delayed = proposal(node, first());
    node.request(first()).unwrap();
    assert_eq!(paused(node), ["hot-region"]);
    node.request(attempt(2, pause("hot-region", false))).unwrap();
    node.state.apply(delayed);
    node.elect(7);
    node.request(first()).unwrap();
    assert!(paused(node).is_empty());
}

#[test]
fn a_refused_change_stays_refused_when_it_becomes_valid() {
    let node = &mut TestMember::leader(6);
    let suspect = |nonce| attempt(nonce, set(&[("store.suspect_ms", "50000")]));
    let delayed = proposal(node, suspect(1));
    node.change(set(&[("store.down_ms", "40000")])).unwrap();
    node.state.apply(delayed);
    let refusal = node.request(suspect(2)).unwrap_err();
    node.change(set(&[("store.down_ms", "60000")])).unwrap();
    node.elect(7);
    assert!(node.request(suspect(1)).unwrap_err().is_final());
    assert_eq!(node.request(suspect(2)), Err(refusal));
    node.request(suspect(3)).unwrap();
}

#[test]
fn an_operator_and_its_cancellation_are_replicated_with_their_receipts() {
    let node = &mut with_boundaries(&[]);
    let add = add_learner(node);
    start(node, attempt(1, add));
    let operator_id = node.request(attempt(1, add)).unwrap().operator_id;
    assert!(node.state.operators().contains_key(&operator_id));
    let cancel = || attempt(2, wire::CancelOperatorRequest { operator_id });
    // This attempt is lost with its leader.
    start(node, cancel());
    for term in [8, 9] {
        node.elect(term);
        node.request(cancel()).unwrap();
        assert_eq!(node.request(attempt(1, add)).unwrap().operator_id, operator_id);
        assert!(node.state.operators().values().all(|operator| !operator.is_requested()));
    }
}

#[test]
fn a_cancellation_without_an_id_is_acknowledged_once_it_is_replicated() {
    let node = &mut with_boundaries(&[]);
    let add = add_learner(node);
    let operator_id = node.change(add).unwrap().operator_id;
    node.change(wire::CancelOperatorRequest { operator_id }).unwrap();
    assert!(!node.state.operators().contains_key(&operator_id));
}

#[test]
fn a_change_that_may_take_effect_is_not_reported_as_unavailable() {
    let node = &mut with_boundaries(&[]);
    let add = add_learner(node);
    let stalled = node.request_with(attempt(1, add), |node| node.log_stalled = true);
    assert_eq!(stalled.unwrap_err().kind, RefusalKind::Undetermined);

    let node = &mut TestMember::leader(6);
    let (mut call, command) = start(node, Once::from(set(&[("replicas", "5")])));
    call.raft_result(RaftOutcome::Applied(node.state.apply(command.unwrap()).0));
    node.view.set_leader(Term(7), Some(PeerId(2)));
    let step = call.step(&mut node.driver, &node.state, node.clock);
    assert!(matches!(step, CallStep::Done(Err(it)) if it.kind == RefusalKind::Undetermined));
}

#[test]
fn a_region_is_halved_once_across_a_failover() {
    let node = &mut with_boundaries(&[]);
    let request = wire::SplitRegionRequest { keys: Vec::new(), region_id: 100 };
    let halve = || attempt(1, SplitRegions::from(request.clone()));
    let accepted = proposal(node, halve());
    node.state.apply(accepted);
    node.elect(8);
    node.request(Heartbeat::new(report(true), 1).unwrap()).unwrap();
    for half in HALVES {
        report_half(node, half);
    }
    for _ in 0..2 {
        let response = node.request_with(halve(), |_| panic!("a second split has started"));
        assert_eq!(response.unwrap().regions.len(), 2);
    }
}

#[test]
fn the_next_leader_does_not_repeat_a_transfer_of_placements_leadership() {
    let node = &mut TestMember::leader(6);
    let transfer = || attempt(1, TransferPlacementLeader::default());
    let accepted = proposal(node, transfer());
    node.state.apply(accepted);
    node.elect(7);
    node.request(transfer()).unwrap();
    assert!(!node.take_effects().iter().any(|it| matches!(it, DriverEffect::TransferLeader(_))));
}

#[test]
fn receipts_are_bounded_and_stored_and_a_change_older_than_all_is_not_executed() {
    let (mut stored, node) = (TestState::cluster(1, 1), &mut TestMember::leader(6));
    for nonce in 0..=MAX_RECEIPTS as u64 {
        let command = Command::ApplyOnce(ChangeReceipt { nonce, ..Default::default() }, None);
        stored.apply(command.clone());
        node.state.apply(command);
    }
    assert_eq!(stored.reloaded().receipts(), node.state.receipts());
    let forgotten = node.request(attempt(0, pause("hot-region", true))).unwrap_err();
    assert_eq!((forgotten.kind, paused(node).len()), (RefusalKind::DeadlineExceeded, 0));
}

#[test]
fn a_setting_may_be_repeated_any_number_of_times() {
    let node = &mut TestMember::leader(6);
    let mut settings = vec![("replicas", "1"); 500];
    settings.push(("replicas", "5"));
    node.change(set(&settings)).unwrap();
    assert_eq!(node.state.cluster().unwrap().replicas, 5);
}
