//! Chooses a group's next configuration change.
//!
//! The order of priority is: leave a joint configuration, remove learners, swap voters, grow,
//! demote, and add learners (one at a time, first in first out).

use quorate_proto::{NodeId, PeerId, Role};

use super::batch::{choose, safe_batch};
use super::change::{ConfChange, ConfStep};
use super::group::MemberStatus;
use super::proof::{can_commit, proof};
use super::step::LifecycleStep;
use super::{Aim, MemberRecord, MemberState};

/// Returns the next step for a group that has a leader. Updates the records of the members that it
/// promotes or makes wait.
pub(super) fn next(look: &mut LifecycleStep<'_>) -> ConfStep {
    if look.group.is_joint() {
        return complete(look);
    }
    if let Err(no_quorum) = can_commit(look.group) {
        return match look.records.is_empty() {
            true => ConfStep::Nothing,
            false => ConfStep::Wait(no_quorum.to_string()),
        };
    }
    let mut waits = Vec::new();
    for decide in [removal, swap, growth, demotion, join] {
        match decide(look) {
            ConfStep::Nothing => {}
            ConfStep::Wait(why) => waits.push(why),
            step @ (ConfStep::Change(_) | ConfStep::TransferLeader { .. }) => return step,
        }
    }
    match waits.is_empty() {
        true => ConfStep::Nothing,
        false => ConfStep::Wait(waits.join("; ")),
    }
}

/// Leaves the joint configuration, which is never rolled back.
fn complete(look: &LifecycleStep<'_>) -> ConfStep {
    let group = look.group;
    if group.led_by().is_some_and(|leader| leader.role == Role::DemotingVoter) {
        return hand_over(look, &[], "the joint configuration demotes the leader");
    }
    match can_commit(group) {
        Ok(()) => ConfStep::Change(ConfChange::LeaveJoint),
        Err(why) => ConfStep::Wait(format!("the joint configuration cannot be left: {why}")),
    }
}

/// Transfers leadership to a voter that remains in the group.
fn hand_over(look: &LifecycleStep<'_>, leaving: &[PeerId], why: &str) -> ConfStep {
    let group = look.group;
    let stays = |member: &&MemberStatus| match member.role {
        Role::Voter | Role::IncomingVoter => {
            Some(member.peer) != group.leader && !leaving.contains(&member.peer)
        }
        Role::Learner | Role::DemotingVoter => false,
    };
    let such = |fits: fn(&MemberStatus) -> bool| -> Vec<&MemberStatus> {
        group.members.iter().filter(stays).filter(|member| fits(member)).collect()
    };
    let mut able = such(|member| member.can_lead);
    if able.is_empty() && group.is_joint() {
        // The joint configuration must be left even if all other voters lag or are stopping.
        able = such(|member| member.alive);
    }
    // If all candidates are leaving the cluster, one leads until its own turn comes. Prefer
    // existing voters to incoming ones, which have only just caught up.
    able.sort_by_key(|member| {
        (member.leaves, member.role != Role::Voter, member.leaders, member.node)
    });
    match able.first() {
        Some(member) => ConfStep::TransferLeader { to: member.node, why: why.to_owned() },
        None => ConfStep::Wait(format!("{why}, and no other voter is able to lead now")),
    }
}

/// Removes a learner that is a zombie, was asked to leave, or has been replaced.
fn removal(look: &mut LifecycleStep<'_>) -> ConfStep {
    let group = look.group;
    let goes = |record: &&MemberRecord| {
        let Some(member) = group.on(record.node) else { return false };
        if member.role != Role::Learner {
            return false;
        }
        match (record.state, record.aim) {
            (MemberState::Zombie | MemberState::Removed, _) => true,
            (_, Aim::Leave { replaced_by: None }) => true,
            (_, Aim::Leave { replaced_by: Some(by) }) => is_in_place(look, by),
            (_, Aim::Vote { .. } | Aim::Learn) => false,
        }
    };
    match look.records.iter().find(goes) {
        Some(record) => ConfStep::Change(ConfChange::RemoveLearner { peer: record.peer }),
        None => ConfStep::Nothing,
    }
}

