//! Checks one region: its replicas against its rules, their spread over zones, and its leader.

use std::collections::BTreeSet;

use super::ViolationKind::{BadLeader, MissingReplica, PoorSpread, SurplusReplica};
use super::{Condition, EndState, Region, Role, Rule, Violation};

type Stores = BTreeSet<u64>;

/// Checks that a region has the replicas that are asked for and possible, and no others.
pub(super) fn check_members(state: &EndState, region: &Region) -> Option<Violation> {
    let [voters, learners] = [&region.voters, &region.learners].map(|it| not_lost(state, it));
    let (free, wanted) = (targets(state, region), region.wanted(Role::Voter));
    let missing = |what| Some(MissingReplica.with(format!("{region} lacks {what}")));
    if region.voters.len() > wanted || region.voters.len().is_multiple_of(2) {
        return Some(SurplusReplica.with(format!("{region} should have {wanted} voters")));
    }
    if !not_lost(state, &region.requested_learners).is_subset(&(&voters | &learners)) {
        return missing("a requested learner");
    }
    let placed = &learners - &region.requested_learners;
    let filled = region.filled(Role::Voter, &voters);
    let promotable = placed.iter().filter(|id| !state.stores[*id].is_nearly_full());
    let possible =
        region.filled(Role::Voter, &voters.union(&free).chain(promotable).copied().collect());
    // Voters are added in pairs, so the last of an even number stands by as a learner.
    let is_unpaired = possible == region.voters.len() + 1;
    if filled + usize::from(is_unpaired) < possible {
        return missing("a voter on a permitted store");
    }
    let standbys = region.filled(Role::Voter, &(&voters | &learners)) - filled;
    if is_unpaired && standbys == 0 {
        return missing("a standby");
    }
    let for_rules = region.filled(Role::Learner, &learners);
    if for_rules < region.filled(Role::Learner, &(&learners | &free)) {
        return missing("a learner on a permitted store");
    }
    let explained = region.filled(Role::Learner, &placed) + standbys;
    // A spare copy stays until all voters are healthy, on stores that remain in the cluster.
    let is_in_doubt =
        |id: &u64| matches!(state.condition(*id), Condition::Failing | Condition::Leaving);
    let is_at_risk = voters != region.voters || voters.iter().any(is_in_doubt);
    (!is_at_risk && (placed.len() > explained || learners != region.learners))
        .then(|| SurplusReplica.with(format!("{region} has a learner without a reason")))
}

/// Checks that no move of a voter improves the spread over zones.
pub(super) fn check_spread(state: &EndState, region: &Region) -> Option<Violation> {
    let current = pairs_sharing_a_zone(state, &region.voters);
    let (from, to) = moves(state, region, Role::Voter).into_iter().find(|(from, to)| {
        pairs_sharing_a_zone(state, &replaced(&region.voters, *from, *to)) < current
    })?;
    Some(PoorSpread.with(format!("{region} could move from s{from} to s{to}")))
}

/// Checks that a working store leads the region, if one can.
pub(super) fn check_leader(state: &EndState, region: &Region) -> Option<Violation> {
    let works = |store: &u64| state.condition(*store) == Condition::Up;
    let has_quorum = not_lost(state, &region.voters).len() * 2 > region.voters.len();
    let leader = region.leader.map(|store| (store, state.condition(store)));
    (has_quorum && region.voters.iter().any(works) && !region.leader.iter().any(works))
        .then(|| BadLeader.with(format!("{region} is led by {leader:?}")))
}

/// Returns whether there are enough stores for all rules of a region, whatever their disks hold.
pub(super) fn is_satisfiable(state: &EndState, region: &Region) -> bool {
    let stores = not_lost(state, &state.stores.keys().copied().collect());
    let rules: Vec<&Rule> = region.rules.iter().collect();
    most_replicas(&rules, &stores) == region.wanted(Role::Voter) + region.wanted(Role::Learner)
}

/// Returns the moves, as (from, to), that harm neither the rules nor the spread over zones.
pub(super) fn moves(state: &EndState, region: &Region, role: Role) -> Vec<(u64, u64)> {
    let (before, targets) = (region.replicas(role), targets(state, region));
    // A learner that no rule permits is a standby, and has no place on the rules' stores.
    let is_permitted = |id: &&u64| role == Role::Voter || region.filled(role, &[**id].into()) > 0;
    let sources = before.difference(&region.requested_learners).filter(is_permitted);
    let all = sources.flat_map(|from| targets.iter().map(move |to| (*from, *to)));
    all.filter(|(from, to)| {
        let after = replaced(before, *from, *to);
        region.filled(role, &after) == after.len()
            && pairs_sharing_a_zone(state, &after) <= pairs_sharing_a_zone(state, before)
    })
    .collect()
}

impl Region {
    pub(super) fn replicas(&self, role: Role) -> &Stores {
        match role {
            Role::Voter => &self.voters,
            Role::Learner => &self.learners,
        }
    }

    pub(super) fn wanted(&self, role: Role) -> usize {
        self.rules.iter().filter(|rule| rule.role == role).map(|rule| rule.count).sum()
    }

    /// Returns how many of the wanted replicas in `role` these stores can hold.
    fn filled(&self, role: Role, stores: &Stores) -> usize {
        most_replicas(&Vec::from_iter(self.rules.iter().filter(|it| it.role == role)), stores)
    }
}

/// Returns how many of the rules' replicas fit on `stores`, one on each. By Hall's theorem, as many
/// are left over as in the subset of the rules that is shortest of stores.
fn most_replicas(rules: &[&Rule], stores: &Stores) -> usize {
    let shortage = |subset: usize| {
        let chosen = (0..rules.len()).filter(|at| (subset >> at) & 1 == 1).map(|at| rules[at]);
        let permitted = stores.iter().filter(|id| chosen.clone().any(|it| it.stores.contains(id)));
        chosen.clone().map(|rule| rule.count).sum::<usize>().saturating_sub(permitted.count())
    };
    let wanted: usize = rules.iter().map(|rule| rule.count).sum();
    wanted - (0..1 << rules.len()).map(shortage).max().unwrap_or(0)
}

/// Returns the stores that could receive a replica of the region, if the rules permit it.
fn targets(state: &EndState, region: &Region) -> Stores {
    let able = state.stores.iter().filter(|(_, store)| store.can_receive(region)).map(|it| *it.0);
    able.filter(|id| !region.voters.contains(id) && !region.learners.contains(id)).collect()
}

fn not_lost(state: &EndState, stores: &Stores) -> Stores {
    stores.iter().copied().filter(|id| state.condition(*id) != Condition::Lost).collect()
}

fn replaced(stores: &Stores, from: u64, to: u64) -> Stores {
    stores.iter().map(|id| if *id == from { to } else { *id }).collect()
}

fn pairs_sharing_a_zone(state: &EndState, stores: &Stores) -> usize {
    let zone = |id: &u64| state.stores.get(id).map(|store| &store.zone);
    stores.iter().map(|one| stores.range(..*one).filter(|it| zone(it) == zone(one)).count()).sum()
}
