//! The replica checker: keeps the replicas that the placement rules require on stores that are in
//! service.
//!
//! In order of priority, it:
//! 1. replaces a voter on a lost store, with a learner that awaits promotion if there is one, and
//!    with a permanent learner if there is no other way;
//! 2. removes a learner on a lost store;
//! 3. moves replicas off a leaving store, after its leaders have moved;
//! 4. adds missing replicas, and removes surplus voters in pairs, to keep the voter count odd;
//! 5. moves replicas that violate the rules, are on a full disk, or are poorly spread over failure
//!    domains.

use std::collections::BTreeSet;

use quorate_proto::text::plural;
use quorate_proto::{Peer, Role, StoreId};

use super::CheckResult;
use crate::core::changes::lifecycle::{
    MemberChange, MemberIntent, MemberRecord, MemberState, ReplicaRole,
};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::fit::{fills_slot, fit};
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{
    FilterReason, better_isolated, describe_filtered, select_surplus, select_target_for,
};
use crate::core::scheduling::replacement;
use crate::core::scheduling::view::{ClusterView, StoreView};

/// The checker's user-visible name.
pub const NAME: &str = "replica-checker";

/// The checker's inputs other than the region.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaContext<'a> {
    /// The cluster view.
    pub view: &'a ClusterView,
    /// Stores that are declared dead or have sent no heartbeat for too long.
    pub lost: &'a BTreeSet<StoreId>,
    /// Stores that are being removed on request and are not lost.
    pub leaving: &'a BTreeSet<StoreId>,
    /// The leaving stores from which the evict-leader scheduler is still moving leaders.
    pub evicting: &'a BTreeSet<StoreId>,
    /// While three nodes shrink to two: the one that keeps the votes, and the other.
    pub shrink_roles: Option<(StoreId, StoreId)>,
    /// The lifecycle records of the region's members.
    pub records: &'a [MemberRecord],
}

/// Checks a region's replicas and proposes the most urgent repair.
pub fn check(ctx: ReplicaContext<'_>, info: &RegionStatus) -> CheckResult {
    let region = &info.region;
    if info.is_joint() || !info.leader_reported {
        return CheckResult::Healthy;
    }
    let voters: Vec<&Peer> = region.peers.iter().filter(|peer| peer.role == Role::Voter).collect();
    let is_lost = |peer: &&&Peer| ctx.lost.contains(&peer.store);
    if !has_quorum(ctx, info) {
        let count = voters.iter().filter(is_lost).count();
        return CheckResult::Blocked(format!(
            "{count} of {} voters are on lost stores: the region cannot change without a quorum; \
             see `quorate recover plan`",
            voters.len()
        ));
    }
    if let Some(outcome) = shrink(ctx, info, &voters) {
        return outcome;
    }
    let lost: Vec<StoreId> = voters.iter().filter(is_lost).map(|peer| peer.store).collect();
    if let Some(outcome) = replace_lost(ctx, info, &lost, voters.len()) {
        return outcome;
    }
    let learners = || region.peers.iter().filter(|peer| peer.role == Role::Learner);
    if let Some(lost_learner) = learners().find(|peer| ctx.lost.contains(&peer.store)) {
        let from = lost_learner.store;
        let reason = format!("the learner on {from} is on a lost store");
        return repair(info, OperatorGoal::remove_replica(from), reason);
    }
    let mut all = voters.iter().copied().chain(learners());
    if let Some(leaving) = all.find(|peer| ctx.leaving.contains(&peer.store)) {
        return move_off_leaving_store(ctx, info, leaving, voters.len());
    }
    let rules = ctx.view.rules_of(info);
    let fit = fit(rules, &region.peers, ctx.view);
    let future_voters = ctx.records.iter().filter(|record| is_future_voter(record)).count();
    let start_key = region.range.start.as_ref();
    let wanted = ctx.view.policy.rules.voters_at(start_key) as usize;
    if voters.len() + future_voters < wanted {
        let reason = format!("{} of {wanted} voters", voters.len() + future_voters);
        return match add(ctx, info, ReplicaRole::Standard, reason.clone()) {
            blocked @ CheckResult::Blocked(_) => {
                let expected_voters = voters.len() + future_voters;
                promote_rule_learners(ctx, info, expected_voters, reason).unwrap_or(blocked)
            }
            other @ (CheckResult::Healthy | CheckResult::Repair(_)) => other,
        };
    }
    if let Some(from) = select_surplus(ctx.view, info).filter(|_| voters.len() > wanted) {
        let reason = format!("{}, {wanted} required", plural(voters.len(), "voter"));
        return repair(info, OperatorGoal::remove_replica(from), reason);
    }
    if let Some(misplaced) = fit.misplaced.first() {
        return replace(ctx, info, misplaced.store, "which the placement rules do not allow");
    }
    if let Some(outcome) = move_off_full_disk(ctx, info) {
        return outcome;
    }
    let missing_learners = fit
        .lacking()
        .filter(|(rule, _)| rule.role == RuleRole::Learners)
        .map(|(_, n)| n)
        .sum::<u32>();
    let intended_learners =
        ctx.records.iter().filter(|record| record.intent == MemberIntent::Learn).count();
    let existing_learners = learners().count();
    if missing_learners > 0 && intended_learners <= existing_learners {
        let reason =
            format!("the placement rules require {}", plural(missing_learners, "more learner"));
        return add(ctx, info, ReplicaRole::PermanentLearner, reason);
    }
    // Improving isolation can wait until no other replica is being added.
    if future_voters == 0
        && let Some((from, to)) = better_isolated(ctx.view, info)
    {
        let reason = format!("the replica is better isolated on {to} than on {from}");
        return repair(info, OperatorGoal::move_replica(from, to), reason);
    }
    CheckResult::Healthy
}

