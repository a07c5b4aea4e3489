//! Tests that the wire format of replicated plans (batches of operators, their outcomes and member
//! lifecycle records) stays stable.

use bytes::Bytes;
use prost::Message;
use quorate_placement::core::replicated::command::{Command, Plan};
use quorate_proto::wire::placement_state::goal::{self, Kind};
use quorate_proto::wire::placement_state::{
    self as wire, End, LifecycleAim as Aim, LifecycleState as State,
};

/// Decodes a plan of the given cluster version, and checks that it encodes to the same bytes.
fn round_trip(version: u32, plan: wire::SavePlan) -> Plan {
    let command = wire::Command { version, kind: Some(wire::command::Kind::SavePlan(plan)) };
    let bytes = Bytes::from(command.encode_length_delimited_to_vec());
    let command = Command::decode(&mut bytes.clone()).unwrap();
    assert_eq!(command.encode(), bytes, "{command:?}");
    let Command::SavePlan(plan) = command else { panic!("{command:?}") };
    plan
}

fn operator(kind: Kind) -> wire::Operator {
    let (goal, epoch) = (Some(wire::Goal { kind: Some(kind) }), Some(Default::default()));
    wire::Operator { id: 1, region_id: 7, goal, epoch, ..Default::default() }
}

#[test]
fn operator_goals_and_outcomes() {
    let (stores, start) = (vec![4, 5], Bytes::from_static(b"a"));
    for (version, kind, message) in [
        (
            2,
            Kind::TransferLeader(goal::TransferLeader { from: 1, to: 2 }),
            "leadership from s1 to s2",
        ),
        (2, Kind::Split(goal::Split { keys: vec![start.clone()] }), "split at 1 key"),
        (
            2,
            Kind::AddReplica(goal::AddReplica { to: 4, analytics: false }),
            "add a standard replica on s4",
        ),
        (
            2,
            Kind::AddReplica(goal::AddReplica { to: 4, analytics: true }),
            "add an analytics replica on s4",
        ),
        (
            2,
            Kind::MoveReplica(goal::MoveReplica { from: 1, to: 4 }),
            "move a replica from s1 to s4",
        ),
        (2, Kind::RemoveReplica(goal::RemoveReplica { from: 3 }), "remove the replica on s3"),
        (2, Kind::Promote(goal::Promote { stores: stores.clone() }), "promote s4+s5"),
        (2, Kind::Demote(goal::Demote { stores }), "demote s4+s5"),
        (2, Kind::LeaveJoint(goal::LeaveJoint {}), "leave the joint configuration"),
        (4, Kind::MergeInto(goal::MergeInto { target: 9, start: start.clone() }), "merge into r9"),
        (
            4,
            Kind::RollBackMerge(goal::RollBackMerge { target: 9, start }),
            "roll back the merge into r9",
        ),
    ] {
        let plan = wire::SavePlan { operators: vec![operator(kind)], ..Default::default() };
        assert_eq!(round_trip(version, plan).operators[0].goal.to_string(), message);
    }
    for (end, why, message) in [
        (End::Done, "", "done"),
        (End::Overtaken, "", "overtaken"),
        (End::TimedOut, "", "timed out"),
        (End::Cancelled, "", "cancelled"),
        (End::Refused, "busy", "refused: busy"),
        (End::Failed, "busy", "given up: busy"),
    ] {
        let operator = Some(operator(Kind::LeaveJoint(goal::LeaveJoint {})));
        let (end, why) = (end.into(), why.to_owned());
        let outcome = wire::EndedOperator { operator, end, why, ..Default::default() };
        let plan = wire::SavePlan { notes: vec![outcome], ..Default::default() };
        assert_eq!(round_trip(5, plan).outcomes[0].outcome.to_string(), message);
    }
}

#[test]
fn member_states_and_intents() {
    let decoded = |state: State, (ready_ms, deadline_ms), intent: Aim, aim_node| {
        let (state, intent) = (state.into(), intent.into());
        let (node_id, peer_id) = (4, 41);
        let member = wire::Lifecycle {
            node_id,
            peer_id,
            state,
            aim: intent,
            aim_node,
            ready_ms,
            deadline_ms,
            ..Default::default()
        };
        let group = wire::GroupLifecycle { region_id: 7, members: vec![member] };
        let plan = round_trip(2, wire::SavePlan { lifecycles: vec![group], ..Default::default() });
        let record = &plan.lifecycles[0].1[0];
        format!("{:?} {:?}", record.state, record.intent)
    };
    for (state, times, message) in [
        (State::StateJoining, (0, 9), "Joining { deadline_ms: 9 }"),
        (State::Syncing, (0, 0), "Syncing"),
        (State::Ready, (8, 0), "Ready { ready_ms: 8 }"),
        (State::Pairing, (8, 9), "Pairing { ready_ms: 8, deadline_ms: 9 }"),
        (State::Promoting, (8, 0), "Promoting { ready_ms: 8 }"),
        (State::StandbyLearner, (0, 0), "StandbyLearner"),
        (State::KeepAsLearner, (0, 0), "KeepAsLearner"),
        (State::StateActive, (0, 0), "Active"),
        (State::Zombie, (0, 0), "Zombie"),
        (State::Removed, (0, 0), "Removed"),
    ] {
        assert_eq!(decoded(state, times, Aim::Learn, 0), format!("{message} Learn"));
    }
    for (intent, node, message) in [
        (Aim::Vote, 0, "Vote { replacing: None }"),
        (Aim::Vote, 2, "Vote { replacing: Some(n2) }"),
        (Aim::Leave, 0, "Leave { replaced_by: None }"),
        (Aim::Leave, 2, "Leave { replaced_by: Some(n2) }"),
    ] {
        assert_eq!(decoded(State::Syncing, (0, 0), intent, node), format!("Syncing {message}"));
    }
}
