//! Checks that the voters of a store that is to be removed have somewhere to go, under the placement
//! rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::{NodeId, Peer, PeerId, Role, StoreId};

use super::store::RemoveRefusal;
use crate::core::changes::lifecycle::MemberIntent;
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::fit::fit;
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::facts::Facts;
use crate::core::leader::running::RunningChanges;
use crate::core::scheduling::filter::{FilterReason, describe_filtered, filter_store};
use crate::core::scheduling::view::ClusterView;

/// The stores that remain after a removal.
#[derive(Clone, Copy)]
pub(super) struct Remaining<'a> {
    pub(super) stores: &'a BTreeSet<StoreId>,
    /// Whether they are two nodes, of which one gets the votes of each region with three voters.
    pub(super) is_shrink: bool,
}

/// Checks that all voters on `from` could eventually move to `others`.
pub(super) fn check_targets(
    facts: &Facts<'_>,
    changes: &RunningChanges,
    view: &ClusterView,
    (from, is_lost): (StoreId, bool),
    Remaining { stores: others, is_shrink }: Remaining<'_>,
) -> Result<(), RemoveRefusal> {
    let parts = facts.tree.hosted_by(from).flat_map(|info| parts_by_rule(view, info));
    for part in parts {
        let info = part.as_ref();
        // Use the roles as they will be after any joint change completes.
        let will_vote = |peer: &Peer| match peer.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::Learner | Role::DemotingVoter => false,
        };
        let votes_on = |store| info.region.peer_on(store).is_some_and(will_vote);
        let voters = info.region.peers.iter().filter(|peer| will_vote(peer)).count();
        if !votes_on(from) {
            continue;
        }
        if voters > facts.target_voters(info) {
            // The voter is not replaced. But the rules may be new, and need this very store.
            if !is_lost && is_needed_by_rules(view, info, from, others) {
                return Err(no_eligible_store(view, info, from, &mismatches(view, info, others)));
            }
            continue;
        }
        if is_shrink && voters == MIN_REDUNDANT_NODES {
            // Placement's own group decides later which of the two nodes keeps the vote.
            let mismatches = mismatches(view, info, others);
            if !mismatches.is_empty() {
                return Err(no_eligible_store(view, info, from, &mismatches));
            }
            continue;
        }
        let has_store_without_voter = others.iter().any(|other| !votes_on(*other));
        if !has_store_without_voter || others.len() < voters {
            let region = info.region.id;
            return Err(RemoveRefusal::TooFewStores { store: from, region, voters });
        }
        check_target(changes, view, info, (from, is_lost), others)?;
    }
    Ok(())
}

/// Checks that the voter on `from` could eventually move to one of `others`, after running
/// changes finish. Transient filters are ignored.
fn check_target(
    changes: &RunningChanges,
    view: &ClusterView,
    info: &RegionStatus,
    (from, is_lost): (StoreId, bool),
    others: &BTreeSet<StoreId>,
) -> Result<(), RemoveRefusal> {
    let records = changes.lifecycles().of(info.region.id);
    let is_permanent_learner = |peer: &Peer| {
        let node = NodeId::from(peer.store);
        records.iter().any(|record| record.node == node && record.intent == MemberIntent::Learn)
    };
    // A learner that will be promoted or removed does not rule out its store as a target, and
    // any learner takes over from a lost voter.
    let mut after_changes = info.clone();
    after_changes.region.peers.retain(|peer| match peer.role {
        Role::Voter | Role::IncomingVoter => true,
        Role::Learner => !is_lost && is_permanent_learner(peer),
        Role::DemotingVoter => false,
    });
    let role = RuleRole::Voters;
    let mut filtered = Vec::new();
    for store in others {
        let Some(store_view) = view.stores.get(store) else { continue };
        match filter_store(view, &after_changes, store_view, role, Some(from))
            .filter(FilterReason::is_permanent)
        {
            None => return Ok(()),
            Some(why) => filtered.push((*store, why)),
        }
    }
    Err(no_eligible_store(view, info, from, &filtered))
}

/// Returns whether `others` can fill fewer voter slots of a region's rules without `from`.
fn is_needed_by_rules(
    view: &ClusterView,
    info: &RegionStatus,
    from: StoreId,
    others: &BTreeSet<StoreId>,
) -> bool {
    let rules = view.rules_of(info);
    if rules.iter().all(|rule| rule.role != RuleRole::Voters || rule.conditions.is_empty()) {
        return false;
    }
    let voter_on = |store: StoreId| Peer { id: PeerId(0), store, role: Role::Voter };
    let mut voters = Vec::from_iter(others.iter().copied().map(voter_on));
    let lacking_without = fit(rules, &voters, view).lacking_voters();
    voters.push(voter_on(from));
    fit(rules, &voters, view).lacking_voters() < lacking_without
}

/// Returns those of `stores` on which the rules allow no voter of a region.
fn mismatches(
    view: &ClusterView,
    info: &RegionStatus,
    stores: &BTreeSet<StoreId>,
) -> Vec<(StoreId, FilterReason)> {
    let forbidden = stores.iter().filter(|store| !view.allows(info, RuleRole::Voters, **store));
    forbidden.map(|store| (*store, FilterReason::RuleMismatch)).collect()
}

fn no_eligible_store(
    view: &ClusterView,
    info: &RegionStatus,
    store: StoreId,
    filtered: &[(StoreId, FilterReason)],
) -> RemoveRefusal {
    let rules = view.rules_of(info).iter().map(ToString::to_string).collect::<Vec<_>>();
    let rules = rules.join("; ");
    let why = describe_filtered(filtered);
    RemoveRefusal::NoEligibleStore { store, region: info.region.id, rules, why }
}

/// Returns the parts that a region will have once it is split at the bounds of its rules.
fn parts_by_rule(view: &ClusterView, info: &Arc<RegionStatus>) -> Vec<Arc<RegionStatus>> {
    if !view.region_rules(info).are_mixed() {
        return vec![Arc::clone(info)];
    }
    let mut parts = Vec::new();
    let mut rest = RegionStatus::clone(info);
    for bound in view.policy.rules.split_keys(&info.region.range) {
        let mut part = rest.clone();
        part.region.range.end = bound.clone();
        rest.region.range.start = bound;
        parts.push(Arc::new(part));
    }
    parts.push(Arc::new(rest));
    parts
}
