//! Finds the placement rules that the cluster's stores cannot satisfy, no matter how replicas are
//! moved.

use std::collections::BTreeMap;

use quorate_proto::{Peer, PeerId, Role, StoreId};

use super::fit::fit;
use super::{Rule, RuleRole, RuleSet};

/// Returns each rule that too few stores can satisfy, with the number of missing stores.
///
/// A store holds at most one replica of a region, so all rules of a key range compete for the same
/// stores. The matching therefore ignores roles.
pub fn unmet_rules<'a>(
    rules: &'a RuleSet,
    stores: &BTreeMap<StoreId, BTreeMap<String, String>>,
) -> Vec<(&'a Rule, u32)> {
    let candidate = |store: &StoreId| Peer { id: PeerId(0), store: *store, role: Role::Voter };
    let candidates: Vec<Peer> = stores.keys().map(candidate).collect();
    let mut unmet: Vec<(&Rule, u32)> = Vec::new();
    for segment in &rules.segments {
        let as_voters = |rule: &Rule| Rule { role: RuleRole::Voters, ..rule.clone() };
        let voter_rules: Vec<Rule> = segment.rules.iter().map(as_voters).collect();
        for (rule, (_, peers)) in
            segment.rules.iter().zip(fit(&voter_rules, &candidates, stores).matched)
        {
            let missing = rule.count.saturating_sub(peers.len() as u32);
            if missing > 0 && unmet.iter().all(|(known, _)| *known != rule) {
                unmet.push((rule, missing));
            }
        }
    }
    unmet
}
