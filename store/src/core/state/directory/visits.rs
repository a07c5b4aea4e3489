//! Tells each periodic task which replicas it must visit, so that idle ones cost nothing
//! (`docs/design/regions.md#idle-regions`).
//!
//! A task visits a replica after it was [marked](quorate_consensus::view::GroupView::mark_changed),
//! while its Raft group is awake, and while the task has unfinished work there. A slow sweep marks
//! all replicas in turn, so a missing mark only delays work.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::RegionId;

use super::{LocalRegion, RegionDirectory};

/// The number of calls of [`RegionDirectory::sweep`] that mark all replicas.
const SWEEP_STEPS: usize = 120;

/// A periodic task.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Visitor {
    Reports,
    LeaderCount,
    Splits,
    Replicas,
    Gc,
    Housekeeping,
    Damage,
}

/// The replicas that each task has yet to visit.
#[derive(Debug, Default)]
pub(super) struct Visits {
    due: [BTreeSet<RegionId>; Visitor::Damage as usize + 1],
    /// The start key of the last replica that the sweep has marked.
    swept: Option<Bytes>,
}

/// What a task must look at.
#[derive(Debug, Default)]
pub(crate) struct Visit {
    /// The replicas that may have changed, ordered by region id.
    pub(crate) replicas: Vec<Arc<LocalRegion>>,
    /// The regions that no longer have a replica here.
    pub(crate) removed: Vec<RegionId>,
}

impl RegionDirectory {
    /// Returns what may have changed since the visitor's last call.
    pub(crate) fn visit(&self, visitor: Visitor) -> Visit {
        self.visit_while(visitor, |_| false)
    }

    /// Like [`Self::visit`]. The replicas that are `unfinished` are in the next visit too.
    pub(crate) fn visit_while(
        &self,
        visitor: Visitor,
        unfinished: impl Fn(&LocalRegion) -> bool,
    ) -> Visit {
        let mut visits = self.visits.lock();
        // A replica is marked under the index's write lock, before it is added or removed.
        let _index = self.index.read();
        let marked = self.changed.take();
        visits.due.iter_mut().for_each(|due| due.extend(&marked));
        let mut visit = Visit::default();
        visits.due[visitor as usize].retain(|id| {
            let Some(local) = self.get(*id) else {
                visit.removed.push(*id);
                return false;
            };
            let stays_due = !local.view().is_quiescent() || unfinished(&local);
            visit.replicas.push(local);
            stays_due
        });
        visit
    }

    /// Adds regions to the visitor's next visit.
    pub(crate) fn revisit(&self, visitor: Visitor, regions: impl IntoIterator<Item = RegionId>) {
        self.visits.lock().due[visitor as usize].extend(regions);
    }

    /// Adds all regions to the visitor's next visit.
    pub(crate) fn revisit_all(&self, visitor: Visitor) {
        self.revisit(visitor, self.all().iter().map(|local| local.id()));
    }

    /// Marks the next few replicas as changed.
    pub(crate) fn sweep(&self) {
        let (mut visits, mut left) = (self.visits.lock(), self.len().div_ceil(SWEEP_STEPS));
        self.walk(&mut visits.swept, |local| {
            let Some(rest) = left.checked_sub(1) else { return ControlFlow::Break(()) };
            left = rest;
            local.view().mark_changed();
            ControlFlow::Continue(())
        });
    }

    /// Passes the initialized regions after the start key `cursor` to `take`, until that refuses
    /// one. Leaves `cursor` at the last that was taken, or `None` at the end.
    pub(crate) fn walk(
        &self,
        cursor: &mut Option<Bytes>,
        mut take: impl FnMut(&LocalRegion) -> ControlFlow<()>,
    ) {
        let (index, mut last) = (self.index.read(), None::<&Bytes>);
        let after = cursor.clone().map_or(Bound::Unbounded, Bound::Excluded);
        for (start, local) in index.ranges.range((after, Bound::Unbounded)) {
            if take(local).is_break() {
                *cursor = last.cloned().or(cursor.take());
                return;
            }
            last = Some(start);
        }
        *cursor = None;
    }
}