/// Returns whether a majority of the region's voters is on stores that are not lost.
pub(super) fn has_quorum(ctx: ReplicaContext<'_>, info: &RegionStatus) -> bool {
    let voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
    voters.clone().filter(|peer| ctx.lost.contains(&peer.store)).count() * 2 < voters.count()
}

fn repair(info: &RegionStatus, goal: OperatorGoal, reason: String) -> CheckResult {
    let (region, epoch) = (info.region.id, info.region.epoch);
    CheckResult::Repair(OperatorCandidate { region, epoch, goal, proposer: NAME, reason })
}

fn add(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    role: ReplicaRole,
    reason: String,
) -> CheckResult {
    let rule = match role {
        ReplicaRole::Standard => RuleRole::Voters,
        ReplicaRole::PermanentLearner => RuleRole::Learners,
    };
    match select_target_for(ctx.view, info, rule, None) {
        Ok(to) => repair(info, OperatorGoal::add_replica(to, role), reason),
        Err(why) => CheckResult::Blocked(format!(
            "{reason}; no eligible store: {}",
            describe_filtered(&why)
        )),
    }
}

/// Leaves one of three voters, if a node is removed and only two others remain.
fn shrink(ctx: ReplicaContext<'_>, info: &RegionStatus, voters: &[&Peer]) -> Option<CheckResult> {
    let (keeper, other) = ctx.shrink_roles?;
    let mut rest = voters.iter().map(|peer| peer.store).filter(|it| ![keeper, other].contains(it));
    let leaving = rest.next().filter(|_| voters.len() == 3 && rest.next().is_none())?;
    let goal =
        OperatorGoal::Members(MemberChange::Demote { nodes: vec![leaving.into(), other.into()] });
    let reason = format!("{leaving} is leaving, and of two nodes only {keeper} votes");
    Some(repair(info, goal, reason))
}

/// Iterates over the records of the permanent learners that could vote in place of `replacing`, or
/// in addition to the voters.
fn promotable_learners<'a>(
    ctx: ReplicaContext<'a>,
    info: &'a RegionStatus,
    replacing: Option<StoreId>,
) -> impl Iterator<Item = &'a MemberRecord> {
    ctx.records.iter().filter(move |record| {
        let store = StoreId::from(record.node);
        let others = info.region.peers.iter().filter(|peer| Some(peer.store) != replacing);
        record.intent == MemberIntent::Learn
            && record.state == MemberState::KeepAsLearner
            && !record.held
            && ctx.view.stores.get(&store).is_some_and(|it| it.is_eligible() && !it.stats.disk_full)
            && fills_slot(ctx.view.rules_of(info), RuleRole::Voters, others, store, ctx.view)
    })
}

/// Promotes learners that exist only for a rule, if they complete a pair of missing voters for which
/// no store is left.
fn promote_rule_learners(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    expected_voters: usize,
    reason: String,
) -> Option<CheckResult> {
    let is_free = |(id, store): (&StoreId, &StoreView)| {
        info.region.peer_on(*id).is_none()
            && !ctx.lost.contains(id)
            && store.state < StoreState::Down
    };
    let missing = 1 + expected_voters % 2;
    let learners = promotable_learners(ctx, info, None).filter(|record| record.is_for_rule);
    let nodes: Vec<_> = learners.map(|record| record.node).take(missing).collect();
    (nodes.len() == missing && !ctx.view.stores.iter().any(is_free)).then(|| {
        let reason = format!("{reason}; voters come before the rule for learners");
        repair(info, OperatorGoal::Members(MemberChange::Promote { nodes }), reason)
    })
}

/// Moves a replica off a full disk, if another store has room.
fn move_off_full_disk(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let is_full = |peer: &&Peer| {
        ctx.view.stores.get(&peer.store).is_some_and(|it| it.is_eligible() && it.stats.disk_full)
    };
    let (from, role) = info.region.peers.iter().find(is_full).map(|it| (it.store, it.role))?;
    let outcome = match role {
        Role::Learner => {
            let to = select_target_for(ctx.view, info, RuleRole::Learners, Some(from)).ok()?;
            let reason = format!("a learner is on {from}, whose disk is full");
            repair(info, OperatorGoal::move_replica(from, to), reason)
        }
        Role::Voter | Role::IncomingVoter | Role::DemotingVoter => {
            replace(ctx, info, from, "whose disk is full")
        }
    };
    // A region that cannot move may still be split, merged or improved.
    matches!(outcome, CheckResult::Repair(_)).then_some(outcome)
}

