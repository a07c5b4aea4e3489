//! The placement leader's sums of reported traffic, per region and time window.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::{KeyRange, RegionId};

use super::span::{HeatSpan, KeyTraffic, compact};
use super::{KEY_BYTES, MAX_ROWS, WINDOW_MS};
use crate::core::cluster::tree::RegionTree;

/// Traffic in the current (open) and the previous (closed) window. Windows start at multiples of
/// [`WINDOW_MS`], so the windows of successive leaders align.
#[derive(Debug)]
pub struct TrafficWindows {
    /// When this leader started. Earlier traffic was reported to another leader.
    began_ms: u64,
    open_ms: u64,
    open: BTreeMap<RegionId, KeyTraffic>,
    closed: BTreeMap<RegionId, KeyTraffic>,
    /// The closed window's heat map sample, cached because every placement member fetches it.
    sample: Option<wire::TrafficSample>,
}

impl TrafficWindows {
    /// Creates the windows for a leader that starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        let (open, closed) = Default::default();
        Self { began_ms: now_ms, open_ms: now_ms - now_ms % WINDOW_MS, open, closed, sample: None }
    }

    /// Closes the open window if its time has passed.
    pub fn advance(&mut self, now_ms: u64) {
        let start_ms = now_ms - now_ms % WINDOW_MS;
        if start_ms > self.open_ms {
            self.closed = std::mem::take(&mut self.open);
            if start_ms > self.open_ms + WINDOW_MS {
                self.closed.clear();
            }
            (self.open_ms, self.sample) = (start_ms, None);
        }
    }

    /// Records a store's report. Unknown regions are ignored, which bounds memory use.
    pub fn record(&mut self, reported: &[(RegionId, KeyTraffic)], tree: &RegionTree, now_ms: u64) {
        self.advance(now_ms);
        for (region, traffic) in reported.iter().filter(|(id, _)| tree.get(*id).is_some()) {
            *self.open.entry(*region).or_default() += *traffic;
        }
    }

    /// Returns a region's traffic in the closed window.
    pub fn of(&self, region: RegionId) -> KeyTraffic {
        self.closed.get(&region).copied().unwrap_or_default()
    }

    /// Returns the closed window's sample, if this leader saw the whole window. Computed once per
    /// window, in time linear in the number of regions.
    pub fn sample(&mut self, tree: &RegionTree, now_ms: u64) -> Option<&wire::TrafficSample> {
        self.advance(now_ms);
        let start_ms = self.open_ms.checked_sub(WINDOW_MS).filter(|at| *at >= self.began_ms)?;
        Some(self.sample.get_or_insert_with(|| {
            let spans = self.closed.iter().filter_map(|(id, traffic)| {
                // The region may have been merged into another since it was reported.
                let range = &tree.get(*id).or_else(|| tree.former(*id))?.region.range;
                let range = KeyRange::new(truncated(&range.start), truncated(&range.end));
                Some(HeatSpan { range, region: Some(*id), traffic: *traffic })
            });
            let rows = rows(tree);
            let spans = compact(spans.collect(), &rows).into_iter().map(|span| wire::TrafficSpan {
                start_key: span.range.start,
                end_key: span.range.end,
                region_id: span.region.map_or(0, RegionId::get),
                counts: Some(span.traffic.into()),
            });
            wire::TrafficSample { start_ms, duration_ms: WINDOW_MS, rows, spans: spans.collect() }
        }))
    }
}

/// Returns the start keys of the heat map's rows, which span equal numbers of regions. The sentinel
/// (the empty last region) gets no row.
fn rows(tree: &RegionTree) -> Vec<Bytes> {
    let start_keys = tree.start_keys().step_by(tree.len().div_ceil(MAX_ROWS).max(1));
    // The first row starts at the empty key even if the tree has a hole there.
    let mut rows = vec![Bytes::new()];
    rows.extend(start_keys.skip(1).map(truncated));
    rows.dedup();
    rows
}

fn truncated(key: &Bytes) -> Bytes {
    key.slice(..key.len().min(KEY_BYTES))
}
