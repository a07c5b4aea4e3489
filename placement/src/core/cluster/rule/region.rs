//! The rules of all keys of one region.
//!
//! A region normally lies within one segment of a [`RuleSet`]. Once the rules change, it may span
//! several until it has been split at their bounds. All its keys have the same replicas meanwhile,
//! so it needs as many voters as any of its keys do, on stores that all of them allow.

use std::collections::BTreeMap;

use quorate_proto::Region;

use super::{Rule, RuleRole, RuleSegment, RuleSet, voter_count};

/// The rules that govern the keys of a region.
#[derive(Clone, Copy, Debug)]
pub struct RegionRules<'a> {
    /// In key order; never empty.
    segments: &'a [RuleSegment],
}

impl RuleSet {
    /// Returns the rules of a region's keys.
    pub fn of_region(&self, region: &Region) -> RegionRules<'_> {
        let first = self.segment_at(&region.range.start);
        // The sentinel has no keys, and is not split at the bounds of rules.
        let starts_inside =
            |segment: &&RuleSegment| !region.is_sentinel() && region.range.contains(&segment.start);
        let further = self.segments[first + 1..].iter().take_while(starts_inside).count();
        RegionRules { segments: &self.segments[first..=first + further] }
    }
}

impl<'a> RegionRules<'a> {
    /// Returns whether the region has keys with different rules.
    pub fn are_mixed(&self) -> bool {
        self.segments.len() > 1
    }

    /// Returns the number of voters that the region needs: the highest that any of its keys need.
    pub fn voters(&self) -> usize {
        voter_count(self.leading()) as usize
    }

    /// Returns the rules of the first keys that need the most voters. The region's replicas are
    /// matched to the slots of these rules.
    pub fn leading(&self) -> &'a [Rule] {
        let mut leading = &self.segments[0].rules;
        for segment in &self.segments[1..] {
            if voter_count(&segment.rules) > voter_count(leading) {
                leading = &segment.rules;
            }
        }
        leading
    }

    /// Returns whether every key may have a replica in `role` on a store with these labels.
    ///
    /// A learner may also be wherever a voter may, because each new voter begins as one.
    pub fn allow(&self, role: RuleRole, labels: &BTreeMap<String, String>) -> bool {
        self.segments_allowing(role, labels) == self.segments.len()
    }

    /// Returns for how many of the region's segments [`Self::allow`] holds.
    pub fn segments_allowing(&self, role: RuleRole, labels: &BTreeMap<String, String>) -> usize {
        let allows = |rule: &Rule| {
            (rule.role == role || rule.role == RuleRole::Voters) && rule.allows(labels)
        };
        self.segments.iter().filter(|segment| segment.rules.iter().any(allows)).count()
    }
}
