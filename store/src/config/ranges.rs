//! The range of every numeric setting of a store.

use quorate_server::ranges::{DAY_MS, HOUR_MS, MAX_THREADS, SettingRange, TEBIBYTE_MIB, UNLIMITED};
use quorate_server::setting_ranges;

use super::{MIN_RESPONSE_BYTES, StoreConfig};

/// Maximum of a setting in ticks. With the longest tick, an election timeout still fits into `u64`
/// nanoseconds.
const MAX_TICKS: u64 = 100_000;

/// The range of every numeric setting, in the order of [`HELP`](super::HELP).
pub const RANGES: &[SettingRange<StoreConfig>] = setting_ranges! {
    network_threads: 0, MAX_THREADS;
    raft_workers: 0, MAX_THREADS;
    raft_mailbox_mib: 1, TEBIBYTE_MIB;
    shutdown_secs: 1, 3_600;
    // Placement considers a store failed if it reports too rarely.
    report_interval_ms: 10, 60_000;
    // Smaller regions multiply until their Raft groups exhaust the memory.
    split.region_bytes: 4 << 10, UNLIMITED;
    split.region_keys: 10, UNLIMITED;
    split.check_interval_ms: 10, DAY_MS;
    split.concurrent: 1, UNLIMITED;
    limits.connections: 1, UNLIMITED;
    limits.streams_per_connection: 1, u32::MAX as u64;
    limits.requests_per_stream: 1, UNLIMITED;
    limits.requests: 1, UNLIMITED;
    limits.write_bytes: 64 << 10, UNLIMITED;
    limits.answer_bytes: MIN_RESPONSE_BYTES, UNLIMITED;
    limits.request_timeout_ms: 100, DAY_MS;
    limits.stale_read_ms: 0, UNLIMITED;
    limits.inline_scan_pairs: 0, u32::MAX as u64;
    limits.concurrent_scans: 1, MAX_THREADS;
    limits.concurrent_disk_reads: 1, MAX_THREADS;
    engine.block_cache_mib: 1, TEBIBYTE_MIB;
    engine.memtable_mib: 1, TEBIBYTE_MIB;
    engine.wal_mib: 0, TEBIBYTE_MIB;
    engine.background_jobs: 0, MAX_THREADS;
    engine.open_files: 0, u32::MAX as u64;
    engine.reserve_mib: 0, TEBIBYTE_MIB;
    raft.tick_ms: 1, 10_000;
    raft.heartbeat_ticks: 1, MAX_TICKS;
    raft.election_ticks: 2, MAX_TICKS;
    // Election timeouts are not random: without a stagger, votes can split forever.
    raft.election_stagger_ticks: 1, MAX_TICKS;
    raft.lease_ms: 0, HOUR_MS;
    raft.vote_promise_ms: 0, HOUR_MS;
    raft.sleep_after_ticks: 0, u32::MAX as u64;
    raft.node_silence_ms: 100, HOUR_MS;
    raft.wakes_per_tick: 1, UNLIMITED;
    raft.max_append_bytes: 1 << 10, UNLIMITED;
    // raft-rs allocates a buffer of this many entries for each follower.
    raft.max_inflight: 1, 65_536;
    raft.max_uncommitted_bytes: 1 << 10, UNLIMITED;
    raft.max_pending: 1, UNLIMITED;
    raft.entry_bytes: 0, UNLIMITED;
    raft.truncate_entries: 1, UNLIMITED;
    raft.truncate_bytes: 0, UNLIMITED;
    raft.max_log_entries: 1, UNLIMITED;
    raft.max_log_bytes: 1 << 10, UNLIMITED;
    raft.request_timeout_ms: 100, HOUR_MS;
    snapshot.sending: 1, MAX_THREADS;
    snapshot.receiving: 1, MAX_THREADS;
    snapshot.send_mib_per_sec: 0, TEBIBYTE_MIB;
    snapshot.receive_mib_per_sec: 0, TEBIBYTE_MIB;
    snapshot.resume_secs: 1, 7 * 86_400;
    snapshot.checkpoint_mib: 1, TEBIBYTE_MIB;
};
