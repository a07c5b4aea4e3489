//! Finds the rules that miss keys that they name, or cover others. Placement does not know which
//! keys exist, so a warning depends only on the rules.

use bytes::Bytes;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::RuleWarning;
use quorate_proto::{KeyRange, memcomparable};

use super::scope::GROUP_BYTES;
use super::text::{describe_range, quoted};
use super::{Rule, RuleScope, RuleSet};

const TXN: KeyKind = KeyKind::Transactional;

/// How a rule can put keys in the wrong place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleHazard {
    /// It misses transactional keys that it names.
    Misses,
    /// It covers keys that it does not name, and gives them fewer replicas or other stores than
    /// their own rules do.
    Weakens,
}

/// A warning about a rule.
#[derive(Debug)]
pub struct RuleFinding<'a> {
    rule: &'a Rule,
    /// The harm, if there is any.
    pub hazard: Option<RuleHazard>,
    /// The warning.
    pub warning: RuleWarning,
}

impl RuleSet {
    /// Returns the warnings about the rules, in their order.
    pub fn warnings(&self) -> Vec<RuleWarning> {
        self.findings().into_iter().map(|finding| finding.warning).collect()
    }

    /// Returns the first hazard of these rules that the rules `before` did not have.
    pub fn new_hazard(&self, before: &RuleSet) -> Option<RuleFinding<'_>> {
        let known = before.findings();
        self.findings().into_iter().filter(|new| new.hazard.is_some()).find(|new| {
            !known.iter().any(|old| old.hazard == new.hazard && old.rule.is_same_as(new.rule))
        })
    }

    /// Returns the warnings with their hazards, in the order of the rules.
    pub fn findings(&self) -> Vec<RuleFinding<'_>> {
        let mut findings = Vec::new();
        let mut corrected = None;
        for (index, rule) in self.user_rules.iter().enumerate() {
            let mut warn = |hazard: Option<RuleHazard>, text: String, moves: Vec<String>| {
                let text = format!("the rule `{rule}` {text}");
                let warning = RuleWarning { rule: rule.to_string(), text, moves };
                findings.push(RuleFinding { rule, hazard, warning });
            };
            let misses = Some(RuleHazard::Misses);
            if let Some(missed) = rule.missed_keys() {
                let corrected = corrected.get_or_insert_with(|| self.corrected());
                let after = &corrected.user_rules[index];
                if after.scope == RuleScope::Both {
                    let moves = corrected.governed_keys(after, &missed);
                    if !moves.is_empty() {
                        warn(
                            misses,
                            format!("misses the transactional keys {}", moves.join(", ")),
                            moves,
                        );
                    }
                } else if let Err(why) = corrected.extend(|it| it.adds_to(after)) {
                    let missed = describe_range(&missed);
                    let text = format!("misses the transactional keys {missed}");
                    warn(
                        misses,
                        format!("{text}, and cannot cover them because {why}"),
                        Vec::new(),
                    );
                }
            }
            if let Some(other) = self.user_rules.iter().find(|it| rule.takes_raw_keys_of(it)) {
                let text = format!(
                    "also covers raw keys of `{other}`, which lie among its own: if that is \
                     intended, remove `for txn`, and otherwise let `from` and `to` share their \
                     first eight bytes"
                );
                let own = self.user_rules.iter().filter(|it| it.adds_to(other));
                warn(self.hazard_to(rule, own), text, Vec::new());
            }
            let Some(extra) = rule.extra_keys() else { continue };
            let governed = self.governed_keys(rule, &extra);
            if !governed.is_empty() {
                let text = format!(
                    "also covers the transactional keys {}, which lie among its raw keys: start it \
                     at {}, or give them a rule `for txn`",
                    governed.join(", "),
                    quoted(&extra.start)
                );
                let own = self.at(&extra.start).iter().filter(|it| it.role == rule.role);
                warn(self.hazard_to(rule, own), text, Vec::new());
            }
        }
        findings
    }

    /// Returns the hazard, if any, to keys that follow `rule` in place of their `own` rules.
    fn hazard_to<'a>(
        &self,
        rule: &Rule,
        own: impl Iterator<Item = &'a Rule> + Clone,
    ) -> Option<RuleHazard> {
        let applied = self.user_rules.iter().filter(|it| it.adds_to(rule));
        let is_fewer = applied.map(|it| u64::from(it.count)).sum::<u64>()
            < own.clone().map(|it| u64::from(it.count)).sum();
        let mut conditions = own.flat_map(|it| &it.conditions);
        (is_fewer || conditions.any(|it| !rule.conditions.contains(it)))
            .then_some(RuleHazard::Weakens)
    }

    /// Describes the ranges of the transactional `keys` that `rule` governs.
    fn governed_keys(&self, rule: &Rule, keys: &KeyRange) -> Vec<String> {
        let mut found: Vec<KeyRange> = Vec::new();
        let ends = self.segments.iter().skip(1).map(|it| it.start.clone()).chain([Bytes::new()]);
        for (segment, end) in self.segments.iter().zip(ends).filter(|it| it.0.rules.contains(rule))
        {
            let held = TXN.keys_in(&KeyRange::new(segment.start.clone(), end));
            let Some(part) = held.and_then(|held| held.intersection(keys)) else { continue };
            match found.last_mut() {
                Some(last) if last.end == part.start => last.end = part.end,
                Some(_) | None => found.push(part),
            }
        }
        found.iter().map(describe_range).collect()
    }
}

impl Rule {
    /// Returns the transactional keys in the rule's range that it does not cover, unless its author
    /// has chosen that.
    pub fn missed_keys(&self) -> Option<KeyRange> {
        let is_suspect = self.scope == RuleScope::Bounds && !is_encoded_by_hand(&self.range.end);
        is_suspect.then(|| self.keys_beyond_bounds())?
    }

    /// Returns whether this is a rule for transactional keys that governs raw keys of `other`.
    fn takes_raw_keys_of(&self, other: &Rule) -> bool {
        let (start, end) = (&self.range.start, &self.range.end);
        let shares_group = start.len() >= GROUP_BYTES && end.starts_with(&start[..GROUP_BYTES]);
        self.scope == RuleScope::Txn
            && !shares_group
            && other.role == self.role
            && other.scope.has_raw_keys()
            && other.range.covers(&self.range)
    }

    /// Returns the transactional keys before the rule's range that lie within its bounds, unless
    /// its author has chosen that.
    fn extra_keys(&self) -> Option<KeyRange> {
        let start = &self.range.start;
        if self.scope.has_keyword() || start.is_empty() || is_encoded_by_hand(start) {
            return None;
        }
        TXN.keys_in(&self.range)?.intersection(&KeyRange::new(Bytes::new(), start.clone()))
    }
}

/// Returns whether a bound is the encoding of a transactional key, or at least one group from the
/// start of one. It only suppresses warnings, and never decides which keys a rule covers.
fn is_encoded_by_hand(bound: &[u8]) -> bool {
    bound.len() >= memcomparable::encoded_len(0) && memcomparable::up(bound).starts_with(bound)
}
