//! Checks where regions end: wherever the rules for their keys change, and not around nothing.

use std::collections::BTreeSet;

use super::{Condition, EndState, Region, Role, Violation, ViolationKind};

/// An empty region must merge with a neighbour of at most this size.
const SMALL_BYTES: u64 = 40 << 20;

/// The facts about the keys of a region.
#[derive(Clone, Debug, Default)]
pub struct Extent {
    /// The region's id.
    pub id: u64,
    /// The size of one replica, including old versions.
    pub bytes: u64,
    /// For each of its keys, an identifier of the rules that apply to that key.
    pub rules: BTreeSet<usize>,
    /// Whether it has had the time to merge, and neither its replicas nor its load prevent that.
    pub may_merge: bool,
}

impl Region {
    /// Returns whether the region is idle, has all its voters on working stores, and has no learner
    /// that an administrator wants for its keys alone.
    pub fn can_merge(&self, state: &EndState) -> bool {
        let is_up = |store: &u64| state.condition(*store) == Condition::Up;
        !self.is_sentinel
            && self.load_percent == 0
            && self.requested_learners.is_empty()
            && super::replicas::is_satisfiable(state, self)
            && self.voters.len() == self.wanted(Role::Voter)
            && self.voters.iter().chain(&self.learners).all(is_up)
    }
}

/// Returns the violations among regions that are given in key order.
pub fn check_bounds(regions: &[Extent]) -> Vec<Violation> {
    let mixed = regions.iter().filter(|region| region.rules.len() > 1).map(|region| {
        ViolationKind::MixedRules.with(format!("r{} has keys with different rules", region.id))
    });
    let unmerged = regions.iter().zip(regions.iter().skip(1)).filter(|(left, right)| {
        left.may_merge
            && right.may_merge
            && left.rules == right.rules
            && left.bytes.min(right.bytes) == 0
            && left.bytes.max(right.bytes) <= SMALL_BYTES
    });
    let describe = |it: &Extent| format!("r{} ({} MiB)", it.id, it.bytes >> 20);
    let unmerged = unmerged.map(|(left, right)| {
        ViolationKind::UnmergedRegion.with(format!("{} and {}", describe(left), describe(right)))
    });
    mixed.chain(unmerged).collect()
}
