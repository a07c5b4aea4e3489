//! Checks one step on the way to an end state: it must be safe for every key of its region.

use std::collections::BTreeSet;

use quorate_proto::Role as RaftRole;

use super::ViolationKind::{ForbiddenStore, TooFewVoters};
use super::{Role, Rule, Violation};

/// The stores of a region's replicas. In a joint configuration, the voters are the incoming ones.
#[derive(Clone, Debug, Default)]
pub struct Replicas {
    /// The stores with a voter.
    pub voters: BTreeSet<u64>,
    /// The stores with any other replica.
    pub learners: BTreeSet<u64>,
}

impl Replicas {
    /// Returns the replicas that a region's descriptor lists.
    pub fn of(region: &quorate_proto::Region) -> Self {
        let mut replicas = Self::default();
        for peer in &region.peers {
            match peer.role {
                RaftRole::Voter | RaftRole::IncomingVoter => replicas.voters.insert(peer.store.0),
                RaftRole::Learner | RaftRole::DemotingVoter => {
                    replicas.learners.insert(peer.store.0)
                }
            };
        }
        replicas
    }
}

/// The facts about a change of replicas that no administrator has asked for.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// The region's id.
    pub region: u64,
    /// Its replicas before the step.
    pub before: Replicas,
    /// Its replicas after the step.
    pub after: Replicas,
    /// The rules of its keys, with one entry for each group of keys that have the same rules.
    pub rules: Vec<Vec<Rule>>,
    /// The learners that an administrator has asked for, which may be promoted wherever they are.
    pub requested_learners: BTreeSet<u64>,
    /// Whether the region has lost a voter, and could not split. A store then has to suit only one
    /// group of its keys.
    pub is_emergency: bool,
}

/// Returns the violations of a step.
pub fn check_step(step: &Step) -> Vec<Violation> {
    let Step { region, before, after, .. } = step;
    let mut found = Vec::new();
    let mut report = |kind: super::ViolationKind, what: String| {
        found.push(kind.with(format!("r{region} {what}: {before:?} became {after:?}")));
    };

    let wanted = step.rules.iter().map(|rules| voters(rules)).max().unwrap_or(0);
    if after.voters.len() < before.voters.len() && after.voters.len() < wanted {
        report(TooFewVoters, format!("has keys that need {wanted} voters"));
    }
    for store in after.voters.union(&after.learners) {
        let is_added = !before.voters.contains(store) && !before.learners.contains(store);
        if is_added && !step.permits(*store, &[Role::Voter, Role::Learner]) {
            report(ForbiddenStore, format!("has keys that may not be on s{store}"));
        }
    }
    for store in after.voters.difference(&before.voters) {
        if !step.requested_learners.contains(store) && !step.permits(*store, &[Role::Voter]) {
            report(ForbiddenStore, format!("has keys that may not have a voter on s{store}"));
        }
    }
    found
}

impl Step {
    /// Returns whether the region's keys may have a replica in one of `roles` on a store.
    fn permits(&self, store: u64, roles: &[Role]) -> bool {
        let names_store = |rule: &Rule| {
            rule.count > 0 && roles.contains(&rule.role) && rule.stores.contains(&store)
        };
        let mut verdicts = self.rules.iter().map(|rules| rules.iter().any(names_store));
        if self.is_emergency { verdicts.any(|it| it) } else { verdicts.all(|it| it) }
    }
}

fn voters(rules: &[Rule]) -> usize {
    rules.iter().filter(|rule| rule.role == Role::Voter).map(|rule| rule.count).sum()
}