/// Returns whether the replacement on `node` is a voter, or a caught-up learner that remains one.
fn is_in_place(look: &LifecycleStep<'_>, node: NodeId) -> bool {
    let votes = look.group.on(node).is_some_and(|member| member.role == Role::Voter);
    let settled = |record: &MemberRecord| {
        record.node == node
            && !matches!(record.aim, Aim::Vote { replacing: Some(_) })
            && match record.state {
                MemberState::KeepAsLearner
                | MemberState::Ready { .. }
                | MemberState::Pairing { .. } => true,
                MemberState::Joining { .. }
                | MemberState::Syncing
                | MemberState::Promoting { .. }
                | MemberState::StandbyLearner
                | MemberState::Active
                | MemberState::Zombie
                | MemberState::Removed => false,
            }
    };
    votes || look.records.iter().any(settled)
}

/// Swaps a ready learner for the voter that it replaces.
fn swap(look: &mut LifecycleStep<'_>) -> ConfStep {
    let mut waits = ConfStep::Nothing;
    for at in 0..look.records.len() {
        let record = &look.records[at];
        let Aim::Vote { replacing: Some(old) } = record.aim else { continue };
        let Some(voter) = look.group.on(old).filter(|member| member.role == Role::Voter) else {
            // The voter is gone, so this becomes growth if a voter is needed, or else a standby.
            if look.group.on(record.node).is_some() {
                look.records[at].aim = Aim::Vote { replacing: None };
            }
            continue;
        };
        let Some(ready_ms) = record.state.ready_since().filter(|_| !record.held) else { continue };
        let (node, peer) = (record.node, record.peer);
        // A sole voter has no transfer target yet, so it transfers in the joint configuration.
        if look.group.leader == Some(voter.peer) && look.group.voters().count() > 1 {
            let why = format!("{} leads and is about to be replaced", look.group.name(old));
            return hand_over(look, &[voter.peer], &why);
        }
        let (promote, demote) = (vec![peer], vec![voter.peer]);
        match proof(look.group, &promote, &demote) {
            Ok(()) => {
                let why = format!("replaces {}", look.group.name(old));
                look.records[at].enter(MemberState::Promoting { ready_ms }, why, look.now_ms);
                return ConfStep::Change(ConfChange::EnterJoint { promote, demote });
            }
            Err(why) => {
                look.records[at].reason = why.to_string();
                waits = ConfStep::Wait(format!("{} waits: {why}", look.group.name(node)));
            }
        }
    }
    waits
}

/// Promotes ready learners so that the number of voters becomes or stays odd.
fn growth(look: &mut LifecycleStep<'_>) -> ConfStep {
    let group = look.group;
    let (voters, target) = (group.voters().count(), group.target);
    let candidates: Vec<(&MemberRecord, &MemberStatus)> = look
        .records
        .iter()
        .filter(|record| matches!(record.aim, Aim::Vote { replacing: None }) && !record.held)
        .filter_map(|record| group.on(record.node).map(|member| (record, member)))
        .filter(|(record, member)| {
            member.role == Role::Learner && is_candidate(look, record, member)
        })
        .collect();
    let batch = safe_batch(voters, candidates.len(), target);
    let chosen: Vec<(NodeId, PeerId)> = choose(group, candidates, batch)
        .into_iter()
        .map(|(record, member)| (record.node, member.peer))
        .collect();
    if !chosen.is_empty() {
        let promote: Vec<PeerId> = chosen.iter().map(|(_, peer)| *peer).collect();
        let names = group.names(chosen.iter().map(|(node, _)| *node));
        return match proof(group, &promote, &[]) {
            Ok(()) => {
                for (node, _) in chosen {
                    enter_promoting(look, node, &format!("{names} are promoted together"));
                }
                ConfStep::Change(ConfChange::EnterJoint { promote, demote: Vec::new() })
            }
            Err(why) => ConfStep::Wait(format!("{names} wait: {why}")),
        };
    }
    wait_for_partners(look, voters, target)
}

fn is_candidate(look: &LifecycleStep<'_>, record: &MemberRecord, member: &MemberStatus) -> bool {
    // Re-evaluate a standby learner whenever a voter is needed.
    let ready = || record.pace.ready(member, look.group, look.limits, look.now_ms).is_ok();
    record.state.ready_since().is_some() || (record.state == MemberState::StandbyLearner && ready())
}

