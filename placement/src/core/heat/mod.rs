//! The heat map: which keys were read and written, over time.
//!
//! The leader adds up what stores report, window by window ([`TrafficWindows`]), and reduces each
//! window to a sample of bounded size. Every member fetches the samples and keeps a [`HeatHistory`]
//! of its own, which therefore outlives a failover without being replicated.
//!
//! Traffic is remembered by key range, so it stays in its place through splits and merges. The
//! hottest regions keep their exact range and their id; the rest is added up in [`MAX_ROWS`] rows.
//! No reduction loses or invents a count.
//!
//! Schedulers do not look here: they plan by the trend in [`load`](super::load).

mod history;
mod span;
mod windows;

pub use history::{HeatColumn, HeatHistory, HeatMap, HeatPeriod};
pub use span::{KeyTraffic, TrafficMetric};
pub use windows::TrafficWindows;

/// How long one sample counts: several reports of each store.
pub const WINDOW_MS: u64 = 5_000;
/// Rows of a map; where there are more regions, neighbours share one.
pub const MAX_ROWS: usize = 128;
/// Columns of a map.
pub const COLUMNS: u64 = 120;
/// Regions that a column tells apart from their row, for each metric.
pub const HOTTEST: usize = 12;
/// Bytes that are kept of a key. Regions whose keys differ only later share a row.
pub const KEY_BYTES: usize = 256;
