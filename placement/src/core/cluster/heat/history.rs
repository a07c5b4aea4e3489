//! The heat map's traffic history, which every placement member keeps at three resolutions.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_proto::wire::placement as wire;
use quorate_proto::{KeyRange, RegionId};
use serde::Deserialize;

use super::span::{HeatSpan, TrafficMetric, compact};
use super::{COLUMNS, KEY_BYTES, MAX_ROWS, WINDOW_MS};

/// The time span that a heat map covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum HeatPeriod {
    /// One column per sampling window.
    #[default]
    #[serde(rename = "10m")]
    TenMinutes,
    /// One column per minute.
    #[serde(rename = "2h")]
    TwoHours,
    /// Five columns per hour.
    #[serde(rename = "24h")]
    Day,
}

impl HeatPeriod {
    /// All periods.
    pub const ALL: [Self; 3] = [Self::TenMinutes, Self::TwoHours, Self::Day];

    /// Returns the duration of one column.
    pub const fn column_ms(self) -> u64 {
        match self {
            Self::TenMinutes => WINDOW_MS,
            Self::TwoHours => 60_000,
            Self::Day => 720_000,
        }
    }
}

/// One metric over one period. Each row is a key range and each column a time interval.
#[derive(Debug, PartialEq, Eq)]
pub struct HeatMap {
    /// The first key of each row.
    pub rows: Vec<Bytes>,
    /// The columns, oldest first. Intervals without samples have no column.
    pub columns: Vec<HeatColumn>,
}

impl HeatMap {
    /// Returns the rate per second of the hottest row under ordinary load, or 0 without traffic.
    ///
    /// This is the lower quartile of the peaks of the columns with traffic, so a short burst does
    /// not affect it. It is capped at the highest peak of the newest three such columns, so a long
    /// import stops affecting it once other traffic follows.
    pub fn usual_peak(&self) -> f64 {
        let peak = |column: &HeatColumn| {
            let count = column.counts.iter().max().filter(|count| **count > 0)?;
            Some(*count as f64 * 1e3 / column.sampled_ms as f64)
        };
        let mut peaks: Vec<f64> = self.columns.iter().filter_map(peak).collect();
        let recent = peaks.iter().rev().take(3).copied().fold(0.0, f64::max);
        peaks.sort_by(f64::total_cmp);
        peaks.get(peaks.len() / 4).map_or(0.0, |quartile| quartile.min(recent))
    }
}

/// The traffic of all rows in one interval.
#[derive(Debug, PartialEq, Eq)]
pub struct HeatColumn {
    /// The start of the interval.
    pub start_ms: u64,
    /// How much of the interval is covered by samples; never 0.
    pub sampled_ms: u64,
    /// The count for each row.
    pub counts: Vec<u64>,
    /// For each row, the region known to account for more than half of its count, if any.
    pub regions: Vec<Option<RegionId>>,
}

/// The traffic history: at most [`COLUMNS`] columns per period, each of bounded size.
#[derive(Debug, Default)]
pub struct HeatHistory {
    newest_ms: u64,
    rows: Vec<Bytes>,
    tiers: [HeatTier; 3],
}

/// The history at the resolution of one [`HeatPeriod`].
#[derive(Debug, Default)]
struct HeatTier {
    buckets: VecDeque<HeatBucket>,
    /// The row boundaries as of the start of the newest bucket. They stay fixed for that bucket,
    /// because redistributing its traffic over new rows with every sample would lose precision.
    rows: Vec<Bytes>,
}

/// The traffic in one column's time interval, by key range.
#[derive(Debug)]
struct HeatBucket {
    start_ms: u64,
    sampled_ms: u64,
    spans: Vec<HeatSpan>,
}

impl HeatHistory {
    /// Returns the start time of the newest sample, or 0 if there is none.
    pub fn newest_ms(&self) -> u64 {
        self.newest_ms
    }

    /// Returns the number of stored key ranges. Memory use is proportional to it.
    pub fn span_count(&self) -> usize {
        self.tiers.iter().flat_map(|tier| &tier.buckets).map(|bucket| bucket.spans.len()).sum()
    }

    /// Adds a sample, unless it is no newer than the last one.
    pub fn push(&mut self, sample: &wire::TrafficSample) {
        if sample.start_ms <= self.newest_ms || sample.duration_ms == 0 {
            return;
        }
        self.newest_ms = sample.start_ms;
        // Copy the keys; otherwise each would keep its whole receive buffer alive.
        let copy_key = |key: &Bytes| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES)]);
        self.rows = sample.rows.iter().map(copy_key).chain([Bytes::new()]).collect();
        self.rows.sort();
        self.rows.dedup();
        self.rows.truncate(MAX_ROWS);
        let spans = sample.spans.iter().map(|span| HeatSpan {
            range: KeyRange::new(copy_key(&span.start_key), copy_key(&span.end_key)),
            region: (span.region_id != 0).then_some(RegionId(span.region_id)),
            traffic: span.counts.unwrap_or_default().into(),
        });
        let spans: Vec<HeatSpan> = spans.collect();
        for (tier, period) in self.tiers.iter_mut().zip(HeatPeriod::ALL) {
            let start_ms = sample.start_ms - sample.start_ms % period.column_ms();
            tier.buckets.retain(|old| start_ms - old.start_ms < COLUMNS * period.column_ms());
            if tier.buckets.back().is_none_or(|newest| newest.start_ms != start_ms) {
                tier.buckets.push_back(HeatBucket { start_ms, sampled_ms: 0, spans: Vec::new() });
                tier.rows.clone_from(&self.rows);
            }
            if let Some(bucket) = tier.buckets.back_mut() {
                bucket.add(&spans, sample.duration_ms, &tier.rows);
            }
        }
    }

    /// Returns the heat map of `metric` over `period`.
    pub fn heat_map(&self, period: HeatPeriod, metric: TrafficMetric) -> HeatMap {
        let buckets = self.tiers[period as usize].buckets.iter();
        let columns = buckets.map(|bucket| bucket.column(&self.rows, metric)).collect();
        HeatMap { rows: self.rows.clone(), columns }
    }
}

impl HeatBucket {
    fn add(&mut self, new_spans: &[HeatSpan], duration_ms: u64, rows: &[Bytes]) {
        let mut spans = std::mem::take(&mut self.spans);
        for span in new_spans {
            let is_same_span =
                |old: &&mut HeatSpan| old.region == span.region && old.range == span.range;
            match span.region.and_then(|_| spans.iter_mut().find(is_same_span)) {
                Some(old) => old.traffic += span.traffic,
                None => spans.push(span.clone()),
            }
        }
        self.spans = compact(spans, rows);
        self.sampled_ms = self.sampled_ms.saturating_add(duration_ms);
    }

    fn column(&self, rows: &[Bytes], metric: TrafficMetric) -> HeatColumn {
        let mut counts = vec![0_u64; rows.len()];
        let mut largest = vec![(0, None); rows.len()];
        for span in &self.spans {
            for (row, share) in span.shares(rows) {
                counts[row] = counts[row].saturating_add(share.of(metric));
                largest[row] = largest[row].max((share.of(metric), span.region));
            }
        }
        let regions = largest.into_iter().zip(&counts);
        let regions = regions.map(|((share, id), all)| id.filter(|_| share > all / 2)).collect();
        HeatColumn { start_ms: self.start_ms, sampled_ms: self.sampled_ms, counts, regions }
    }
}
