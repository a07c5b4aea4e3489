//! Tests that the wire format of replicated plans (batches of operators, their outcomes and member
//! lifecycle records) stays stable, and that commands are stamped.

use bytes::Bytes;
use prost::Message;
use quorate_placement::core::replicated::command::{Command, Plan};
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::placement_state::goal::{self, Kind};
use quorate_proto::wire::placement_state::{
    self as wire, End, LifecycleAim as Aim, LifecycleState as State,
};

/// Decodes a plan, and checks that it encodes to the same bytes.
fn round_trip(plan: wire::SavePlan) -> Plan {
    let command =
        wire::Command { version: FLOOR_VERSION, kind: Some(wire::command::Kind::SavePlan(plan)) };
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
    for (kind, message) in [
        (Kind::TransferLeader(goal::TransferLeader { from: 1, to: 2 }), "leadership from s1 to s2"),
        (Kind::Split(goal::Split { keys: vec![start.clone()] }), "split at 1 key"),
        (
            Kind::AddReplica(goal::AddReplica { to: 4, analytics: false }),
            "add a standard replica on s4",
        ),
        (
            Kind::AddReplica(goal::AddReplica { to: 4, analytics: true }),
            "add an analytics replica on s4",
        ),
        (Kind::MoveReplica(goal::MoveReplica { from: 1, to: 4 }), "move a replica from s1 to s4"),
        (Kind::RemoveReplica(goal::RemoveReplica { from: 3 }), "remove the replica on s3"),
        (Kind::Promote(goal::Promote { stores: stores.clone() }), "promote s4+s5"),
        (Kind::Demote(goal::Demote { stores }), "demote s4+s5"),
        (Kind::LeaveJoint(goal::LeaveJoint {}), "leave the joint configuration"),
        (Kind::MergeInto(goal::MergeInto { target: 9, start: start.clone() }), "merge into r9"),
        (
            Kind::RollBackMerge(goal::RollBackMerge { target: 9, start }),
            "roll back the merge into r9",
        ),
    ] {
        let plan = wire::SavePlan { operators: vec![operator(kind)], ..Default::default() };
        assert_eq!(round_trip(plan).operators[0].goal.to_string(), message);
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
        assert_eq!(round_trip(plan).outcomes[0].outcome.to_string(), message);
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
        let plan = round_trip(wire::SavePlan { lifecycles: vec![group], ..Default::default() });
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

#[test]
fn a_member_that_is_too_old_for_a_raise_stops_at_its_stamp() {
    let stamp = |name: &str, value: u32| {
        let encoded = Command::ChangeSettings(vec![(name.to_owned(), value.to_string())]).encode();
        wire::Command::decode_length_delimited(encoded).unwrap().version
    };
    assert_eq!(stamp("cluster_version", FLOOR_VERSION), FLOOR_VERSION);
    assert_eq!(stamp("cluster_version", KNOWN_VERSION), KNOWN_VERSION);
    // Members of the previous release must apply or refuse these like the others.
    assert_eq!(stamp("cluster_version", KNOWN_VERSION + 1), FLOOR_VERSION);
    assert_eq!(stamp("merge.at_once", KNOWN_VERSION), FLOOR_VERSION);
}