/// Returns whether the record is a learner that will become an additional voter and is not stale
/// (lagging without progress).
fn is_future_voter(record: &MemberRecord) -> bool {
    let will_vote = matches!(record.intent, MemberIntent::Vote { replacing: None });
    will_vote
        && !record.stale
        && !matches!(
            record.state,
            MemberState::KeepAsLearner
                | MemberState::Active
                | MemberState::Zombie
                | MemberState::Removed
        )
}

/// Replaces the first `lost` voter for which a target store exists. If there is no target, removes
/// a lost voter, provided that the region has more voters than required.
fn replace_lost(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    lost: &[StoreId],
    voters: usize,
) -> Option<CheckResult> {
    let (&first, mut first_blocked) = (lost.first()?, None);
    for &from in lost {
        match replace(ctx, info, from, "which is lost") {
            repair @ CheckResult::Repair(_) => return Some(repair),
            other @ (CheckResult::Healthy | CheckResult::Blocked(_)) => {
                first_blocked = first_blocked.or(Some(other))
            }
        }
    }
    let wanted = ctx.view.policy.rules.voters_at(&info.region.range.start) as usize;
    if voters <= wanted {
        return first_blocked;
    }
    let reason = format!("{voters} voters, {wanted} required, and {first} is lost");
    Some(repair(info, OperatorGoal::remove_replica(first), reason))
}

/// Chooses a voter's replacement: a caught-up learner, else any eligible store, else a learner that
/// is still catching up (which may be slow). The placement rules must allow a voter there.
fn replace(ctx: ReplicaContext<'_>, info: &RegionStatus, from: StoreId, why: &str) -> CheckResult {
    let learners = ctx.records.iter().filter(|record| {
        let store = StoreId::from(record.node);
        let has_learner = info.region.peer_on(store).is_some_and(|peer| peer.role == Role::Learner);
        let others = info.region.peers.iter().filter(|peer| peer.store != from);
        has_learner
            && !record.held
            && is_future_voter(record)
            && !ctx.lost.contains(&store)
            && !ctx.leaving.contains(&store)
            && ctx.view.stores.get(&store).is_none_or(|it| !it.stats.disk_full)
            && fills_slot(ctx.view.rules_of(info), RuleRole::Voters, others, store, ctx.view)
    });
    let is_behind = |record: &MemberRecord| {
        matches!(record.state, MemberState::Joining { .. } | MemberState::Syncing)
            || info.pending.contains(&record.peer)
    };
    let reason = format!("a voter is on {from}, {why}");
    let standby = learners.min_by_key(|record| is_behind(record));
    let new_target = replacement::select(ctx.view, info, from);
    match (standby.filter(|record| !is_behind(record) || new_target.is_err()), new_target) {
        (Some(record), _) => {
            let to = StoreId::from(record.node);
            repair(
                info,
                OperatorGoal::move_replica(from, to),
                format!("{reason}; {to} has a standby learner"),
            )
        }
        (None, Ok(to)) => repair(info, OperatorGoal::move_replica(from, to), reason),
        (None, Err(why)) => {
            // A learner that an administrator has placed is spared if waiting helps.
            let may_wait =
                why.iter().any(|(_, it)| it.is_transient() || *it == FilterReason::Unreported);
            let learner = promotable_learners(ctx, info, Some(from))
                .filter(|record| ctx.lost.contains(&from) && (record.is_for_rule || !may_wait))
                .min_by_key(|record| (!record.is_for_rule, is_behind(record)));
            match learner.map(|record| StoreId::from(record.node)) {
                Some(to) => {
                    let reason = format!("{reason}; only the learner on {to} can take over");
                    repair(info, OperatorGoal::move_replica(from, to), reason)
                }
                None => CheckResult::Blocked(format!(
                    "{reason}; no eligible store: {}",
                    describe_filtered(&why)
                )),
            }
        }
    }
}

/// Moves a replica off a leaving store, once evict-leader has moved the store's leaders. A surplus
/// voter is removed without a replacement.
fn move_off_leaving_store(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    peer: &Peer,
    voters: usize,
) -> CheckResult {
    let from = peer.store;
    if ctx.evicting.contains(&from) {
        return CheckResult::Blocked(format!("{from} is leaving: its leaders must move first"));
    }
    let wanted = ctx.view.policy.rules.voters_at(&info.region.range.start) as usize;
    if peer.role == Role::Voter && voters > wanted {
        let reason = format!("{voters} voters, {wanted} required, and {from} is leaving");
        return repair(info, OperatorGoal::remove_replica(from), reason);
    }
    if peer.role == Role::Voter {
        return replace(ctx, info, from, "which is leaving");
    }
    match select_target_for(ctx.view, info, RuleRole::Learners, Some(from)) {
        Ok(to) => repair(
            info,
            OperatorGoal::move_replica(from, to),
            format!("a learner is on {from}, which is leaving"),
        ),
        Err(_) => repair(
            info,
            OperatorGoal::remove_replica(from),
            format!("the learner on {from}, which is leaving, has no eligible target store"),
        ),
    }
}
