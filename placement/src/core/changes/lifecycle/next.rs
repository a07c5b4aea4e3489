//! Chooses a group's next configuration change.
//!
//! The order of priority is: leave a joint configuration, remove learners, replace voters, add
//! voters, demote voters, and add learners (one at a time, first in first out).

use quorate_proto::{NodeId, PeerId, Role};

use super::batch::{choose, safe_batch};
use super::change::{ConfChange, ConfStep};
use super::group::MemberStatus;
use super::safety::{can_commit, check_joint_change};
use super::step::LifecycleStep;
use super::{MemberIntent, MemberRecord, MemberState};

/// Returns the next step for a group that has a leader. Updates the records of the members that are
/// promoted or have to wait.
pub(super) fn next(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    if ctx.group.is_joint() {
        return leave_joint(ctx);
    }
    if let Err(no_quorum) = can_commit(ctx.group) {
        return match ctx.records.is_empty() {
            true => ConfStep::Nothing,
            false => ConfStep::Wait(no_quorum.to_string()),
        };
    }
    let mut wait_reasons = Vec::new();
    for decide in [plan_removal, plan_swap, promote_learners, plan_demotion, plan_join] {
        match decide(ctx) {
            ConfStep::Nothing => {}
            ConfStep::Wait(why) => wait_reasons.push(why),
            step @ (ConfStep::Change(_) | ConfStep::TransferLeader { .. }) => return step,
        }
    }
    match wait_reasons.is_empty() {
        true => ConfStep::Nothing,
        false => ConfStep::Wait(wait_reasons.join("; ")),
    }
}

/// Leaves the joint configuration, which is never rolled back.
fn leave_joint(ctx: &LifecycleStep<'_>) -> ConfStep {
    let group = ctx.group;
    if group.leader_member().is_some_and(|leader| leader.role == Role::DemotingVoter) {
        return transfer_leadership(ctx, &[], "the joint configuration demotes the leader");
    }
    match can_commit(group) {
        Ok(()) => ConfStep::Change(ConfChange::LeaveJoint),
        Err(why) => ConfStep::Wait(format!("cannot leave the joint configuration: {why}")),
    }
}

/// Transfers leadership to a voter that remains in the group.
fn transfer_leadership(ctx: &LifecycleStep<'_>, leaving: &[PeerId], why: &str) -> ConfStep {
    let group = ctx.group;
    let is_remaining_voter = |member: &&MemberStatus| match member.role {
        Role::Voter | Role::IncomingVoter => {
            Some(member.peer) != group.leader && !leaving.contains(&member.peer)
        }
        Role::Learner | Role::DemotingVoter => false,
    };
    let matching_targets = |fits: fn(&MemberStatus) -> bool| -> Vec<&MemberStatus> {
        group.members.iter().filter(is_remaining_voter).filter(|member| fits(member)).collect()
    };
    let mut eligible = matching_targets(|member| member.can_lead);
    if eligible.is_empty() && group.is_joint() {
        // The joint configuration must be left even if all other voters lag or are stopping.
        eligible = matching_targets(|member| member.alive);
    }
    // Prefer members that reach the whole group, because others hand leadership back. Next, prefer
    // those that stay in the cluster; a leaving one leads only until it is removed too.
    // A misplaced or avoided one would not keep it either. Then prefer existing voters to incoming
    // ones, which have only just caught up.
    eligible.sort_by_key(|it| {
        let objections = (it.poorly_connected, it.is_leaving, it.is_misplaced, it.is_avoided);
        (objections, it.role != Role::Voter, it.leader_count, it.node)
    });
    match eligible.first() {
        Some(member) => ConfStep::TransferLeader { to: member.node, why: why.to_owned() },
        None => ConfStep::Wait(format!("{why}, and no other voter is able to lead now")),
    }
}

