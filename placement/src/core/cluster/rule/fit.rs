//! Matches a region's replicas to the placement rules that govern it.
//!
//! This is a bipartite matching between replicas and slots, where each rule offers as many slots as
//! its count. A replica can fill a slot of its own role if its store meets the rule's conditions.
//! Augmenting paths (Kuhn's algorithm) find a maximum matching, so a replica that fits two rules
//! never displaces another. Regions have few replicas, so the cost is negligible.
//!
//! Unfilled slots are what the region **lacks**. Unmatched voters are **misplaced** if a voter slot
//! is unfilled, and **surplus** otherwise. Unmatched learners are listed separately, because they
//! may be joining or on standby for promotion.

use std::collections::BTreeMap;

use quorate_proto::{Peer, Role, StoreId};

use super::{Rule, RuleRole};

/// A source of store labels.
pub trait Labels {
    /// Returns a store's labels, if the store is known.
    fn labels_of(&self, store: StoreId) -> Option<&BTreeMap<String, String>>;
}

impl Labels for BTreeMap<StoreId, BTreeMap<String, String>> {
    fn labels_of(&self, store: StoreId) -> Option<&BTreeMap<String, String>> {
        self.get(&store)
    }
}

/// The assignment of replicas to rules, and the unmatched replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fit<'a> {
    /// The rules in order, each with the replicas matched to it.
    pub matched: Vec<(&'a Rule, Vec<Peer>)>,
    /// Voters that no rule needs.
    pub surplus_voters: Vec<Peer>,
    /// Voters on stores that match no open slot, while a rule still lacks a voter.
    pub misplaced: Vec<Peer>,
    /// Learners that no rule needs.
    pub surplus_learners: Vec<Peer>,
}

impl<'a> Fit<'a> {
    /// Iterates over the rules that lack replicas, with the number missing.
    pub fn lacking(&self) -> impl Iterator<Item = (&'a Rule, u32)> + '_ {
        self.matched.iter().filter_map(|(rule, peers)| {
            let missing = rule.count.saturating_sub(u32::try_from(peers.len()).unwrap_or(u32::MAX));
            (missing > 0).then_some((*rule, missing))
        })
    }

    /// Returns the number of missing voters.
    pub fn lacking_voters(&self) -> u32 {
        let voters = self.lacking().filter(|(rule, _)| rule.role == RuleRole::Voters);
        voters.map(|(_, missing)| missing).sum()
    }
}

/// Returns the role that a replica has after any joint configuration is left.
pub fn role_of(peer: &Peer) -> RuleRole {
    match peer.role {
        Role::Voter | Role::IncomingVoter => RuleRole::Voters,
        Role::Learner | Role::DemotingVoter => RuleRole::Learners,
    }
}

/// Matches replicas to rules. If there is a choice, the last replicas stay unmatched.
pub fn fit<'a>(rules: &'a [Rule], peers: &[Peer], labels: &impl Labels) -> Fit<'a> {
    let mut peers_by_rule: Vec<Vec<usize>> = vec![Vec::new(); rules.len()];
    let mut unmatched = Vec::new();
    for index in 0..peers.len() {
        let mut tried = vec![false; rules.len()];
        if !place(index, rules, peers, labels, &mut peers_by_rule, &mut tried) {
            unmatched.push(peers[index]);
        }
    }
    let matched = rules.iter().zip(peers_by_rule).map(|(rule, indices)| {
        (rule, indices.into_iter().map(|index| peers[index]).collect::<Vec<_>>())
    });
    let mut fit = Fit { matched: matched.collect(), ..Fit::default() };
    let lacks_voters = fit.lacking_voters() > 0;
    for peer in unmatched {
        match role_of(&peer) {
            RuleRole::Learners => fit.surplus_learners.push(peer),
            RuleRole::Voters if lacks_voters => fit.misplaced.push(peer),
            RuleRole::Voters => fit.surplus_voters.push(peer),
        }
    }
    fit
}

/// Finds a slot for a replica along an augmenting path, reassigning others if necessary.
fn place(
    index: usize,
    rules: &[Rule],
    peers: &[Peer],
    labels: &impl Labels,
    peers_by_rule: &mut Vec<Vec<usize>>,
    tried: &mut [bool],
) -> bool {
    let peer = &peers[index];
    let allowed = |rule: &Rule| {
        rule.role == role_of(peer)
            && labels.labels_of(peer.store).is_some_and(|labels| rule.allows(labels))
    };
    for at in 0..rules.len() {
        if tried[at] || !allowed(&rules[at]) {
            continue;
        }
        tried[at] = true;
        if peers_by_rule[at].len() < rules[at].count as usize {
            peers_by_rule[at].push(index);
            return true;
        }
        for slot in 0..peers_by_rule[at].len() {
            let occupant = peers_by_rule[at][slot];
            if place(occupant, rules, peers, labels, peers_by_rule, tried) {
                peers_by_rule[at][slot] = index;
                return true;
            }
        }
    }
    false
}

/// Returns whether a replica in `role` on `store` would fill a slot that `others` leave open.
pub fn fills_slot<'a>(
    rules: &[Rule],
    role: RuleRole,
    others: impl Iterator<Item = &'a Peer>,
    store: StoreId,
    labels: &impl Labels,
) -> bool {
    let Some(store_labels) = labels.labels_of(store) else { return false };
    let mut others = others.filter(|peer| role_of(peer) == role);
    let mut role_rules = rules.iter().filter(|rule| rule.role == role);
    // Fast path for the common case: one rule without conditions.
    if let (Some(rule), None) = (role_rules.next(), role_rules.next())
        && rule.conditions.is_empty()
    {
        return others.nth(rule.count as usize - 1).is_none();
    }
    if !rules.iter().any(|rule| rule.role == role && rule.allows(store_labels)) {
        return false;
    }
    let raft_role = match role {
        RuleRole::Voters => Role::Voter,
        RuleRole::Learners => Role::Learner,
    };
    let matched = |peers: &[Peer]| -> usize {
        fit(rules, peers, labels).matched.iter().map(|(_, peers)| peers.len()).sum()
    };
    let mut replicas: Vec<Peer> = others.copied().collect();
    let before = matched(&replicas);
    replicas.push(Peer { id: quorate_proto::PeerId(0), store, role: raft_role });
    matched(&replicas) > before
}
