//! Keys of no region that the leader knows, and for how long that has been so.
//!
//! A split leaves such a hole until its other half reports, and a new leader may find some among the saved
//! routes. Only one that lasts is a trouble: no client finds a route to these keys.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::KeyRange;
use quorate_proto::wire::placement::Condition;

use super::stores::SUSPECT_AFTER;
use super::tree::RegionTree;

/// The kind of the condition that names the holes.
pub const KEYS_WITHOUT_REGION: &str = "keys-without-region";
/// A hole counts after so long: by then a store has reported to a new leader or is suspected, and a replica
/// that hears no leader has told of its region.
pub const HOLE_FOR_LONG: Duration = SUSPECT_AFTER;
/// Most that the time between two looks counts for: a leader that did not run has heard no report.
const LONGEST_STEP: Duration = Duration::from_secs(2);
/// Most holes that are named.
const NAMED: usize = 3;

/// See the module.
#[derive(Debug, Default)]
pub struct Holes {
    /// In the order of their keys, with their ages.
    open: Vec<(KeyRange, Duration)>,
    looked: Instant,
}

impl Holes {
    /// The tree as it is now: linear in the number of regions. A hole that grew or shrank keeps its age.
    pub fn look(&mut self, tree: &RegionTree, now: Instant) {
        let step = now.since(std::mem::replace(&mut self.looked, now)).min(LONGEST_STEP);
        let before = std::mem::take(&mut self.open);
        let all = KeyRange::default();
        for hole in all.holes(tree.overlapping(&all).map(|info| &info.region.range)) {
            let first =
                before.partition_point(|(old, _)| !old.end.is_empty() && old.end <= hole.start);
            let same = before[first..].iter().take_while(|(old, _)| old.overlaps(&hole));
            let age = same.map(|(_, age)| *age + step).max().unwrap_or_default();
            self.open.push((hole, age));
        }
    }

    /// What the status says of those that have lasted, as of the last look.
    pub fn condition(&self) -> Option<Condition> {
        let mut lasting = self.open.iter().filter(|(_, age)| *age >= HOLE_FOR_LONG);
        let named: Vec<String> =
            lasting.by_ref().take(NAMED).map(|(keys, _)| keys.to_string()).collect();
        if named.is_empty() {
            return None;
        }
        let more = match lasting.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(Condition {
            kind: KEYS_WITHOUT_REGION.to_owned(),
            text: format!(
                "knows no region for the keys {}{more}: start stores that are away, or see \
                 `quorate recover plan`",
                named.join(", ")
            ),
            process: "placement".to_owned(),
        })
    }
}
