//! Scripts in which a group needs a new leader, or must not get one yet.

use quorate_consensus::api::RaftEvent;
use quorate_placement::core::scheduling::checker;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::{NodeId, Role};
use raft::eraftpb::MessageType;

use super::steps::{changes_members, replica_change};
use super::{Outcome, S1, S2, S3, S4};
use crate::event_queue::MS;
use crate::placement::GROUP;
use crate::world::World;

fn is(message: &Envelope, kind: MessageType) -> bool {
    message.kind == kind as u32
}

/// A follower restarts just after it has backed the leader's lease, and gets a vote request at
/// once. It must keep the promise not to vote, although it no longer remembers it.
pub(super) fn vote_right_after_restart(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    world.put(0, 1)?;
    world.until("the candidate's log is complete", |it| {
        let applied = |node| it.replica(region, node).map(|it| it.view().applied());
        let committed = it.replica(region, S1).map(|it| it.view().committed());
        applied(S2) == committed && applied(S3) == committed
    })?;
    let vote_requests = world.hold_messages(region, |_, to, message| {
        to == S3 && is(message, MessageType::MsgRequestPreVote)
    });
    let candidate = world.hold_packets(|it| it.from == S2 || it.to == S2);
    world.until_held("s2 campaigns", vote_requests)?;

    let response = world.hold_messages(region, |from, _, message| {
        from == S3 && is(message, MessageType::MsgHeartbeatResponse)
    });
    world.repeat(
        "s3 responds to a heartbeat",
        |it| it.post_to_leader(region, RaftEvent::Wake { group: region }),
        |it| !it.held(response).is_empty(),
    )?;
    world.release(response);
    let heartbeats = world.hold_packets(|it| (it.from, it.to) == (S1, S3));
    world.restart(S3)?;
    world.discard(candidate);
    world.release(vote_requests);
    world.endure(world.cx.settings.raft.vote_promise_ms * MS)?;
    world.discard(heartbeats);
    Ok(())
}

/// A voter that is being demoted is elected, because only it has the entry that completes its
/// demotion. It commits that entry and then leads as a learner, which no vote request reaches.
pub(super) fn demoted_leader_hands_over(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let order = world.hold_orders(|step| {
        matches!(step, Step::ChangePeers(it) if matches!(it.change, Some(Change::LeaveJoint(_))))
    });
    world.request(&replica_change(region, S3, Some(S4)), |it| it.has_operator(region))?;
    world.until("all replicas are in the joint configuration", |it| {
        let role = |node| Some(it.replica(region, node)?.region()?.peer_on(S3.into())?.role);
        [S1, S2, S3, S4].map(role) == [Some(Role::DemotingVoter); 4]
    })?;

    let joint_index = world.replica(region, S1).map_or(0, |it| it.view().committed().0);
    let to_others = world.hold_messages(region, |from, to, message| {
        from == S1 && to != S3 && !message.entries.is_empty()
    });
    let acknowledgement = world.hold_messages(region, move |_, to, message| {
        to == S1 && is(message, MessageType::MsgAppendResponse) && message.index > joint_index
    });
    world.release(order);
    world.until_held("only s3 has the entry that demotes it", acknowledgement)?;
    world.stop(S1);
    world.until("s3 leads as a learner", |it| {
        it.leader_of(region) == Some(S3) && it.role(region, S3) == Some(Role::Learner)
    })?;
    world.discard(to_others);
    world.discard(acknowledgement);
    world.expect(|it| {
        (it.leader_of(region) == Some(S3)).then(|| "s3 keeps leading as a learner".to_owned())
    })?;
    world.expect_progress()
}

/// The leader of several quiescent regions and a follower restart too quickly to be missed. The
/// other followers must wake every region, or they refuse their votes to their former leader.
pub(super) fn two_stores_restart_at_once(world: &mut World) -> Outcome {
    let (left, right) = world.split()?;
    world.until("both regions are quiescent", |it| {
        it.is_quiescent(left) && it.is_quiescent(right)
    })?;
    world.stop(S2);
    world.restart(S1)?;
    world.restart(S2)?;
    world.expect(|it| {
        let leaderless = [left, right].into_iter().find(|region| it.leader_of(*region).is_none());
        leaderless.map(|region| format!("{region} stays without a leader"))
    })
}

/// Placement grows to three members and loses the first. The second has missed its promotion, and
/// the third restarts. The third must count the second's confirmation of its membership, or it
/// never joins an election.
pub(super) fn voter_has_not_applied_its_promotion(world: &mut World) -> Outcome {
    let role_at = |it: &World, node: NodeId, of: NodeId| {
        Some(it.processes.get(&node)?.member()?.state.members().get(&of)?.role)
    };
    world.add_a_member(0);
    world.add_a_member(0);
    world.until("two members have joined", |it| it.cx.members.len() == 3)?;
    let [first, lagging, restarted] = [0, 1, 2].map(|at| world.cx.members[at]);
    world.until("the second knows that both are learners", |it| {
        [lagging, restarted].map(|of| role_at(it, lagging, of)) == [Some(Role::Learner); 2]
    })?;

    let promotion =
        world.hold_messages(GROUP, move |_, to, message| to == lagging && changes_members(message));
    world.until("the third knows that both are voters", |it| {
        [lagging, restarted].map(|of| role_at(it, restarted, of)) == [Some(Role::Voter); 2]
    })?;
    // A later write to the log makes the applied promotion durable.
    let applied = |it: &World| it.processes[&restarted].member().map(|it| it.view.applied());
    let promoted_at = applied(world);
    world.pause_scheduling(&[checker::merge::NAME])?;
    world.until("the third has applied a later entry", |it| applied(it) > promoted_at)?;
    world.stop(first);
    world.restart(restarted)?;
    world.discard(promotion);
    world.expect(|it| it.leader_of(GROUP).is_none().then(|| "placement has no leader".to_owned()))
}
