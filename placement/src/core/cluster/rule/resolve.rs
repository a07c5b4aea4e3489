//! Decides what a rule's text leaves open: the id of its keyspace, and whether a rule without a
//! keyword covers both kinds of keys or only its [bounds](RuleScope::Bounds).
//!
//! The placement leader decides that once, when the rules are set, and replicates the outcome
//! beside their text. This *resolution* has one word for each rule: `both`, a keyspace's id, or
//! `-`. Rules without one cover their bounds, so neither an upgrade nor a restart moves data.

use super::{BadRules, Rule, RuleScope, RuleSet};
use crate::core::cluster::keyspaces::KeyspaceRegistry;

const BOTH: &str = "both";
const AS_WRITTEN: &str = "-";

impl RuleSet {
    /// Resolves `rules`, which are to replace `self`.
    ///
    /// A rule that is set again unchanged keeps its scope, and so do the rules that add to it. Any
    /// other rule without a keyword covers both kinds of keys, unless that makes the set invalid.
    ///
    /// # Errors
    /// If a keyspace does not exist, or the rules are invalid.
    pub fn replaced_by(
        &self,
        mut rules: Vec<Rule>,
        keyspaces: &KeyspaceRegistry,
    ) -> Result<Self, BadRules> {
        for rule in &mut rules {
            if let RuleScope::Keyspace { name, id } = &mut rule.scope {
                *id = keyspaces.enabled_id(name);
            }
        }
        let is_stored = |rule: &Rule| self.user_rules.iter().any(|it| it.is_same_as(rule));
        let kept: Vec<Rule> = rules.iter().filter(|rule| is_stored(rule)).cloned().collect();
        let is_new = |rule: &Rule| !kept.iter().any(|it| it.adds_to(rule));
        if let Ok(all) = Self::new(extended(&rules, is_new), self.replicas) {
            return Ok(all);
        }
        // A rule that covers both kinds never gives up keys for another rule.
        let had_both = |rule: &Rule| {
            let both = Rule { scope: RuleScope::Both, ..rule.clone() };
            self.user_rules.iter().any(|it| it.adds_to(&both))
        };
        Ok(Self::new(extended(&rules, had_both), self.replicas)?.extend_each(is_new))
    }

    /// Returns the set in which each rule that [misses keys](Rule::missed_keys) covers them, if it
    /// can.
    #[must_use]
    pub fn corrected(&self) -> Self {
        let misses_keys = |rule: &Rule| rule.missed_keys().is_some();
        self.extend(misses_keys).unwrap_or_else(|_| self.clone().extend_each(misses_keys))
    }

    /// Returns the resolution, or an empty string if the text says everything.
    pub fn resolution(&self) -> String {
        let word = |rule: &Rule| match &rule.scope {
            RuleScope::Both => BOTH.to_owned(),
            RuleScope::Keyspace { id: Some(id), .. } => id.to_string(),
            RuleScope::Bounds
            | RuleScope::Raw
            | RuleScope::Txn
            | RuleScope::Etcd
            | RuleScope::Keyspace { id: None, .. } => AS_WRITTEN.to_owned(),
        };
        let words: Vec<String> = self.user_rules.iter().map(word).collect();
        if words.iter().all(|word| word == AS_WRITTEN) { String::new() } else { words.join(" ") }
    }

    /// Rebuilds a set from its text and its [resolution](Self::resolution).
    ///
    /// # Errors
    /// If a rule cannot be parsed, or the set is invalid.
    pub fn restore(text: &str, resolution: &str, replicas: u32) -> Result<Self, BadRules> {
        let mut rules = Rule::parse_all(text)?;
        for (rule, word) in rules.iter_mut().zip(resolution.split(' ')) {
            if let RuleScope::Keyspace { id, .. } = &mut rule.scope {
                *id = word.parse().ok();
            } else if word == BOTH && rule.scope == RuleScope::Bounds {
                rule.scope = RuleScope::Both;
            }
        }
        Self::new(rules, replicas)
    }

    /// Extends the chosen rules to both kinds of keys.
    pub(super) fn extend(&self, is_chosen: impl Fn(&Rule) -> bool) -> Result<Self, BadRules> {
        Self::new(extended(&self.user_rules, is_chosen), self.replicas)
    }

    /// Extends the chosen rules one range at a time, and skips those that make the set invalid.
    fn extend_each(mut self, is_chosen: impl Fn(&Rule) -> bool) -> Self {
        for index in 0..self.user_rules.len() {
            let rule = &self.user_rules[index];
            if rule.scope == RuleScope::Bounds
                && is_chosen(rule)
                && let Ok(set) = self.extend(|it| it.adds_to(rule))
            {
                self = set;
            }
        }
        self
    }
}

fn extended(rules: &[Rule], is_chosen: impl Fn(&Rule) -> bool) -> Vec<Rule> {
    let extend = |rule: &Rule| match rule.scope == RuleScope::Bounds && is_chosen(rule) {
        true => Rule { scope: RuleScope::Both, ..rule.clone() },
        false => rule.clone(),
    };
    rules.iter().map(extend).collect()
}

impl Rule {
    /// Returns whether the rules differ at most in the order of their conditions.
    pub(super) fn is_same_as(&self, other: &Rule) -> bool {
        let has_all = |a: &Rule, b: &Rule| b.conditions.iter().all(|it| a.conditions.contains(it));
        self.adds_to(other)
            && self.count == other.count
            && has_all(self, other)
            && has_all(other, self)
    }
}
