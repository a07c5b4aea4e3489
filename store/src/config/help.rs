//! Descriptions of the store's settings, for `quorate store --help` and `config show`.

use quorate_server::security::TLS_HELP;

/// The description of each setting, with its unit.
pub const HELP: &[(&str, &str)] = &[
    ("listen", "HOST:PORT to listen on for clients and other stores"),
    ("advertise", "HOST:PORT advertised to clients and other stores (empty: same as listen)"),
    ("status_address", "HOST:PORT that serves /health, /ready and /metrics (empty: disabled)"),
    ("placement", "HOST:PORT of the placement members"),
    TLS_HELP[0],
    TLS_HELP[1],
    TLS_HELP[2],
    TLS_HELP[3],
    TLS_HELP[4],
    TLS_HELP[5],
    ("data", "data directory, created if it is missing"),
    ("labels", "location labels of this store, as KEY=VALUE"),
    ("network_threads", "number of network threads (0: based on the number of cores)"),
    ("raft_workers", "number of Raft workers (0: based on the number of cores)"),
    (
        "raft_mailbox_mib",
        "queue limit of each Raft worker in MiB, for commands and for messages; above it, writes are rejected as busy",
    ),
    ("shutdown_secs", "timeout of a graceful shutdown, in seconds"),
    (
        "report_interval_ms",
        "milliseconds between reports to placement; keep it below 2000, or placement misses load and considers the store silent",
    ),
    ("split.region_bytes", "size in bytes above which a region is split"),
    ("split.region_keys", "number of keys above which a region is split"),
    ("split.check_interval_ms", "milliseconds between checks for regions to split"),
    ("split.concurrent", "maximum number of concurrent splits"),
    ("limits.connections", "maximum number of connections to the listen address"),
    ("limits.streams_per_connection", "maximum number of concurrent streams per connection"),
    ("limits.requests_per_stream", "maximum number of in-flight requests per batched stream"),
    ("limits.requests", "maximum number of in-flight requests from all clients"),
    ("limits.write_bytes", "maximum bytes of in-flight writes"),
    ("limits.answer_bytes", "maximum bytes of large responses that clients have not read yet"),
    ("limits.request_timeout_ms", "timeout of a client request, in milliseconds"),
    (
        "limits.stale_read_ms",
        "maximum staleness in milliseconds of a stale read that sets no bound itself",
    ),
    (
        "limits.inline_scan_pairs",
        "maximum number of key-value pairs that a scan may request and \
         still run on the network thread",
    ),
    ("limits.concurrent_scans", "maximum number of concurrent scans outside the network thread"),
    (
        "limits.concurrent_disk_reads",
        "maximum number of concurrent point reads from disk outside the network thread",
    ),
    (
        "engine.block_cache_mib",
        "block cache size in MiB; the row cache for small values takes up to 50% in addition",
    ),
    ("engine.memtable_mib", "total memtable size in MiB"),
    ("engine.wal_mib", "MiB of write-ahead log at which memtables are flushed"),
    ("engine.background_jobs", "number of flush and compaction threads"),
    ("engine.open_files", "maximum number of open SST and blob files"),
    (
        "engine.reserve_mib",
        "disk space to keep free in MiB, capped at a quarter of the disk; with less free space, \
         writes that store a value are rejected",
    ),
    ("raft.tick_ms", "length of a Raft tick, in milliseconds"),
    ("raft.heartbeat_ticks", "ticks between heartbeats of a group that is not quiescent"),
    ("raft.election_ticks", "ticks without a leader after which the first voter campaigns"),
    ("raft.election_stagger_ticks", "ticks between the election timeouts of successive voters"),
    ("raft.lease_ms", "duration of the leader lease, in milliseconds"),
    (
        "raft.vote_promise_ms",
        "milliseconds after a leader's message during which a peer grants no vote",
    ),
    ("raft.sleep_after_ticks", "idle ticks after which a group becomes quiescent (0: never)"),
    (
        "raft.node_silence_ms",
        "milliseconds of silence after which a store is considered unreachable",
    ),
    ("raft.wakes_per_tick", "maximum number of quiescent groups woken per tick"),
    ("raft.max_append_bytes", "maximum size of an append message, in bytes"),
    ("raft.max_inflight", "maximum number of in-flight append messages per follower"),
    ("raft.max_uncommitted_bytes", "maximum bytes of uncommitted proposals per group"),
    ("raft.max_pending", "maximum number of pending requests per group"),
    ("raft.entry_bytes", "maximum bytes of small commands batched into one log entry"),
    ("raft.truncate_entries", "entries replicated to all members that trigger log truncation"),
    ("raft.truncate_bytes", "bytes replicated to all members that trigger log truncation"),
    ("raft.max_log_entries", "maximum number of log entries retained for a lagging member"),
    ("raft.max_log_bytes", "maximum bytes of log retained for a lagging member"),
    ("raft.request_timeout_ms", "timeout of a request in Raft, in milliseconds"),
    ("snapshot.sending", "maximum number of concurrent outgoing snapshots"),
    ("snapshot.receiving", "maximum number of concurrent incoming snapshots"),
    ("snapshot.send_mib_per_sec", "total rate limit of outgoing snapshots in MiB/s (0: no limit)"),
    (
        "snapshot.receive_mib_per_sec",
        "total rate limit of incoming snapshots in MiB/s (0: no limit)",
    ),
    (
        "snapshot.resume_secs",
        "seconds until an interrupted transfer is abandoned and its data removed",
    ),
    (
        "snapshot.checkpoint_mib",
        "MiB between fsyncs of an incoming snapshot, from which a transfer can resume",
    ),
];
