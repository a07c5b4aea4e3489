//! The heat map: which keys were read and written, over time.
//!
//! The leader sums the stores' reports per time window ([`TrafficWindows`]) and reduces each window
//! to a sample of bounded size. Every member fetches the samples and keeps its own [`HeatHistory`],
//! which therefore survives a failover without being replicated.
//!
//! A row of the map is a key range and a column is a time interval. Traffic is stored by key range,
//! so it stays valid across splits and merges. The hottest regions keep their exact range and id;
//! the rest is summed into [`MAX_ROWS`] rows. Downsampling preserves the total counts.
//!
//! Schedulers do not use the heat map; they use the moving averages in [`load`](super::load).

mod history;
mod span;
mod windows;

pub use history::{HeatColumn, HeatHistory, HeatMap, HeatPeriod};
pub use span::{KeyTraffic, TrafficMetric};
pub use windows::TrafficWindows;

/// The duration of one sample. It spans several reports from each store.
pub const WINDOW_MS: u64 = 5_000;
/// Maximum rows of a heat map. With more regions than this, adjacent regions share a row.
pub const MAX_ROWS: usize = 128;
/// Maximum columns of a heat map.
pub const COLUMNS: u64 = 120;
/// Number of hottest regions that a column tracks individually, per metric.
pub const HOTTEST: usize = 12;
/// Keys are truncated to this length. Regions whose keys differ only after it share a row.
pub const KEY_BYTES: usize = 256;
