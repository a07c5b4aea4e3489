//! In-memory history of consistency checks.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::RegionId;
use quorate_proto::wire::placement::Condition;

use super::ConsistencyVerdict;

/// The `kind` of the status condition and of the event for replicas that differ while no checksum
/// has a majority.
pub const UNRESOLVED: &str = "replicas-differ";
/// The `kind` of the event that ends [`UNRESOLVED`].
pub const RESOLVED: &str = "replicas-differ-ended";
/// Maximum number of regions that the condition names.
const MAX_NAMED_REGIONS: usize = 5;

/// Counts verdicts, and tracks the local replicas whose last conclusive check found no majority.
#[derive(Debug, Default)]
pub struct CheckHistory {
    verdicts: BTreeMap<&'static str, u64>,
    unresolved: BTreeSet<RegionId>,
}

impl CheckHistory {
    /// Counts a check that this process led.
    pub fn count(&mut self, verdict: &ConsistencyVerdict) {
        *self.verdicts.entry(verdict.name()).or_default() += 1;
    }

    /// Returns how many checks led by this process had the verdict of that name.
    pub fn verdict_count(&self, verdict: &str) -> u64 {
        self.verdicts.get(verdict).copied().unwrap_or(0)
    }

    /// Records the verdict for a local replica. Returns true if the group entered or left the
    /// unresolved state.
    pub fn record(&mut self, group: RegionId, verdict: &ConsistencyVerdict) -> bool {
        match verdict {
            ConsistencyVerdict::Unresolved => self.unresolved.insert(group),
            ConsistencyVerdict::Consistent | ConsistencyVerdict::Divergent { .. } => {
                self.unresolved.remove(&group)
            }
            // An unresolved group stays unresolved: the replica that differed earlier may be the
            // one that did not respond to this check.
            ConsistencyVerdict::Incomplete => false,
        }
    }

    /// Forgets a replica that was removed from this process.
    pub fn forget(&mut self, group: RegionId) {
        self.unresolved.remove(&group);
    }

    /// Returns the number of groups whose replicas differ while no checksum has a majority.
    pub fn unresolved_count(&self) -> usize {
        self.unresolved.len()
    }

    /// Returns the condition that `quorate status` shows while any group is unresolved.
    pub fn condition(&self) -> Option<Condition> {
        let names = Self::group_names(&self.unresolved);
        (!self.unresolved.is_empty()).then(|| Condition {
            kind: UNRESOLVED.to_owned(),
            text: format!("has replicas that differ without a majority ({names})"),
            process: String::new(),
        })
    }

    /// Lists the first few groups, and counts the others.
    pub fn group_names(groups: &BTreeSet<RegionId>) -> String {
        let names = groups.iter().take(MAX_NAMED_REGIONS).map(|group| Self::group_name(*group));
        let names = names.collect::<Vec<_>>().join(", ");
        match groups.len().saturating_sub(MAX_NAMED_REGIONS) {
            0 => names,
            more => format!("{names} and {more} more"),
        }
    }

    /// Returns the name of a group in events and output: `r7`, or `placement`.
    pub fn group_name(group: RegionId) -> String {
        if group == RegionId(0) { "placement".to_owned() } else { group.to_string() }
    }
}
