//! Lists the groups whose state has changed, so that periodic work need not visit all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_proto::RegionId;

/// The groups that were marked since the last [`ChangedGroups::take`].
#[derive(Debug, Default)]
pub struct ChangedGroups(Mutex<Vec<(RegionId, Arc<AtomicBool>)>>);

/// Adds one group to a [`ChangedGroups`].
#[derive(Debug)]
pub(crate) struct ChangeMark {
    list: Arc<ChangedGroups>,
    is_listed: Arc<AtomicBool>,
}

impl ChangedGroups {
    /// Empties the list. The caller sees all changes that preceded the groups' marks.
    pub fn take(&self) -> Vec<RegionId> {
        let listed = std::mem::take(&mut *self.0.lock());
        let unlist = |(group, is_listed): (RegionId, Arc<AtomicBool>)| {
            is_listed.swap(false, Ordering::AcqRel);
            group
        };
        listed.into_iter().map(unlist).collect()
    }
}

impl ChangeMark {
    pub(crate) fn new(list: Arc<ChangedGroups>) -> Self {
        Self { list, is_listed: Arc::default() }
    }

    pub(crate) fn set(&self, group: RegionId) {
        if !self.is_listed.swap(true, Ordering::AcqRel) {
            self.list.0.lock().push((group, Arc::clone(&self.is_listed)));
        }
    }
}
