//! The replica checker: keeps the replicas that the rules require on stores that are in service.
//!
//! In order of priority, it:
//! 1. replaces a voter on a lost store, with a standby learner if there is one;
//! 2. removes a learner on a lost store;
//! 3. moves replicas off a leaving store, after its leaders have moved;
//! 4. adds missing replicas, and removes surplus voters in pairs;
//! 5. moves replicas that violate the rules or are poorly isolated.

use std::collections::BTreeSet;

use quorate_proto::{Peer, Role, StoreId};

use super::CheckResult;
use crate::core::filter::{better_isolated, in_words, select_surplus, select_target_for};
use crate::core::lifecycle::{Aim, MemberRecord, MemberState, ReplicaRole};
use crate::core::operators::{Draft, Goal};
use crate::core::replacement;
use crate::core::rule::RuleRole;
use crate::core::rule::fit::fit;
use crate::core::tree::RegionStatus;
use crate::core::view::ClusterView;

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
    /// The leaving stores from which evict-leader is still moving leaders.
    pub leading: &'a BTreeSet<StoreId>,
    /// The lifecycle records of the region's members.
    pub records: &'a [MemberRecord],
}

/// Checks a region's replicas and proposes the most urgent repair.
pub fn check(around: ReplicaContext<'_>, info: &RegionStatus) -> CheckResult {
    let region = &info.region;
    if info.is_joint() || !info.led {
        return CheckResult::Fine;
    }
    let voters: Vec<&Peer> = region.peers.iter().filter(|peer| peer.role == Role::Voter).collect();
    let is_lost = |peer: &&&Peer| around.lost.contains(&peer.store);
    let count = voters.iter().filter(is_lost).count();
    if count * 2 >= voters.len().max(1) {
        return CheckResult::Stuck(format!(
            "{count} of {} voters are on lost stores: the region cannot change without a quorum; \
             see `quorate recover plan`",
            voters.len()
        ));
    }
    let lost: Vec<StoreId> = voters.iter().filter(is_lost).map(|peer| peer.store).collect();
    if let Some(verdict) = replace_lost(around, info, &lost, voters.len()) {
        return verdict;
    }
    let learners = || region.peers.iter().filter(|peer| peer.role == Role::Learner);
    if let Some(gone) = learners().find(|peer| around.lost.contains(&peer.store)) {
        let from = gone.store;
        let reason = format!("the learner on {from} is on a lost store");
        return repair(info, Goal::remove_replica(from), reason);
    }
    let mut all = voters.iter().copied().chain(learners());
    if let Some(leaving) = all.find(|peer| around.leaving.contains(&peer.store)) {
        return leave(around, info, leaving, voters.len());
    }
    let rules = around.view.rules_of(info);
    let fit = fit(rules, &region.peers, around.view);
    let coming = around.records.iter().filter(|record| is_coming(record)).count();
    let wanted = region.range.start.as_ref();
    let wanted = around.view.policy.rules.voters_at(wanted) as usize;
    if voters.len() + coming < wanted {
        let reason = format!("{} of {wanted} voters", voters.len() + coming);
        return add(around, info, ReplicaRole::Standard, reason);
    }
    if let Some(from) = select_surplus(around.view, info).filter(|_| voters.len() > wanted) {
        let reason = format!("{} voters, {wanted} required", voters.len());
        return repair(info, Goal::remove_replica(from), reason);
    }
    if let Some(misplaced) = fit.misplaced.first() {
        return replace(around, info, misplaced.store, "which the placement rules do not allow");
    }
    let lacks_learners = fit
        .lacking()
        .filter(|(rule, _)| rule.role == RuleRole::Learners)
        .map(|(_, n)| n)
        .sum::<u32>();
    let syncing = around.records.iter().filter(|record| record.aim == Aim::Learn).count();
    let analytics = learners().count();
    if lacks_learners > 0 && syncing <= analytics {
        let reason = format!("the placement rules require {lacks_learners} more learners");
        return add(around, info, ReplicaRole::Analytics, reason);
    }
    // Improving isolation can wait until no other replica is being added.
    if coming == 0
        && let Some((from, to)) = better_isolated(around.view, info)
    {
        let reason = format!("the replica is better isolated on {to} than on {from}");
        return repair(info, Goal::move_replica(from, to), reason);
    }
    CheckResult::Fine
}

