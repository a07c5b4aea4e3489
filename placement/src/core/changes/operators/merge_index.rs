//! An index of merge operators by their target region.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::RegionId;

use super::Operator;

/// The source regions of each target, for merges and their rollbacks.
#[derive(Debug, Default)]
pub(super) struct MergeIndex(BTreeMap<RegionId, BTreeSet<RegionId>>);

impl MergeIndex {
    pub(super) fn add(&mut self, operator: &Operator) {
        if let Some(target) = operator.goal.merge_target() {
            self.0.entry(target).or_default().insert(operator.region);
        }
    }

    pub(super) fn remove(&mut self, operator: &Operator) {
        let Some(target) = operator.goal.merge_target() else { return };
        if let Some(sources) = self.0.get_mut(&target) {
            sources.remove(&operator.region);
            if sources.is_empty() {
                self.0.remove(&target);
            }
        }
    }

    pub(super) fn sources(&self, target: RegionId) -> impl Iterator<Item = RegionId> {
        self.0.get(&target).into_iter().flatten().copied()
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = RegionId> {
        self.0.keys().copied()
    }
}
