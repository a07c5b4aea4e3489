//! Tracks holes: key ranges that no known region covers.
//!
//! A split leaves a hole until the new region is reported, and a new leader may find holes in the
//! persisted region metadata. Only a lasting hole is a problem: clients cannot route to its keys.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::KeyRange;
use quorate_proto::keys::show_range;
use quorate_proto::wire::placement::Condition;

use crate::core::cluster::stores::SUSPECT_AFTER;
use crate::core::cluster::tree::RegionTree;

/// The kind of the status condition that lists the holes.
pub const KEYS_WITHOUT_REGION: &str = "keys-without-region";
/// A hole is reported after this long. By then each store has reported to a new leader or counts as
/// unresponsive, and each replica without a leader has reported its region.
pub const REPORT_HOLE_AFTER: Duration = SUSPECT_AFTER;
/// Maximum age that one scan adds to a hole, so that time in which the leader was paused (and could
/// receive no reports) does not count.
const MAX_AGE_STEP: Duration = Duration::from_secs(2);
/// Maximum number of holes that the condition lists.
const MAX_LISTED: usize = 3;

/// The current holes in the region tree.
#[derive(Debug, Default)]
pub struct Holes {
    /// The holes in key order, with their ages.
    open: Vec<(KeyRange, Duration)>,
    last_scan: Instant,
}

impl Holes {
    /// Records the tree's current holes. A hole that grew or shrank keeps its age.
    pub fn scan(&mut self, tree: &RegionTree, now: Instant) {
        let step = now.since(std::mem::replace(&mut self.last_scan, now)).min(MAX_AGE_STEP);
        let before = std::mem::take(&mut self.open);
        for hole in tree.holes() {
            let first =
                before.partition_point(|(old, _)| !old.end.is_empty() && old.end <= hole.start);
            let overlapping = before[first..].iter().take_while(|(old, _)| old.overlaps(&hole));
            let age = overlapping.map(|(_, age)| *age + step).max().unwrap_or_default();
            self.open.push((hole, age));
        }
    }

    /// Returns true if `key` has had no known region for at least [`REPORT_HOLE_AFTER`].
    pub fn is_lasting(&self, key: &[u8]) -> bool {
        self.open.iter().any(|(keys, age)| *age >= REPORT_HOLE_AFTER && keys.contains(key))
    }

    /// Returns the status condition for the lasting holes, as of the last scan.
    pub fn condition(&self) -> Option<Condition> {
        let mut reportable = self.open.iter().filter(|(_, age)| *age >= REPORT_HOLE_AFTER);
        let listed_ranges: Vec<String> =
            reportable.by_ref().take(MAX_LISTED).map(|(keys, _)| show_range(keys)).collect();
        if listed_ranges.is_empty() {
            return None;
        }
        let more = match reportable.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Some(Condition {
            kind: KEYS_WITHOUT_REGION.to_owned(),
            text: format!(
                "knows no region for the keys {}{more}: start any stores that are down, or see \
                 `quorate recover plan`",
                listed_ranges.join(", ")
            ),
            process: "placement".to_owned(),
        })
    }
}
