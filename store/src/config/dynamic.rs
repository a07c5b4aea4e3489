//! The settings that change while a store runs. `shell::admin::settings` applies them.

/// The settings that can be changed while a store runs.
pub const DYNAMIC: &[&str] = &[
    "engine.block_cache_mib",
    "limits.inline_scan_pairs",
    "limits.request_timeout_ms",
    "limits.requests_per_stream",
    "limits.stale_read_ms",
    "snapshot.receive_mib_per_sec",
    "snapshot.receiving",
    "snapshot.send_mib_per_sec",
    "snapshot.sending",
    "split.check_interval_ms",
    "split.concurrent",
    "split.region_bytes",
    "split.region_keys",
];
