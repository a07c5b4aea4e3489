//! The leader's part: what stores report, added up for each region and window.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::{KeyRange, RegionId};

use super::span::{HeatSpan, KeyTraffic, compact};
use super::{KEY_BYTES, MAX_ROWS, WINDOW_MS};
use crate::core::tree::RegionTree;

/// Traffic in the window that is open and in the one before. Windows begin at multiples of
/// [`WINDOW_MS`], so those of one leader fit those of the next.
#[derive(Debug)]
pub struct TrafficWindows {
    /// What came before went to another leader.
    began_ms: u64,
    open_ms: u64,
    open: BTreeMap<RegionId, KeyTraffic>,
    closed: BTreeMap<RegionId, KeyTraffic>,
    /// Of the closed window: made once for all members.
    sample: Option<wire::TrafficSample>,
}

impl TrafficWindows {
    /// For a leader that begins now.
    pub fn new(now_ms: u64) -> Self {
        let (open, closed) = Default::default();
        Self { began_ms: now_ms, open_ms: now_ms - now_ms % WINDOW_MS, open, closed, sample: None }
    }

    /// Closes the open window where its time is over.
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

    /// Takes in a store's report. Regions that are not known do not count, which bounds the memory.
    pub fn record(&mut self, reported: &[(RegionId, KeyTraffic)], tree: &RegionTree, now_ms: u64) {
        self.advance(now_ms);
        for (region, traffic) in reported.iter().filter(|(id, _)| tree.get(*id).is_some()) {
            *self.open.entry(*region).or_default() += *traffic;
        }
    }

    /// A region's traffic in the closed window.
    pub fn of(&self, region: RegionId) -> KeyTraffic {
        self.closed.get(&region).copied().unwrap_or_default()
    }

    /// The closed window, where this leader has seen all of it. Linear in the number of regions, once
    /// for each window.
    pub fn sample(&mut self, tree: &RegionTree, now_ms: u64) -> Option<&wire::TrafficSample> {
        self.advance(now_ms);
        let start_ms = self.open_ms.checked_sub(WINDOW_MS).filter(|at| *at >= self.began_ms)?;
        Some(self.sample.get_or_insert_with(|| {
            let spans = self.closed.iter().filter_map(|(id, traffic)| {
                // It may have been merged away since.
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

/// First keys of rows with equally many regions. The sentinel has no keys, and no row of its own.
fn rows(tree: &RegionTree) -> Vec<Bytes> {
    let all = KeyRange::default();
    let regions = tree.overlapping(&all).filter(|info| !info.is_sentinel());
    let firsts = regions.step_by(tree.len().div_ceil(MAX_ROWS).max(1));
    // The tree may have a hole at its beginning; the first row has none.
    let mut rows = vec![Bytes::new()];
    rows.extend(firsts.skip(1).map(|info| truncated(&info.region.range.start)));
    rows.dedup();
    rows
}

fn truncated(key: &Bytes) -> Bytes {
    key.slice(..key.len().min(KEY_BYTES))
}
