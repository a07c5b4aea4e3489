//! The kinds of keys that a rule covers, the region bounds that hold those keys, and which rule
//! governs where the bounds of two rules overlap.
//!
//! All kinds of keys share the regions ([`quorate_proto::keys`]), so a rule covers one or two
//! [`Span`]s of region bounds, and every key in them, whatever its kind.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::keys::{ETCD_PREFIX, KeyKind, Scope, is_shared_bound};
use quorate_proto::limits::MAX_KEY_BYTES;

use super::{BadRules, Rule};

const TXN: KeyKind = KeyKind::Transactional;
/// The length up to which a transactional key and its encoding start alike.
pub(super) const GROUP_BYTES: usize = 8;

/// The kinds of keys to which a rule's range refers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleScope {
    /// No keyword, and the range is one of region bounds, so it may miss transactional keys. Every
    /// rule that was set before cluster version 18 has this scope.
    Bounds,
    /// No keyword: raw and transactional keys.
    Both,
    /// `for raw`.
    Raw,
    /// `for txn`.
    Txn,
    /// `for etcd`.
    Etcd,
    /// `for keyspace "name"`: its raw and transactional keys.
    Keyspace {
        /// The keyspace's name.
        name: String,
        /// Its id; `None` until the name is [resolved](super::resolve).
        id: Option<u32>,
    },
}

impl RuleScope {
    /// Returns whether the scope is written with a keyword.
    pub fn has_keyword(&self) -> bool {
        match self {
            Self::Bounds | Self::Both => false,
            Self::Raw | Self::Txn | Self::Etcd | Self::Keyspace { .. } => true,
        }
    }

    /// Returns whether ranges of the two scopes can be compared as they are written.
    pub(super) fn is_comparable(&self, other: &Self) -> bool {
        self == other || (self.has_raw_keys() && other.has_raw_keys())
    }

    pub(super) fn has_raw_keys(&self) -> bool {
        match self {
            Self::Bounds | Self::Both | Self::Raw => true,
            Self::Txn | Self::Etcd | Self::Keyspace { .. } => false,
        }
    }
}

/// A range of region bounds that a rule covers.
pub(super) struct Span<'a> {
    pub(super) rule: &'a Rule,
    pub(super) bounds: KeyRange,
    /// Whether `bounds` are those of the rule's raw keys.
    is_raw: bool,
    /// The encoded keys that the rule names here, as the transactional API sees them.
    encoded_keys: Option<KeyRange>,
    /// The number of the rule's spans.
    siblings: usize,
}

impl Rule {
    /// Returns the transactional keys in the rule's range that lie beyond its raw keys, if any.
    pub(super) fn keys_beyond_bounds(&self) -> Option<KeyRange> {
        if self.range.end.is_empty() {
            return None;
        }
        TXN.keys_in(&KeyRange::new(self.range.end.clone(), Bytes::new()))?.intersection(&self.range)
    }

    /// Returns the spans that hold the rule's keys.
    pub(super) fn spans(&self) -> Result<Vec<Span<'_>>, BadRules> {
        let range = &self.range;
        let bounds: Vec<KeyRange> = match &self.scope {
            RuleScope::Bounds | RuleScope::Raw => vec![range.clone()],
            RuleScope::Both => {
                let beyond = self.keys_beyond_bounds().map(|keys| TXN.range(&keys));
                [range.clone()].into_iter().chain(beyond).collect()
            }
            RuleScope::Txn => {
                // A shared bound leaves no tiny region between this rule and one for raw keys.
                let bound =
                    |key: &Bytes| if is_shared_bound(key) { key.clone() } else { TXN.bound(key) };
                // The raw keys that start with eight given bytes precede the transactional ones, so
                // a shared start of that length would include them all.
                let start = match range.start.len() < GROUP_BYTES {
                    true => bound(&range.start),
                    false => TXN.bound(&range.start),
                };
                vec![KeyRange::new(start, bound(&range.end))]
            }
            // Leases and the gateways' other records go with the keys.
            RuleScope::Etcd if *range == KeyRange::default() => vec![TXN.prefix(ETCD_PREFIX)],
            RuleScope::Etcd => vec![KeyKind::Etcd.range(range)],
            RuleScope::Keyspace { id: Some(id), .. } => {
                Scope::Keyspace(*id).kinds().into_iter().map(|kind| kind.range(range)).collect()
            }
            RuleScope::Keyspace { name, id: None } => return Err(BadRules::Keyspace(name.clone())),
        };
        let is_too_long = |it: &KeyRange| it.start.len().max(it.end.len()) > MAX_KEY_BYTES;
        // Earlier releases accepted bounds of any length.
        if self.scope != RuleScope::Bounds && bounds.iter().any(is_too_long) {
            return Err(BadRules::LongKey);
        }
        let siblings = bounds.len();
        let span = |(index, bounds): (usize, KeyRange)| Span {
            rule: self,
            is_raw: index == 0 && self.scope.has_raw_keys(),
            encoded_keys: match self.scope == RuleScope::Both {
                true => Some(range.clone()),
                false => TXN.keys_in(&bounds),
            },
            bounds,
            siblings,
        };
        Ok(bounds.into_iter().enumerate().map(span).collect())
    }
}

impl Span<'_> {
    /// Returns `Less` if this span governs where it overlaps `other`, `Greater` if `other` does,
    /// and `Equal` if their rules add up or they do not overlap. Returns `None` if neither rule is
    /// the narrower one.
    pub(super) fn precedence(&self, other: &Self) -> Option<Ordering> {
        let overlap = self.bounds.intersection(&other.bounds);
        let Some(overlap) = overlap.filter(|_| !self.rule.adds_to(other.rule)) else {
            return Some(Ordering::Equal);
        };
        if self.rule.scope.is_comparable(&other.rule.scope)
            && let Some(order) = nesting(&self.rule.range, &other.rule.range)
        {
            return Some(order);
        }
        let keys = match TXN.keys_in(&overlap) {
            None if self.is_raw != other.is_raw => return Some(other.is_raw.cmp(&self.is_raw)),
            None => None,
            Some(_) => self.encoded_keys.as_ref().zip(other.encoded_keys.as_ref()),
        };
        if let Some(order) = keys.and_then(|(mine, theirs)| nesting(mine, theirs)) {
            return Some(order);
        }
        if self.bounds == other.bounds || keys.is_some_and(|(mine, theirs)| mine == theirs) {
            // A rule that covers nothing else is narrower, and so are bounds as they were written.
            let rank = |it: &Self| (it.siblings, it.siblings > 1 && !it.is_raw);
            return Some(rank(self).cmp(&rank(other))).filter(|order| order.is_ne());
        }
        nesting(&self.bounds, &other.bounds)
    }
}

/// Returns `Less` if `one` lies within `other` and `Greater` for the reverse, unless they are equal.
fn nesting(one: &KeyRange, other: &KeyRange) -> Option<Ordering> {
    match (other.covers(one), one.covers(other)) {
        (true, false) => Some(Ordering::Less),
        (false, true) => Some(Ordering::Greater),
        (true, true) | (false, false) => None,
    }
}