fn repair(info: &RegionStatus, goal: Goal, reason: String) -> CheckResult {
    let (region, epoch) = (info.region.id, info.region.epoch);
    CheckResult::Repair(Draft { region, epoch, goal, by: NAME, reason })
}

fn add(
    around: ReplicaContext<'_>,
    info: &RegionStatus,
    role: ReplicaRole,
    reason: String,
) -> CheckResult {
    let rule = match role {
        ReplicaRole::Standard => RuleRole::Voters,
        ReplicaRole::Analytics => RuleRole::Learners,
    };
    match select_target_for(around.view, info, rule, None) {
        Ok(to) => repair(info, Goal::add_replica(to, role), reason),
        Err(why) => CheckResult::Stuck(format!("{reason}; no eligible store: {}", in_words(&why))),
    }
}

/// Returns whether the record is a learner that will become an additional voter and is not stale.
fn is_coming(record: &MemberRecord) -> bool {
    let shall_vote = matches!(record.aim, Aim::Vote { replacing: None });
    shall_vote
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
    around: ReplicaContext<'_>,
    info: &RegionStatus,
    lost: &[StoreId],
    voters: usize,
) -> Option<CheckResult> {
    let (&first, mut stuck) = (lost.first()?, None);
    for &from in lost {
        match replace(around, info, from, "which is lost") {
            repair @ CheckResult::Repair(_) => return Some(repair),
            other @ (CheckResult::Fine | CheckResult::Stuck(_)) => stuck = stuck.or(Some(other)),
        }
    }
    let wanted = around.view.policy.rules.voters_at(&info.region.range.start) as usize;
    if voters <= wanted {
        return stuck;
    }
    let reason = format!("{voters} voters, {wanted} required, and {first} is lost");
    Some(repair(info, Goal::remove_replica(first), reason))
}

/// Chooses a voter's replacement: a caught-up learner, else any eligible store, else a learner that
/// is still catching up (which may be slow).
fn replace(
    around: ReplicaContext<'_>,
    info: &RegionStatus,
    from: StoreId,
    why: &str,
) -> CheckResult {
    let learners = around.records.iter().filter(|record| {
        let store = StoreId::from(record.node);
        let there = info.region.peer_on(store).is_some_and(|peer| peer.role == Role::Learner);
        there
            && !record.held
            && is_coming(record)
            && !around.lost.contains(&store)
            && !around.leaving.contains(&store)
    });
    let is_behind = |record: &MemberRecord| {
        matches!(record.state, MemberState::Joining { .. } | MemberState::Syncing)
            || info.pending.contains(&record.peer)
    };
    let reason = format!("a voter is on {from}, {why}");
    let standby = learners.min_by_key(|record| is_behind(record));
    let fresh = replacement::select(around.view, info, from);
    match (standby.filter(|record| !is_behind(record) || fresh.is_err()), fresh) {
        (Some(record), _) => {
            let to = StoreId::from(record.node);
            repair(
                info,
                Goal::move_replica(from, to),
                format!("{reason}; {to} has a standby learner"),
            )
        }
        (None, Ok(to)) => repair(info, Goal::move_replica(from, to), reason),
        (None, Err(why)) => {
            CheckResult::Stuck(format!("{reason}; no eligible store: {}", in_words(&why)))
        }
    }
}

/// Moves a replica off a leaving store, once evict-leader has moved the store's leaders. A surplus
/// voter is removed without a replacement.
fn leave(
    around: ReplicaContext<'_>,
    info: &RegionStatus,
    peer: &Peer,
    voters: usize,
) -> CheckResult {
    let from = peer.store;
    if around.leading.contains(&from) {
        return CheckResult::Stuck(format!("{from} is leaving: its leaders must move first"));
    }
    let wanted = around.view.policy.rules.voters_at(&info.region.range.start) as usize;
    if peer.role == Role::Voter && voters > wanted {
        let reason = format!("{voters} voters, {wanted} required, and {from} is leaving");
        return repair(info, Goal::remove_replica(from), reason);
    }
    if peer.role == Role::Voter {
        return replace(around, info, from, "which is leaving");
    }
    match select_target_for(around.view, info, RuleRole::Learners, Some(from)) {
        Ok(to) => repair(
            info,
            Goal::move_replica(from, to),
            format!("a learner is on {from}, which is leaving"),
        ),
        Err(_) => repair(
            info,
            Goal::remove_replica(from),
            format!("the learner on {from}, which is leaving, has no eligible target store"),
        ),
    }
}
