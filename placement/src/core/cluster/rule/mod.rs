//! Placement rules: how many replicas a key range has, in which role, and on which stores.
//!
//! A rule applies to one role in one key range: `3 voters`, or
//! `1 learner from "a" to "b" where tier=analytics`. Rules with the same role and range add up: two
//! voters in one zone and one in another take two rules. Ranges must be nested or disjoint. **For
//! each role, the narrowest range with a rule for that role governs a key**, so a narrow learner
//! rule keeps the voters of the enclosing range. Without a voter rule, the cluster setting
//! `replicas` gives the number of voters.
//!
//! A rule's range consists of keys as people type them. Its [`RuleScope`] says of which kinds they
//! are, and so which region bounds hold them. [`resolve`] chooses the scope of a rule without a
//! keyword, and [`RuleSet::warnings`] names the rules that miss keys.
//!
//! A [`RuleSet`] is parsed and validated once ([`text`]), and divides the region bounds into
//! segments with the same rules. All its lookups take region bounds. A region that spans a segment
//! boundary is split there ([`RuleSet::split_keys`]), and until then obeys the rules of all its keys
//! ([`RegionRules`]).
//! [`fit`] finds a region's missing, surplus and misplaced replicas.

pub mod fit;
pub mod losses;
mod region;
pub mod resolve;
mod scope;
pub mod text;
pub mod unmet;
mod warning;
pub mod zones;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::{KeyRange, keys};
use thiserror::Error;

pub use self::region::RegionRules;
pub use self::scope::RuleScope;
use self::scope::Span;
pub use self::warning::{RuleFinding, RuleHazard};

/// Maximum number of rules in a cluster.
pub const MAX_RULES: usize = 64;
/// Maximum number of voters per region. More add cost but little fault tolerance.
pub const MAX_VOTERS: u32 = 7;
/// Maximum number of learners per region that rules may require.
pub const MAX_LEARNERS: u32 = 8;

/// The replica role that a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RuleRole {
    /// Voting replicas.
    Voters,
    /// Permanent non-voting replicas.
    Learners,
}

/// A constraint on a store's labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The store has the label, with one of these values.
    In(String, BTreeSet<String>),
    /// The store lacks the label, or has a value other than these.
    NotIn(String, BTreeSet<String>),
    /// The store has the label.
    Has(String),
    /// The store lacks the label.
    Lacks(String),
}

impl Condition {
    /// Returns whether a store with these labels meets the condition.
    pub fn holds(&self, labels: &BTreeMap<String, String>) -> bool {
        match self {
            Condition::In(name, values) => {
                labels.get(name).is_some_and(|value| values.contains(value))
            }
            Condition::NotIn(name, values) => {
                labels.get(name).is_none_or(|value| !values.contains(value))
            }
            Condition::Has(name) => labels.contains_key(name),
            Condition::Lacks(name) => !labels.contains_key(name),
        }
    }
}

/// A placement rule. [`text`] parses and formats it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The role of the replicas.
    pub role: RuleRole,
    /// The number of replicas; at least 1.
    pub count: u32,
    /// The kinds of keys that the rule covers.
    pub scope: RuleScope,
    /// The keys that the rule covers, as they are written.
    pub range: KeyRange,
    /// The conditions that a store must all meet. If empty, any store qualifies.
    pub conditions: Vec<Condition>,
}

impl Rule {
    /// Creates a rule for `count` voters on any stores, for all keys.
    pub fn voters(count: u32) -> Self {
        let (scope, range) = (RuleScope::Bounds, KeyRange::default());
        Self { role: RuleRole::Voters, count, scope, range, conditions: Vec::new() }
    }

    /// Returns whether the rules are for the same role and keys, so that their counts add up.
    fn adds_to(&self, other: &Rule) -> bool {
        self.role == other.role && self.scope == other.scope && self.range == other.range
    }

    /// Returns whether a store with these labels may hold a replica under this rule.
    pub fn allows(&self, labels: &BTreeMap<String, String>) -> bool {
        self.conditions.iter().all(|condition| condition.holds(labels))
    }
}

