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
//!    domains;
//! 6. removes a learner that placement no longer [needs](super::learners), if all voters are healthy.
//!
//! A repair that no store can take does not hold up the later ones.
//!
//! A region whose keys have different rules is split first, so that no replica is copied for keys
//! that do not need it. Only the replacement of a lost voter does not wait for that. While such a
//! region cannot split, the repairs obey the rules of all its keys, or else [`rescue`] it.

use std::collections::BTreeSet;

use quorate_proto::text::plural;
use quorate_proto::{Peer, Role, StoreId};

use super::learners::LearnerNeeds;
use super::{CheckResult, rescue};
use crate::core::changes::lifecycle::{
    LearnerPurpose, MemberChange, MemberIntent, MemberRecord, MemberState, ReplicaRole,
};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::fit::{Fit, fit, role_of};
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{
    better_isolated, describe_filtered, filter_isolation, has_busy_target, select_surplus,
    select_target_for,
};
use crate::core::scheduling::view::{ClusterView, StoreView};
use crate::core::scheduling::{replacement, space};

/// The checker's user-visible name.
pub const NAME: &str = "replica-checker";

/// The checker's inputs other than the region.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaContext<'a> {
    /// The cluster view.
    pub view: &'a ClusterView,
    /// Stores that are declared dead or have sent no heartbeat for too long.
    pub lost: &'a BTreeSet<StoreId>,
    /// Stores that have stopped responding, even if only a moment ago.
    pub silent: &'a BTreeSet<StoreId>,
    /// Stores that are being removed on request and are not lost.
    pub leaving: &'a BTreeSet<StoreId>,
    /// The leaving stores from which the evict-leader scheduler is still moving leaders.
    pub evicting: &'a BTreeSet<StoreId>,
    /// While three nodes shrink to two: the one that keeps the votes, and the other.
    pub shrink_roles: Option<(StoreId, StoreId)>,
    /// Whether the split checker runs, and has not just failed to split the region.
    pub may_split: bool,
    /// The lifecycle records of the region's members.
    pub records: &'a [MemberRecord],
}

impl ReplicaContext<'_> {
    /// Returns whether the region is about to be split at the bounds of its rules.
    fn awaits_split(&self, info: &RegionStatus) -> bool {
        self.may_split && self.view.region_rules(info).are_mixed()
    }
}

/// Checks a region's replicas and proposes the most urgent repair.
pub fn check(ctx: ReplicaContext<'_>, info: &RegionStatus) -> CheckResult {
    if info.is_joint() || !info.leader_reported {
        return CheckResult::Healthy;
    }
    match check_required(ctx, info) {
        repair @ CheckResult::Repair(_) => repair,
        other @ (CheckResult::Healthy | CheckResult::Blocked(_)) if ctx.awaits_split(info) => other,
        // A learner must not outlast its purpose because some rule cannot be met.
        other @ (CheckResult::Healthy | CheckResult::Blocked(_)) => {
            remove_unneeded_learner(ctx, info).unwrap_or(other)
        }
    }
}

/// Removes a learner of placement's own that is no longer needed. While a voter is unhealthy, the
/// learner is the fastest replacement, and stays.
fn remove_unneeded_learner(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let needs = LearnerNeeds { info, rules: ctx.view.rules_of(info), labels: ctx.view };
    let from = StoreId::from(*needs.unneeded(ctx.records, LearnerPurpose::Voter).first()?);
    let is_healthy = |peer: &Peer| {
        ctx.view.stores.get(&peer.store).is_some_and(StoreView::is_eligible)
            && !ctx.lost.contains(&peer.store)
            && !ctx.silent.contains(&peer.store)
            && !info.down.contains(&peer.id)
            && !info.pending.contains(&peer.id)
    };
    info.region.peers.iter().filter(|peer| peer.role == Role::Voter).all(is_healthy).then(|| {
        let reason = format!("no rule, move or missing voter needs the learner on {from}");
        repair(info, OperatorGoal::remove_replica(from), reason)
    })
}

