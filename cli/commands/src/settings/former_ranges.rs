//! Lets a process start with a value that 0.1.0 accepted and that is now outside its range.
//!
//! The process uses the nearest valid value, and warns. Values at which 0.1.0 made no progress, such
//! as a region size in the wrong unit, are not listed and are refused.

use std::ops::RangeInclusive;

use quorate_server::ranges::{DAY_MS, HOUR_MS, UNLIMITED};
use toml::Value;

use super::Settings;

/// The settings whose range has shrunk, each with its former range.
pub type FormerRanges = &'static [(&'static str, RangeInclusive<u64>)];

pub(super) const STORE: FormerRanges = &[
    ("report_interval_ms", 1..=DAY_MS),
    ("split.region_bytes", 1_024..=UNLIMITED),
    ("split.region_keys", 1..=UNLIMITED),
    ("split.check_interval_ms", 1..=DAY_MS),
    ("limits.write_bytes", 1_024..=UNLIMITED),
    ("limits.request_timeout_ms", 1..=DAY_MS),
    ("engine.wal_mib", 0..=UNLIMITED),
    ("raft.tick_ms", 1..=HOUR_MS),
    ("raft.heartbeat_ticks", 1..=HOUR_MS),
    ("raft.election_ticks", 2..=HOUR_MS),
    ("raft.election_stagger_ticks", 0..=UNLIMITED),
    ("raft.node_silence_ms", 0..=HOUR_MS),
    ("raft.max_append_bytes", 0..=UNLIMITED),
    ("raft.max_inflight", 1..=UNLIMITED),
    ("raft.max_uncommitted_bytes", 0..=UNLIMITED),
    ("raft.truncate_entries", 0..=UNLIMITED),
    ("raft.max_log_entries", 0..=UNLIMITED),
    ("raft.max_log_bytes", 0..=UNLIMITED),
    ("raft.request_timeout_ms", 1..=HOUR_MS),
    ("snapshot.sending", 1..=UNLIMITED),
    ("snapshot.receiving", 1..=UNLIMITED),
    ("snapshot.send_mib_per_sec", 0..=UNLIMITED),
    ("snapshot.receive_mib_per_sec", 0..=UNLIMITED),
    ("snapshot.resume_secs", 1..=UNLIMITED),
    ("snapshot.checkpoint_mib", 1..=UNLIMITED),
];

pub(super) const PLACEMENT: FormerRanges = &[
    ("shutdown_secs", 1..=UNLIMITED),
    ("request_timeout_ms", 1..=UNLIMITED),
    ("save_interval_ms", 1..=UNLIMITED),
    ("engine.block_cache_mib", 0..=UNLIMITED),
    ("engine.memtable_mib", 1..=UNLIMITED),
    ("engine.wal_mib", 0..=UNLIMITED),
    ("raft.tick_ms", 1..=HOUR_MS),
];

/// Returns the value to use instead, if only the former range of `key` includes `value`.
pub(super) fn replacement<S: Settings>(key: &str, value: &Value) -> Option<Value> {
    let given = u64::try_from(value.as_integer()?).ok()?;
    S::FORMER_RANGES.iter().find(|(name, range)| *name == key && range.contains(&given))?;
    let range = S::RANGES.iter().find(|range| range.key == key)?;
    let used = Some(given.clamp(range.min, range.max)).filter(|used| *used != given)?;
    i64::try_from(used).ok().map(Value::Integer)
}