/// An error in a set of placement rules.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum BadRules {
    #[error(
        "{rule:?} is not a valid placement rule: {why}; write one as `3 voters` or \
         `1 learner from \"a\" to \"b\" where tier=analytics, zone!=x|y`"
    )]
    Text { rule: String, why: String },
    #[error("a cluster has at most {MAX_RULES} placement rules, not {0}")]
    TooMany(usize),
    #[error(
        "the ranges {0} and {1} partly overlap: let one contain the other, or make them disjoint"
    )]
    Crossing(String, String),
    #[error(
        "the keys of `{0}` and of `{1}` share regions, and neither rule is narrower: let one range \
         contain the other, or make them disjoint"
    )]
    SharedRegions(String, String),
    #[error(
        "a key is too long for a region's bound, which has at most {MAX_KEY_BYTES} bytes after \
         encoding: use shorter keys"
    )]
    LongKey,
    #[error("there is no keyspace {0:?}; `quorate keyspace list` shows the keyspaces")]
    Keyspace(String),
    #[error(
        "{0} would have {1} voters: a region has 1, 3, 5 or 7, as even counts add no fault tolerance"
    )]
    Voters(String, u32),
    #[error("{0} would have {1} learners: rules may require at most {MAX_LEARNERS}")]
    Learners(String, u32),
}

/// A key range within which the same rules apply.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RuleSegment {
    start: Bytes,
    rules: Vec<Rule>,
}

/// A validated set of placement rules, indexed by key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleSet {
    /// The rules as the user gave them.
    user_rules: Vec<Rule>,
    /// In key order; the first starts at the empty key.
    segments: Vec<RuleSegment>,
    /// The number of voters for keys without a voter rule.
    replicas: u32,
}

impl RuleSet {
    /// Creates a rule set with `replicas` voters for every region, on any stores.
    ///
    /// # Errors
    /// If `replicas` is even, 0 or too large.
    pub fn of_replicas(replicas: u32) -> Result<Self, BadRules> {
        Self::new(Vec::new(), replicas)
    }

    /// Validates the rules. Keys without a voter rule get `replicas` voters.
    ///
    /// # Errors
    /// If there are too many rules, ranges partly overlap, or a replica count or a key is invalid.
    pub fn new(given: Vec<Rule>, replicas: u32) -> Result<Self, BadRules> {
        if given.len() > MAX_RULES {
            return Err(BadRules::TooMany(given.len()));
        }
        let mut spans = Vec::new();
        for rule in &given {
            spans.extend(rule.spans()?);
        }
        check_nesting(&spans)?;
        // An empty end is the same as the first start.
        let mut starts = BTreeSet::from([Bytes::new()]);
        starts.extend(spans.iter().flat_map(|it| [it.bounds.start.clone(), it.bounds.end.clone()]));
        let mut segments: Vec<RuleSegment> = Vec::new();
        for start in starts {
            let mut rules = most_specific_rules(&spans, RuleRole::Voters, &start);
            if rules.is_empty() {
                rules.push(Rule::voters(replicas));
            }
            rules.extend(most_specific_rules(&spans, RuleRole::Learners, &start));
            check_counts(&start, &rules)?;
            if segments.last().is_none_or(|before| before.rules != rules) {
                segments.push(RuleSegment { start, rules });
            }
        }
        Ok(Self { user_rules: given, segments, replicas })
    }

    /// Returns the rules as the user gave them, without the default from `replicas`.
    pub fn user_rules(&self) -> &[Rule] {
        &self.user_rules
    }

    /// Returns the first rule that names the keyspace with this id.
    pub fn for_keyspace(&self, keyspace: u32) -> Option<&Rule> {
        let mut rules = self.user_rules.iter();
        rules.find(|it| matches!(it.scope, RuleScope::Keyspace { id, .. } if id == Some(keyspace)))
    }

    /// Returns the rules that govern a bound, voter rules first. Never empty.
    pub fn at(&self, key: &[u8]) -> &[Rule] {
        &self.segments[self.segment_at(key)].rules
    }

    /// Returns the index of the segment that contains a bound.
    fn segment_at(&self, key: &[u8]) -> usize {
        // The first segment starts at the empty key, so at least one starts at or before `key`.
        self.segments.partition_point(|segment| segment.start.as_ref() <= key) - 1
    }