/// Removes a learner that is long unreachable (`Zombie`), was asked to leave, or was replaced.
fn plan_removal(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    let group = ctx.group;
    let is_leaving = |record: &&MemberRecord| {
        let Some(member) = group.member_on(record.node) else { return false };
        if member.role != Role::Learner {
            return false;
        }
        match (record.state, record.intent) {
            (MemberState::Zombie | MemberState::Removed, _) => true,
            (_, MemberIntent::Leave { replaced_by: None }) => true,
            (_, MemberIntent::Leave { replaced_by: Some(by) }) => is_replacement_ready(ctx, by),
            (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => false,
        }
    };
    match ctx.records.iter().find(is_leaving) {
        Some(record) => ConfStep::Change(ConfChange::RemoveLearner { peer: record.peer }),
        None => ConfStep::Nothing,
    }
}

/// Returns whether the replacement on `node` is a voter, or a caught-up learner that will not be
/// swapped for a voter.
fn is_replacement_ready(ctx: &LifecycleStep<'_>, node: NodeId) -> bool {
    let is_voter = ctx.group.member_on(node).is_some_and(|member| member.role == Role::Voter);
    let settled = |record: &MemberRecord| {
        record.node == node
            && !matches!(record.intent, MemberIntent::Vote { replacing: Some(_) })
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
    is_voter || ctx.records.iter().any(settled)
}

/// Swaps a ready learner for the voter that it replaces.
fn plan_swap(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    let mut wait_step = ConfStep::Nothing;
    for at in 0..ctx.records.len() {
        let record = &ctx.records[at];
        let MemberIntent::Vote { replacing: Some(old) } = record.intent else { continue };
        let Some(voter) = ctx.group.member_on(old).filter(|member| member.role == Role::Voter)
        else {
            // The voter to replace is gone. The learner is now promoted only if the group needs
            // another voter; otherwise it stays a learner until one is needed (`StandbyLearner`).
            if ctx.group.member_on(record.node).is_some() {
                ctx.records[at].intent = MemberIntent::Vote { replacing: None };
            }
            continue;
        };
        let Some(ready_ms) = record.state.ready_since().filter(|_| !record.held) else { continue };
        let (node, peer) = (record.node, record.peer);
        // A sole voter has no transfer target yet, so it transfers its leadership only after
        // entering the joint configuration.
        if ctx.group.leader == Some(voter.peer) && ctx.group.voters().count() > 1 {
            let why = format!("{} leads and is about to be replaced", ctx.group.name(old));
            return transfer_leadership(ctx, &[voter.peer], &why);
        }
        let (promote, demote) = (vec![peer], vec![voter.peer]);
        match check_joint_change(ctx.group, &promote, &demote) {
            Ok(()) => {
                let why = format!("replaces {}", ctx.group.name(old));
                ctx.records[at].enter(MemberState::Promoting { ready_ms }, why, ctx.now_ms);
                return ConfStep::Change(ConfChange::EnterJoint { promote, demote });
            }
            Err(why) => {
                ctx.records[at].reason = why.to_string();
                wait_step = ConfStep::Wait(format!("{} waits: {why}", ctx.group.name(node)));
            }
        }
    }
    wait_step
}

/// Promotes ready learners so that the number of voters becomes or stays odd.
fn promote_learners(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    let group = ctx.group;
    let (voters, target) = (group.voters().count(), group.target_voters);
    let candidates: Vec<(&MemberRecord, &MemberStatus)> = ctx
        .records
        .iter()
        .filter(|record| {
            matches!(record.intent, MemberIntent::Vote { replacing: None }) && !record.held
        })
        .filter_map(|record| group.member_on(record.node).map(|member| (record, member)))
        .filter(|(record, member)| {
            member.role == Role::Learner && is_candidate(ctx, record, member)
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
        return match check_joint_change(group, &promote, &[]) {
            Ok(()) => {
                for (node, _) in chosen {
                    enter_promoting(ctx, node, &format!("{names} are promoted together"));
                }
                ConfStep::Change(ConfChange::EnterJoint { promote, demote: Vec::new() })
            }
            Err(why) => ConfStep::Wait(format!("{names} wait: {why}")),
        };
    }
    wait_for_partners(ctx, voters, target)
}

fn is_candidate(ctx: &LifecycleStep<'_>, record: &MemberRecord, member: &MemberStatus) -> bool {
    if !member.may_vote && !record.is_chosen_by_request() {
        return false;
    }
    // Re-evaluate a standby learner whenever a voter is needed.
    let ready = || record.catch_up.check_ready(member, ctx.group, ctx.limits, ctx.now_ms).is_ok();
    record.state.ready_since().is_some() || (record.state == MemberState::StandbyLearner && ready())
}

fn enter_promoting(ctx: &mut LifecycleStep<'_>, node: NodeId, why: &str) {
    let now_ms = ctx.now_ms;
    if let Some(record) = ctx.records.iter_mut().find(|record| record.node == node) {
        let ready_ms = record.state.ready_since().unwrap_or(now_ms);
        record.enter(MemberState::Promoting { ready_ms }, why, now_ms);
    }
}

/// Records why learners that are meant to vote are not promoted now. A *partner* is a second ready
/// learner, without which a promotion would make the number of voters even.
fn wait_for_partners(ctx: &mut LifecycleStep<'_>, voters: usize, target: usize) -> ConfStep {
    let mut wait_step = ConfStep::Nothing;
    for at in 0..ctx.records.len() {
        let record = &ctx.records[at];
        if record.intent != (MemberIntent::Vote { replacing: None }) || record.held {
            continue;
        }
        let node = record.node;
        match record.state {
            MemberState::Ready { ready_ms } if voters < target => {
                let deadline_ms = ctx.now_ms + ctx.limits.pairing_ms;
                let why = format!("waits for a partner (voters {voters}, target {target})");
                let state = MemberState::Pairing { ready_ms, deadline_ms };
                ctx.records[at].enter(state, why, ctx.now_ms);
                wait_step = ConfStep::Wait(format!("{} waits for a partner", ctx.group.name(node)));
            }
            MemberState::Pairing { .. } => {
                wait_step = ConfStep::Wait(format!("{} waits for a partner", ctx.group.name(node)));
            }
            MemberState::Ready { .. } => {
                ctx.records[at].reason = format!("there are {voters} voters, {target} required");
            }
            MemberState::Syncing => {
                wait_step = ConfStep::Wait(format!(
                    "{} is catching up: {}",
                    ctx.group.name(node),
                    ctx.records[at].reason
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
    wait_step
}

/// Demotes voters that are to leave or become learners without a replacement. The number of
/// remaining voters must be odd.
fn plan_demotion(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    let group = ctx.group;
    let is_leaving = |record: &&MemberRecord| match record.intent {
        MemberIntent::Leave { replaced_by: None } | MemberIntent::Learn => !record.held,
        MemberIntent::Leave { replaced_by: Some(_) } | MemberIntent::Vote { .. } => false,
    };
    let demote: Vec<&MemberStatus> = ctx
        .records
        .iter()
        .filter(is_leaving)
        .filter_map(|record| group.member_on(record.node))
        .filter(|member| member.role == Role::Voter)
        .collect();
    if demote.is_empty() {
        return ConfStep::Nothing;
    }
    let names = group.names(demote.iter().map(|member| member.node));
    let peers: Vec<PeerId> = demote.iter().map(|member| member.peer).collect();
    if group.leader.is_some_and(|leader| peers.contains(&leader)) {
        return transfer_leadership(ctx, &peers, &format!("{names} will be demoted"));
    }
    match check_joint_change(group, &[], &peers) {
        Ok(()) => ConfStep::Change(ConfChange::EnterJoint { promote: Vec::new(), demote: peers }),
        Err(why) => ConfStep::Wait(format!("{names} cannot be demoted: {why}")),
    }
}

/// Adds the learner that has waited longest to join.
fn plan_join(ctx: &mut LifecycleStep<'_>) -> ConfStep {
    let is_joining = |record: &&MemberRecord| matches!(record.state, MemberState::Joining { .. });
    let first =
        ctx.records.iter().filter(is_joining).min_by_key(|record| (record.joined_ms, record.node));
    let Some(first) = first else {
        return match ctx.records.iter().find(|record| {
            record.state == MemberState::Syncing
                && !matches!(record.intent, MemberIntent::Vote { replacing: None })
        }) {
            Some(record) => {
                let name = ctx.group.name(record.node);
                ConfStep::Wait(format!("{name} is catching up: {}", record.reason))
            }
            None => ConfStep::Nothing,
        };
    };
    match first.peer {
        PeerId(0) => ConfStep::Wait("an id is being allocated for the new peer".to_owned()),
        // Only a faulty store reports the new peer id on another node. The join eventually times
        // out and is rolled back.
        peer if ctx.group.peer(peer).is_some() => {
            ConfStep::Wait(format!("{peer} is reported on another store"))
        }
        peer => ConfStep::Change(ConfChange::AddLearner { node: first.node, peer }),
    }
}