fn enter_promoting(look: &mut LifecycleStep<'_>, node: NodeId, why: &str) {
    let now_ms = look.now_ms;
    if let Some(record) = look.records.iter_mut().find(|record| record.node == node) {
        let ready_ms = record.state.ready_since().unwrap_or(now_ms);
        record.enter(MemberState::Promoting { ready_ms }, why, now_ms);
    }
}

/// Records why learners that are meant to vote are not promoted now.
fn wait_for_partners(look: &mut LifecycleStep<'_>, voters: usize, target: usize) -> ConfStep {
    let mut waits = ConfStep::Nothing;
    for at in 0..look.records.len() {
        let record = &look.records[at];
        if record.aim != (Aim::Vote { replacing: None }) || record.held {
            continue;
        }
        let node = record.node;
        match record.state {
            MemberState::Ready { ready_ms } if voters < target => {
                let deadline_ms = look.now_ms + look.limits.pairing_ms;
                let why = format!("waits for a partner (voters {voters}, target {target})");
                let state = MemberState::Pairing { ready_ms, deadline_ms };
                look.records[at].enter(state, why, look.now_ms);
                waits = ConfStep::Wait(format!("{} waits for a partner", look.group.name(node)));
            }
            MemberState::Pairing { .. } => {
                waits = ConfStep::Wait(format!("{} waits for a partner", look.group.name(node)));
            }
            MemberState::Ready { .. } => {
                look.records[at].reason = format!("there are {voters} voters, {target} required");
            }
            MemberState::Syncing => {
                waits = ConfStep::Wait(format!(
                    "{} is catching up: {}",
                    look.group.name(node),
                    look.records[at].reason
                ));
            }
            MemberState::Joining { .. }
            | MemberState::Promoting { .. }
            | MemberState::StandbyLearner
            | MemberState::KeepAsLearner
            | MemberState::Active
            | MemberState::Zombie
            | MemberState::Removed => {}
        }
    }
    waits
}

/// Demotes voters that are to leave or become learners without a replacement. The number of
/// remaining voters must be odd.
fn demotion(look: &mut LifecycleStep<'_>) -> ConfStep {
    let group = look.group;
    let goes = |record: &&MemberRecord| match record.aim {
        Aim::Leave { replaced_by: None } | Aim::Learn => !record.held,
        Aim::Leave { replaced_by: Some(_) } | Aim::Vote { .. } => false,
    };
    let demote: Vec<&MemberStatus> = look
        .records
        .iter()
        .filter(goes)
        .filter_map(|record| group.on(record.node))
        .filter(|member| member.role == Role::Voter)
        .collect();
    if demote.is_empty() {
        return ConfStep::Nothing;
    }
    let names = group.names(demote.iter().map(|member| member.node));
    let peers: Vec<PeerId> = demote.iter().map(|member| member.peer).collect();
    if group.leader.is_some_and(|leader| peers.contains(&leader)) {
        return hand_over(look, &peers, &format!("{names} will be demoted"));
    }
    match proof(group, &[], &peers) {
        Ok(()) => ConfStep::Change(ConfChange::EnterJoint { promote: Vec::new(), demote: peers }),
        Err(why) => ConfStep::Wait(format!("{names} cannot be demoted: {why}")),
    }
}

/// Adds the learner that has waited longest to join.
fn join(look: &mut LifecycleStep<'_>) -> ConfStep {
    let joins = |record: &&MemberRecord| matches!(record.state, MemberState::Joining { .. });
    let first =
        look.records.iter().filter(joins).min_by_key(|record| (record.joined_ms, record.node));
    let Some(first) = first else {
        return match look.records.iter().find(|record| {
            record.state == MemberState::Syncing
                && !matches!(record.aim, Aim::Vote { replacing: None })
        }) {
            Some(record) => {
                let name = look.group.name(record.node);
                ConfStep::Wait(format!("{name} is catching up: {}", record.reason))
            }
            None => ConfStep::Nothing,
        };
    };
    match first.peer {
        PeerId(0) => ConfStep::Wait("an id is being allocated for the new peer".to_owned()),
        // Only a faulty store reports this. The join eventually times out and is rolled back.
        peer if look.group.peer(peer).is_some() => {
            ConfStep::Wait(format!("{peer} is reported on another store"))
        }
        peer => ConfStep::Change(ConfChange::AddLearner { node: first.node, peer }),
    }
}