    /// Iterates over the rules of each key range, as [`Self::at`] returns them.
    pub fn by_range(&self) -> impl Iterator<Item = &[Rule]> {
        self.segments.iter().map(|segment| &segment.rules[..])
    }

    /// Returns the required number of voters at a bound.
    pub fn voters_at(&self, key: &[u8]) -> u32 {
        voter_count(self.at(key))
    }

    /// Returns the lowest number of voters that the user's rules give any keys. `replicas` has no
    /// effect on those keys.
    pub fn fewest_ruled_voters(&self) -> Option<u32> {
        let is_given =
            |rule: &Rule| rule.role == RuleRole::Voters && self.user_rules.contains(rule);
        let ruled = self.segments.iter().filter(|segment| segment.rules.iter().any(is_given));
        ruled.map(|segment| self.voters_at(&segment.start)).min()
    }

    /// Returns the required number of voters, if it is the same for all keys.
    pub fn uniform_voters(&self) -> Option<u32> {
        let voters = self.voters_at(b"");
        let mut segments = self.segments.iter();
        segments.all(|segment| self.voters_at(&segment.start) == voters).then_some(voters)
    }

    /// Returns whether any rule allows a store with these labels to hold replicas in `role`.
    pub fn may_use(&self, role: RuleRole, labels: &BTreeMap<String, String>) -> bool {
        let mut rules = self.segments.iter().flat_map(|segment| &segment.rules);
        rules.any(|rule| rule.role == role && rule.allows(labels))
    }

    /// Returns the rule boundaries inside `range`, at which a region with that range must be split.
    pub fn split_keys(&self, range: &KeyRange) -> Vec<Bytes> {
        let starts = self.segments.iter().map(|segment| &segment.start);
        starts.filter(|start| range.can_split_at(start)).cloned().collect()
    }
}

/// Returns the number of voters that the rules of one segment ask for.
fn voter_count(rules: &[Rule]) -> u32 {
    rules.iter().filter(|rule| rule.role == RuleRole::Voters).map(|rule| rule.count).sum()
}

/// Checks that one of any two rules for the same keys is the narrower one, unless they add up.
fn check_nesting(spans: &[Span<'_>]) -> Result<(), BadRules> {
    for (index, span) in spans.iter().enumerate() {
        for other in &spans[index + 1..] {
            let (one, two) = (span.rule, other.rule);
            let (a, b) = (&one.range, &two.range);
            if one.scope.is_comparable(&two.scope) && a.overlaps(b) && !a.covers(b) && !b.covers(a)
            {
                return Err(BadRules::Crossing(a.to_string(), b.to_string()));
            }
            if one.role == two.role && span.precedence(other).is_none() {
                return Err(BadRules::SharedRegions(one.to_string(), two.to_string()));
            }
        }
    }
    Ok(())
}

/// Returns the narrowest rules for `role` that cover `bound`.
fn most_specific_rules(spans: &[Span<'_>], role: RuleRole, bound: &[u8]) -> Vec<Rule> {
    let covering = spans.iter().filter(|it| it.rule.role == role && it.bounds.contains(bound));
    let narrowest = covering.clone().min_by(|a, b| a.precedence(b).unwrap_or(Ordering::Equal));
    let Some(narrowest) = narrowest else { return Vec::new() };
    covering.filter(|it| it.rule.adds_to(narrowest.rule)).map(|it| it.rule.clone()).collect()
}

fn check_counts(start: &[u8], rules: &[Rule]) -> Result<(), BadRules> {
    let total = |role| {
        let counts = rules.iter().filter(|rule| rule.role == role).map(|rule| rule.count);
        counts.fold(0, u32::saturating_add)
    };
    let place = || match start {
        [] => "the first region".to_owned(),
        start => format!("the region that begins at {}", keys::show(start)),
    };
    let voters: u32 = total(RuleRole::Voters);
    if voters.is_multiple_of(2) || voters > MAX_VOTERS {
        return Err(BadRules::Voters(place(), voters));
    }
    let learners = total(RuleRole::Learners);
    if learners > MAX_LEARNERS {
        return Err(BadRules::Learners(place(), learners));
    }
    Ok(())
}
