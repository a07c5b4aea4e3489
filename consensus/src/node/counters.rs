//! A node's monotonic counters, exported as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that many threads add to.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `amount` to the counter.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }
    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Declares each counter with its name and help text.
macro_rules! counters {
    ($($name:ident: $help:literal,)+) => {
        /// A node's counters since its start.
        #[derive(Debug, Default)]
        pub struct NodeCounters {
            $(#[doc = $help] pub $name: Counter,)+
        }

        impl NodeCounters {
            /// Returns the name, help text and value of every counter.
            pub fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$((stringify!($name), $help, self.$name.get())),+].into_iter()
            }
        }
    };
}

counters! {
    proposals: "Commands proposed to Raft.",
    read_indexes: "ReadIndex requests.",
    log_writes: "Raft log write batches.",
    log_syncs: "Raft log write batches that were fsynced.",
    log_nanoseconds: "Nanoseconds spent writing the Raft log.",
    applied_entries: "Entries applied.",
    messages_sent: "Raft messages sent to other processes.",
    frames_sent: "Frames (batches of Raft messages) sent.",
    messages_received: "Raft messages received.",
    messages_dropped: "Outgoing Raft messages dropped because a link was full or down.",
    mailbox_dropped: "Incoming Raft messages dropped because a worker queue was full.",
    mailbox_refused: "Requests rejected because a Raft worker queue was full.",
    snapshots_sent: "Snapshots delivered.",
    snapshots_postponed: "Snapshot transfers postponed because the receiver was busy.",
    snapshots_broken: "Snapshot transfers interrupted and retried.",
    snapshots_resumed: "Snapshot transfers resumed from partially received data.",
    snapshots_failed: "Snapshots that were not delivered.",
    snapshot_chunks_sent: "Chunks of snapshots sent.",
    snapshot_bytes_sent: "Bytes of snapshots sent.",
    snapshots_abandoned: "Partially received snapshots removed because they were not resumed.",
    snapshot_chunks_received: "Chunks of snapshots received.",
    snapshot_bytes_received: "Bytes of snapshots received.",
    snapshots_received: "Snapshots received completely.",
    snapshots_installed: "Snapshots installed.",
    log_truncations: "Raft log truncations.",
    log_truncated_entries: "Raft log entries removed by truncation.",
    leader_changes: "Leader changes observed.",
}
