//! Finds what a change of the rules or of the stores gives up, so that a command can ask first.
//!
//! These functions take rules as they are written, because only placement knows their
//! [resolution](super::resolve).

use std::collections::BTreeMap;

use quorate_proto::KeyRange;

use super::zones::lack_of_zones_for;
use super::{MAX_VOTERS, Rule, RuleRole, RuleScope, voter_count};

/// Returns the rules of `before` that `after` neither repeats nor edits. An edited rule has the
/// same role and keys.
pub fn dropped_rules<'a>(before: &'a [Rule], after: &[Rule]) -> Vec<&'a Rule> {
    // Adding or removing `for raw` is an edit.
    let is_alike = |one: &Rule, other: &Rule| {
        one.role == other.role && one.range == other.range && one.scope.is_comparable(&other.scope)
    };
    let count = |rules: &[Rule], rule: &Rule| rules.iter().filter(|it| is_alike(it, rule)).count();
    let is_dropped = |rule: &&Rule| {
        count(after, rule) < count(before, rule) && !after.iter().any(|it| it.is_same_as(rule))
    };
    before.iter().filter(is_dropped).collect()
}

/// Returns the number of voters of the keys that no rule singles out.
pub fn general_voters(rules: &[Rule], replicas: u32) -> u32 {
    let groups = voter_groups(rules, replicas);
    let general = groups.iter().filter(|group| is_general(&group[0]));
    general.map(|group| voter_count(group)).min().unwrap_or(replicas)
}

/// Returns whether the voters of some keys can be spread so that they survive the loss of any zone
/// on the stores with the labels `before`, but not on those with the labels `after`.
pub fn ends_zone_tolerance(
    rules: &[Rule],
    replicas: u32,
    before: &[&BTreeMap<String, String>],
    after: &[&BTreeMap<String, String>],
) -> bool {
    voter_groups(rules, replicas).iter().any(|group| {
        let rules = Vec::from_iter(group);
        lack_of_zones_for(&rules, before).is_none() && lack_of_zones_for(&rules, after).is_some()
    })
}

/// Groups the voter rules that add up, with the rule from `replicas` if it governs any keys. Leaves
/// out a group with too many voters, which can only be valid if it governs no keys.
fn voter_groups(rules: &[Rule], replicas: u32) -> Vec<Vec<Rule>> {
    let mut groups: Vec<Vec<Rule>> = Vec::new();
    for rule in rules.iter().filter(|rule| rule.role == RuleRole::Voters) {
        match groups.iter_mut().find(|group| group[0].adds_to(rule)) {
            Some(group) => group.push(rule.clone()),
            None => groups.push(vec![rule.clone()]),
        }
    }
    if !groups.iter().any(|group| is_general(&group[0])) {
        groups.push(vec![Rule::voters(replicas)]);
    }
    groups
        .retain(|group| group.iter().map(|it| it.count).fold(0, u32::saturating_add) <= MAX_VOTERS);
    groups
}

/// Returns whether a rule spans all regions. Raw and transactional keys share them, so one without
/// a range does, whichever of the two kinds it names.
fn is_general(rule: &Rule) -> bool {
    rule.range == KeyRange::default() && (rule.scope.has_raw_keys() || rule.scope == RuleScope::Txn)
}
