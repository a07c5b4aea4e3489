//! Chooses the regions that the checkers visit, so that a cluster at rest costs almost nothing
//! (`docs/design/placement.md#scheduling`).
//!
//! A change of the stores or the settings starts a *pass* over all regions. Otherwise only the *due*
//! regions are visited: those that were reported, their neighbours, and those whose last check
//! asked for another. A slow sweep continues the pass, so a missing trigger only delays a repair.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use quorate_proto::RegionId;

use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::scheduling::merge::neighbours;

/// Regions checked per round at most. A pass covers ten thousand regions within two seconds.
pub const REGIONS_PER_ROUND: usize = 2_000;
/// The part of those that the sweep takes.
const SWEPT_PER_ROUND: usize = 16;

/// The regions to visit.
#[derive(Debug, Default)]
pub(super) struct PatrolRoute {
    /// The last region of the pass or the sweep.
    cursor: RegionId,
    /// Whether the sweep is off, so that only passes and due regions are visited.
    is_sweep_stopped: bool,
    /// The number of regions that the running pass has yet to visit.
    pass_left: usize,
    due: BTreeSet<RegionId>,
    /// The due regions whose neighbours become due too.
    changed: BTreeSet<RegionId>,
    /// The last due region that a round has taken, unless it took all.
    due_cursor: RegionId,
    /// The regions that become due at a placement time.
    deadlines: BTreeSet<(u64, RegionId)>,
    /// The remaining regions of the current round, and whether each comes from the cursor.
    round: VecDeque<(RegionId, bool)>,
}

impl PatrolRoute {
    /// Starts a pass from the current position, or extends the running one.
    pub(super) fn start_pass(&mut self, tree: &RegionTree) {
        self.pass_left = tree.len();
    }

    /// Stops the slow sweep.
    pub(super) fn stop_sweep(&mut self) {
        self.is_sweep_stopped = true;
    }

    /// Notes that a region was reported, or has lost its leader.
    pub(super) fn on_change(&mut self, region: RegionId) {
        self.changed.insert(region);
        self.due.insert(region);
    }

    /// Notes a new region, which the running pass may meet in addition to the others.
    pub(super) fn on_new_region(&mut self) {
        self.pass_left += usize::from(self.pass_left > 0);
    }

    /// Makes a region that was just visited due again, from a placement time on.
    pub(super) fn revisit_at(&mut self, region: RegionId, at_ms: u64, now_ms: u64) {
        match at_ms <= now_ms {
            true => self.due.insert(region),
            false => self.deadlines.insert((at_ms, region)),
        };
    }

    /// Chooses the regions of a round. A pass takes its whole budget.
    pub(super) fn begin_round(&mut self, tree: &RegionTree, now_ms: u64) {
        for _ in 0..REGIONS_PER_ROUND {
            let Some(&(_, region)) = self.deadlines.first().filter(|it| it.0 <= now_ms) else {
                break;
            };
            self.deadlines.pop_first();
            self.due.insert(region);
        }
        let swept = if self.is_sweep_stopped { 0 } else { SWEPT_PER_ROUND };
        let count = if self.pass_left > 0 { REGIONS_PER_ROUND } else { swept };
        let all = tree.ids_after(self.cursor).chain(tree.ids_after(RegionId(0)));
        self.round = all.take(count.min(tree.len())).map(|region| (region, true)).collect();
        if self.round.len() == REGIONS_PER_ROUND && self.pass_left > REGIONS_PER_ROUND {
            // The due regions will continue in the pass's order, so that none waits for two cycles.
            self.due_cursor = self.round[REGIONS_PER_ROUND - 1].0;
            return;
        }
        let swept = BTreeSet::from_iter(self.round.iter().map(|(region, _)| *region));
        let mut due = self.due.range((Bound::Excluded(self.due_cursor), Bound::Unbounded));
        let taken =
            Vec::from_iter(due.by_ref().take(REGIONS_PER_ROUND - self.round.len()).copied());
        self.due_cursor = match (due.next(), taken.last()) {
            (None, _) => RegionId(0),
            (Some(_), last) => last.copied().unwrap_or(self.due_cursor),
        };
        self.round.extend(taken.into_iter().filter(|it| !swept.contains(it)).map(|it| (it, false)));
    }

    /// Returns the round's next region, which is then no longer due.
    pub(super) fn next<'a>(&mut self, tree: &'a RegionTree) -> Option<&'a Arc<RegionStatus>> {
        loop {
            let (region, is_at_cursor) = self.round.pop_front()?;
            if is_at_cursor {
                (self.cursor, self.pass_left) = (region, self.pass_left.saturating_sub(1));
            }
            self.due.remove(&region);
            let has_changed = self.changed.remove(&region);
            let Some(info) = tree.get(region) else { continue };
            if has_changed {
                let (right, left) = neighbours(tree, info);
                self.due.extend(right.into_iter().chain(left).map(|it| it.region.id));
            }
            return Some(info);
        }
    }

    /// Leaves the rest of the round's regions to the next rounds, which begin with them.
    pub(super) fn end_round(&mut self) {
        if let Some((region, _)) = self.round.iter().find(|(_, is_at_cursor)| !is_at_cursor) {
            self.due_cursor = RegionId(region.0 - 1);
        }
        self.round.clear();
    }

    pub(super) fn is_in_round(&self) -> bool {
        !self.round.is_empty()
    }

    /// Returns whether the last round has left neither a pass nor due regions to the next.
    pub(super) fn is_complete(&self) -> bool {
        self.pass_left == 0 && self.due_cursor == RegionId(0)
    }
}
