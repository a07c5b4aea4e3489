//! Traffic of key ranges, and how it is distributed over the rows of the heat map.

use std::cmp::Reverse;
use std::ops::{AddAssign, Range};

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::{KeyRange, RegionId};
use serde::Deserialize;

use super::HOTTEST;

/// A kind of traffic that the heat map counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficMetric {
    /// Keys read, from any replica.
    ReadKeys,
    /// Keys written.
    #[default]
    WrittenKeys,
    /// Bytes written.
    WrittenBytes,
}

impl TrafficMetric {
    /// All metrics.
    pub const ALL: [Self; 3] = [Self::ReadKeys, Self::WrittenKeys, Self::WrittenBytes];
}

/// A count for each [`TrafficMetric`], and the bytes read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyTraffic([u64; 4]);

impl KeyTraffic {
    /// Returns the count for `metric`.
    pub fn of(self, metric: TrafficMetric) -> u64 {
        self.0[metric as usize]
    }

    /// Returns the bytes read.
    pub fn read_bytes(self) -> u64 {
        self.0[3]
    }

    /// Returns the traffic without its writes.
    pub fn reads(self) -> Self {
        let Self([keys, _, _, bytes]) = self;
        Self([keys, 0, 0, bytes])
    }

    /// Returns part `index` of `parts` nearly equal parts that sum to the whole.
    fn part(self, index: u64, parts: u64) -> Self {
        Self(self.0.map(|count| count / parts + u64::from(index < count % parts)))
    }
}

impl AddAssign for KeyTraffic {
    fn add_assign(&mut self, other: Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(more);
        }
    }
}

impl From<wire::TrafficCounts> for KeyTraffic {
    fn from(counts: wire::TrafficCounts) -> Self {
        Self([counts.read_keys, counts.written_keys, counts.written_bytes, 0])
    }
}

impl From<wire::RegionTraffic> for KeyTraffic {
    fn from(traffic: wire::RegionTraffic) -> Self {
        let counts = traffic.counts.unwrap_or_default();
        Self([counts.read_keys, counts.written_keys, counts.written_bytes, traffic.read_bytes])
    }
}

impl From<KeyTraffic> for wire::TrafficCounts {
    fn from(KeyTraffic([read_keys, written_keys, written_bytes, _]): KeyTraffic) -> Self {
        Self { read_keys, written_keys, written_bytes }
    }
}

/// The traffic within a key range.
#[derive(Clone, Debug)]
pub(super) struct HeatSpan {
    /// Start and end may be equal, because the heat map truncates long keys.
    pub(super) range: KeyRange,
    /// `None` if the span is the sum of several regions.
    pub(super) region: Option<RegionId>,
    pub(super) traffic: KeyTraffic,
}

impl HeatSpan {
    /// Returns the indexes of the rows that the span overlaps (at least one). `rows` holds their
    /// start keys in ascending order, beginning with the empty key.
    fn rows(&self, rows: &[Bytes]) -> Range<usize> {
        let KeyRange { start, end } = &self.range;
        let after_first = rows.partition_point(|row| row <= start);
        let after_last = rows.partition_point(|row| end.is_empty() || row < end);
        after_first - 1..after_last.max(after_first)
    }

    /// Divides the traffic evenly among the span's rows, since its real distribution is unknown.
    pub(super) fn shares(&self, rows: &[Bytes]) -> impl Iterator<Item = (usize, KeyTraffic)> {
        let rows = self.rows(rows);
        let parts = rows.len() as u64;
        rows.zip(0..).map(move |(row, index)| (row, self.traffic.part(index, parts)))
    }
}

/// Keeps the spans of the hottest regions, [`HOTTEST`] for each metric, and sums the rest into one
/// span per row of the heat map.
pub(super) fn compact(spans: Vec<HeatSpan>, rows: &[Bytes]) -> Vec<HeatSpan> {
    let (mut regions, sums): (Vec<_>, Vec<_>) =
        spans.into_iter().partition(|span| span.region.is_some());
    let mut kept = Vec::new();
    for metric in TrafficMetric::ALL {
        if regions.len() > HOTTEST {
            regions.select_nth_unstable_by_key(HOTTEST, |span| Reverse(span.traffic.of(metric)));
        }
        kept.extend(regions.drain(..HOTTEST.min(regions.len())));
    }
    let mut totals = vec![KeyTraffic::default(); rows.len()];
    for (row, share) in regions.iter().chain(&sums).flat_map(|span| span.shares(rows)) {
        totals[row] += share;
    }
    for (row, traffic) in totals.into_iter().enumerate() {
        if traffic != KeyTraffic::default() {
            let end = rows.get(row + 1).cloned().unwrap_or_default();
            let range = KeyRange::new(rows[row].clone(), end);
            kept.push(HeatSpan { range, region: None, traffic });
        }
    }
    kept.shrink_to_fit();
    kept
}