/// Checks the replicas that the rules require.
fn check_required(ctx: ReplicaContext<'_>, info: &RegionStatus) -> CheckResult {
    let region = &info.region;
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
    if ctx.awaits_split(info) {
        return replace_lost(ctx, info, &lost, voters.len()).unwrap_or(CheckResult::Healthy);
    }
    let fit = fit(ctx.view.rules_of(info), &region.peers, ctx.view);
    let repairs: [&dyn Fn() -> Option<CheckResult>; 9] = [
        &|| replace_lost(ctx, info, &lost, voters.len()),
        &|| remove_lost_learner(ctx, info),
        &|| {
            let learners = region.peers.iter().filter(|peer| peer.role == Role::Learner);
            let all = voters.iter().copied().chain(learners);
            let leaving = all.filter(|peer| ctx.leaving.contains(&peer.store));
            first_possible(leaving.map(|it| move_off_leaving_store(ctx, info, it, voters.len())))
        },
        &|| add_voter(ctx, info, voters.len()),
        &|| {
            let why = "which the placement rules do not allow";
            first_possible(fit.misplaced.iter().map(|peer| replace(ctx, info, peer.store, why)))
        },
        &|| remove_surplus_voter(ctx, info, &fit, voters.len()),
        &|| move_off_full_disk(ctx, info),
        &|| add_learner(ctx, info, &fit),
        &|| improve_isolation(ctx, info),
    ];
    let mut outcomes = repairs.iter().filter_map(|repair| repair()).peekable();
    // An urgent repair that only has to wait must not lose its turn to a lesser one, and only the
    // replacement of a lost voter may preempt the region's operator.
    let must_wait = matches!(outcomes.peek(), Some(CheckResult::Blocked(_)))
        && (ctx.view.busy.contains(&region.id)
            || !ctx.evicting.is_empty()
            || has_busy_target(ctx.view, info));
    let outcome = if must_wait { outcomes.next() } else { first_possible(outcomes) };
    outcome.unwrap_or(CheckResult::Healthy)
}

/// Returns the first repair that is possible, or else the first outcome.
fn first_possible(mut outcomes: impl Iterator<Item = CheckResult>) -> Option<CheckResult> {
    let is_repair = |outcome: &CheckResult| matches!(outcome, CheckResult::Repair(_));
    let first = outcomes.next()?;
    Some(if is_repair(&first) { first } else { outcomes.find(is_repair).unwrap_or(first) })
}

fn remove_lost_learner(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let mut learners = info.region.peers.iter().filter(|peer| peer.role == Role::Learner);
    let from = learners.find(|peer| ctx.lost.contains(&peer.store))?.store;
    let reason = format!("the learner on {from} is on a lost store");
    Some(repair(info, OperatorGoal::remove_replica(from), reason))
}

fn add_voter(ctx: ReplicaContext<'_>, info: &RegionStatus, voters: usize) -> Option<CheckResult> {
    let may_be_promoted = |record: &&MemberRecord| {
        record.is_chosen_by_request() || ctx.view.allows(info, RuleRole::Voters, record.node.into())
    };
    let future_voters = ctx.records.iter().filter(|record| is_future_voter(record));
    let expected = voters + future_voters.filter(may_be_promoted).count();
    let wanted = ctx.view.region_rules(info).voters();
    (expected < wanted).then(|| {
        let reason = format!("{expected} of {wanted} voters");
        match add(ctx, info, ReplicaRole::Standard, reason.clone()) {
            blocked @ CheckResult::Blocked(_) => {
                promote_rule_learners(ctx, info, expected, reason).unwrap_or(blocked)
            }
            other @ (CheckResult::Healthy | CheckResult::Repair(_)) => other,
        }
    })
}

/// Removes a voter beyond the required number. If a rule cannot be met, that is a misplaced one.
fn remove_surplus_voter(
    ctx: ReplicaContext<'_>,
    info: &RegionStatus,
    fit: &Fit<'_>,
    voters: usize,
) -> Option<CheckResult> {
    let wanted = ctx.view.region_rules(info).voters();
    if voters <= wanted {
        return None;
    }
    let from = select_surplus(ctx.view, info).or(fit.misplaced.first().map(|peer| peer.store))?;
    let reason = format!("{}, {wanted} required", plural(voters, "voter"));
    Some(repair(info, OperatorGoal::remove_replica(from), reason))
}

fn add_learner(ctx: ReplicaContext<'_>, info: &RegionStatus, fit: &Fit<'_>) -> Option<CheckResult> {
    let lacking = fit.lacking().filter(|(rule, _)| rule.role == RuleRole::Learners);
    let missing: u32 = lacking.map(|(_, count)| count).sum();
    let intended = ctx.records.iter().filter(|record| record.intent == MemberIntent::Learn).count();
    let existing = info.region.peers.iter().filter(|peer| peer.role == Role::Learner).count();
    (missing > 0 && intended <= existing).then(|| {
        let reason = format!("the placement rules require {}", plural(missing, "more learner"));
        match add(ctx, info, ReplicaRole::PermanentLearner, reason) {
            blocked @ CheckResult::Blocked(_) => {
                make_room_for_learner(ctx, info).unwrap_or(blocked)
            }
            other @ (CheckResult::Healthy | CheckResult::Repair(_)) => other,
        }
    })
}

