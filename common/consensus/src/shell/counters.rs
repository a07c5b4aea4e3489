//! A node's counters and histograms, exported as metrics.

use quorate_server::metrics::{Counter, LatencyHistogram, TimeCounter};

quorate_server::metrics! {
    /// A node's counters since its start.
    pub struct NodeCounters {
        proposals: Counter = "quorate_raft_proposals_total",
            "Commands proposed to Raft.";
        read_indexes: Counter = "quorate_raft_read_indexes_total",
            "ReadIndex requests.";
        log_writes: Counter = "quorate_raft_log_writes_total",
            "Raft log write batches.";
        log_syncs: Counter = "quorate_raft_log_syncs_total",
            "Raft log write batches that were fsynced.";
        log_write_time: TimeCounter = "quorate_raft_log_write_seconds_total",
            "Time spent writing the Raft log.";
        fsync: LatencyHistogram = "quorate_raft_fsync_seconds",
            "Time to write and fsync one batch of the Raft log.";
        apply: LatencyHistogram = "quorate_raft_apply_seconds",
            "Time to apply one batch of committed entries.";
        applied_entries: Counter = "quorate_raft_applied_entries_total",
            "Entries applied.";
        messages_sent: Counter = "quorate_raft_messages_sent_total",
            "Raft messages sent to other processes.";
        frames_sent: Counter = "quorate_raft_frames_sent_total",
            "Frames (batches of Raft messages) sent.";
        compression_saved: Counter = "quorate_raft_compression_saved_bytes_total",
            "Bytes by which compression shrank the entries and snapshots sent.";
        messages_received: Counter = "quorate_raft_messages_received_total",
            "Raft messages received.";
        messages_dropped: Counter = "quorate_raft_messages_dropped_total",
            "Outgoing Raft messages dropped because a link was full or down.";
        mailbox_dropped: Counter = "quorate_raft_mailbox_dropped_total",
            "Incoming Raft messages dropped because a worker queue was full.";
        mailbox_refused: Counter = "quorate_raft_mailbox_refused_total",
            "Requests rejected because a Raft worker queue was full.";
        snapshots_sent: Counter = "quorate_raft_snapshots_sent_total",
            "Snapshots delivered.";
        snapshots_postponed: Counter = "quorate_raft_snapshots_postponed_total",
            "Snapshot transfers postponed because the receiver was busy.";
        snapshots_broken: Counter = "quorate_raft_snapshots_broken_total",
            "Snapshot transfers interrupted and retried.";
        snapshots_resumed: Counter = "quorate_raft_snapshots_resumed_total",
            "Snapshot transfers resumed from partially received data.";
        snapshots_failed: Counter = "quorate_raft_snapshots_failed_total",
            "Snapshots that were not delivered.";
        snapshot_chunks_sent: Counter = "quorate_raft_snapshot_chunks_sent_total",
            "Chunks of snapshots sent.";
        snapshot_bytes_sent: Counter = "quorate_raft_snapshot_bytes_sent_total",
            "Bytes of snapshots sent.";
        snapshots_abandoned: Counter = "quorate_raft_snapshots_abandoned_total",
            "Partially received snapshots removed because they were not resumed.";
        snapshot_chunks_received: Counter = "quorate_raft_snapshot_chunks_received_total",
            "Chunks of snapshots received.";
        snapshot_bytes_received: Counter = "quorate_raft_snapshot_bytes_received_total",
            "Bytes of snapshots received.";
        snapshots_received: Counter = "quorate_raft_snapshots_received_total",
            "Snapshots received completely.";
        snapshots_installed: Counter = "quorate_raft_snapshots_installed_total",
            "Snapshots installed.";
        log_truncations: Counter = "quorate_raft_log_truncations_total",
            "Raft log truncations.";
        log_truncated_entries: Counter = "quorate_raft_log_truncated_entries_total",
            "Raft log entries removed by truncation.";
        leader_changes: Counter = "quorate_raft_leader_changes_total",
            "Leader changes observed. A transfer or an election counts up to twice on each replica.";
    }
}
