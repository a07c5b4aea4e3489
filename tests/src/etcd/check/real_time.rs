//! Relates revisions to the times at which clients learned of them.

use std::time::Duration;

use crate::etcd::history::History;

/// The times at which the highest revision that any client had seen increased, with that revision.
pub(super) struct RealTime(Vec<(Duration, i64)>);

impl RealTime {
    pub(super) fn new(history: &History) -> Self {
        let calls = history.calls.iter();
        let replies = calls.filter_map(|it| Some((it.time.end, it.result.as_ref().ok()?.revision)));
        let deliveries = history.watches.iter().flat_map(|watch| &watch.deliveries);
        let mut seen: Vec<_> = replies.chain(deliveries.map(|it| (it.time, it.revision))).collect();
        seen.sort_unstable();
        seen.dedup_by(|later, earlier| later.1 <= earlier.1);
        Self(seen)
    }

    /// Returns when a client first saw this revision or a later one.
    pub(super) fn reached(&self, revision: i64) -> Duration {
        let first = self.0.partition_point(|(_, seen)| *seen < revision);
        self.0.get(first).map_or(Duration::MAX, |(time, _)| *time)
    }
}