/// Moves a voter to a store where it is better isolated, once no other voter is being added.
fn improve_isolation(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let is_added = |record: &MemberRecord| is_future_voter(record) && record.has_pending_change();
    if ctx.view.policy.are_rules_lost || ctx.records.iter().any(is_added) {
        return None;
    }
    let (from, to) = better_isolated(ctx.view, info)?;
    let reason = format!("the replica is better isolated on {to} than on {from}");
    Some(repair(info, OperatorGoal::move_replica(from, to), reason))
}

/// Moves a voter away if voters occupy all stores on which a missing learner could be.
fn make_room_for_learner(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let (view, peers) = (ctx.view, &info.region.peers);
    let suits_learner = |store| view.suits(info, RuleRole::Learners, store, None);
    let mut stores = view.stores.iter().filter(|(_, store)| store.state < StoreState::Down);
    if stores.any(|(id, _)| info.region.peer_on(*id).is_none() && suits_learner(*id)) {
        return None;
    }
    let voters = peers.iter().filter(|peer| peer.role == Role::Voter).map(|peer| peer.store);
    voters.filter(|from| suits_learner(*from)).find_map(|from| {
        let to = select_target_for(view, info, RuleRole::Voters, Some(from)).ok()?;
        filter_isolation(view, info, from, to, RuleRole::Voters).is_none().then(|| {
            let reason = format!("a voter is on {from}, where the rules need a learner");
            repair(info, OperatorGoal::move_replica(from, to), reason)
        })
    })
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

/// Returns whether an operator with this proposer and goal shrinks a cluster to two nodes.
pub fn is_shrink(proposer: &str, goal: &OperatorGoal) -> bool {
    proposer == NAME && matches!(goal, OperatorGoal::Members(MemberChange::Demote { .. }))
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
        record.intent == MemberIntent::Learn
            && record.state == MemberState::KeepAsLearner
            && !record.held
            && ctx.view.stores.get(&store).is_some_and(|it| it.is_eligible() && !it.stats.disk_full)
            && ctx.view.suits(info, RuleRole::Voters, store, replacing)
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

/// Moves a replica that is part of a disk's excess, if another store has more room. Only a disk
/// that is already full is a reason to reduce the region's isolation.
fn move_off_full_disk(ctx: ReplicaContext<'_>, info: &RegionStatus) -> Option<CheckResult> {
    let view = ctx.view;
    let mut excess = info.region.peers.iter().filter(|it| space::is_excess(view, info, it.store));
    excess.find_map(|peer| {
        let (from, role) = (peer.store, role_of(peer));
        let is_full = view.stores[&from].stats.disk_full;
        let why = if is_full { "whose disk is full" } else { "whose disk is nearly full" };
        let outcome = match role {
            RuleRole::Learners => {
                let to = select_target_for(view, info, role, Some(from)).ok()?;
                let reason = format!("a learner is on {from}, {why}");
                repair(info, OperatorGoal::move_replica(from, to), reason)
            }
            RuleRole::Voters => replace(ctx, info, from, why),
        };
        // A region that cannot move may still be split, merged or improved.
        let CheckResult::Repair(candidate) = &outcome else { return None };
        let to = candidate.goal.moves_replica().1?;
        let is_allowed = is_full || filter_isolation(view, info, from, to, role).is_none();
        (is_allowed && space::relieves(view, from, to, info.stats.bytes)).then_some(outcome)
    })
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
    let wanted = ctx.view.region_rules(info).voters();
    if voters <= wanted {
        let needs_rescue = !ctx.may_split && ctx.view.region_rules(info).are_mixed();
        let rescue = needs_rescue.then(|| rescue::propose(ctx, info, first)).flatten();
        return rescue.map(CheckResult::Repair).or(first_blocked);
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
        has_learner
            && !record.held
            && is_future_voter(record)
            && !ctx.lost.contains(&store)
            && !ctx.leaving.contains(&store)
            && ctx.view.stores.get(&store).is_none_or(|it| !it.stats.disk_full)
            && ctx.view.suits(info, RuleRole::Voters, store, Some(from))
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
            let may_wait = why.iter().any(|(_, it)| it.is_worth_waiting());
            // After a split, each part may find a store of its own.
            let is_last_resort = ctx.lost.contains(&from) && !ctx.awaits_split(info);
            let learner = promotable_learners(ctx, info, Some(from))
                .filter(|record| is_last_resort && (record.is_for_rule || !may_wait))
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
    let wanted = ctx.view.region_rules(info).voters();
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
