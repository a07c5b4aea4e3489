//! The interface between request handling and the Raft node, as a trait so that tests can fake it.

use bytes::Bytes;
use parking_lot::MutexGuard;
use quorate_consensus::liveness::QuiescenceProof;
use quorate_consensus::liveness::pressure::NodePressures;
use quorate_consensus::liveness::quiescence::QuiescentPeriod;
use quorate_consensus::shell::Node;
use quorate_consensus::snapshot::SnapshotProgress;
use quorate_proto::{NodeId, RegionId};
use quorate_server::metrics::Exposition;

use crate::core::request::write_queue::DiskState;
use crate::shell::in_flight::token::RequestToken;

/// The Raft groups of this store. No method blocks, and each token (a request's completion handle)
/// is completed exactly once.
pub(crate) trait Raft: Send + Sync + 'static {
    /// Replicates a command.
    fn propose(&self, region: RegionId, command: Bytes, token: RequestToken, suspends_lease: bool);
    /// Completes the token once the state machine has applied up to the read index.
    fn read(&self, region: RegionId, token: RequestToken);
    /// Renews a lease that is in use and about to expire.
    fn renew_lease(&self, region: RegionId);
    /// Returns the times up to which liveness heartbeats confirm that a group stayed quiescent
    /// (hibernated) on each node (see [`Node::quiescence_proof`]).
    fn quiescence_proof(&self, quiesced: QuiescentPeriod) -> Option<QuiescenceProof>;
    /// Returns the stores with a full disk, among those that share a region with this one.
    fn full_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// Returns each store's write pressure (how close it is to a write stall), or `None` if no
    /// store is under pressure.
    fn pressures(&self) -> Option<MutexGuard<'_, NodePressures>>;
    /// Returns true while the local disk is stalled.
    fn is_stalled(&self) -> bool {
        false
    }
    /// Returns what the local disk is doing.
    fn disk_state(&self) -> DiskState {
        DiskState::default()
    }
    /// Returns the number of entries applied in all groups since the process started.
    fn applied_entries(&self) -> u64 {
        0
    }
}

impl Raft for Node<RequestToken> {
    fn propose(&self, region: RegionId, command: Bytes, token: RequestToken, suspends_lease: bool) {
        Node::propose(self, region, command, token, suspends_lease);
    }
    fn read(&self, region: RegionId, token: RequestToken) {
        Node::read(self, region, token);
    }
    fn renew_lease(&self, region: RegionId) {
        Node::renew_lease(self, region);
    }
    fn quiescence_proof(&self, quiesced: QuiescentPeriod) -> Option<QuiescenceProof> {
        Node::quiescence_proof(self, quiesced)
    }
    fn full_nodes(&self) -> Vec<NodeId> {
        self.monitor().full_nodes()
    }
    fn pressures(&self) -> Option<MutexGuard<'_, NodePressures>> {
        self.monitor().pressures()
    }
    fn is_stalled(&self) -> bool {
        self.monitor().is_stalled()
    }
    fn disk_state(&self) -> DiskState {
        DiskState::new(self.disk_load(), self.writing_since())
    }
    fn applied_entries(&self) -> u64 {
        self.counters().applied_entries.get()
    }
}

/// Writes the Raft node's metrics to `page`.
pub(crate) fn write_metrics(node: &Node<RequestToken>, page: &mut Exposition) {
    node.counters().write(page);
    let (groups, awake) = node.group_counts();
    page.gauge("quorate_raft_groups", "Raft groups on this store.", groups);
    page.gauge("quorate_raft_groups_awake", "Raft groups that are not quiescent.", awake);
    let help = "Bytes of commands and messages queued for the Raft workers.";
    page.gauge("quorate_raft_mailbox_bytes", help, node.mailbox_bytes());
    node.monitor().write(page);
    node.monitor().write_pressure(page);
    write_snapshots(&node.snapshots(), page);
}

/// Extracts a metric's value from a snapshot transfer.
type SnapshotMetric = fn(&SnapshotProgress) -> u64;

/// Writes the progress of snapshot transfers.
fn write_snapshots(all: &[SnapshotProgress], page: &mut Exposition) {
    let directions = [(true, "sending"), (false, "receiving")];
    let name = "quorate_raft_snapshots";
    let mut family = page.labeled_gauge(name, "Snapshot transfers, running and queued.");
    for (sending, direction) in directions {
        for (running, state) in [(true, "running"), (false, "waiting")] {
            let matches_labels =
                |s: &&SnapshotProgress| s.sending == sending && s.running == running;
            let count = all.iter().filter(matches_labels).count();
            family.sample(&[("direction", direction), ("state", state)], count);
        }
    }
    let bytes: [(&str, &str, SnapshotMetric); 2] = [
        ("quorate_raft_snapshot_progress_bytes", "Bytes of a snapshot transferred so far.", |s| {
            s.bytes
        }),
        ("quorate_raft_snapshot_total_bytes", "Estimated size of a snapshot.", |s| s.total_bytes),
    ];
    for (name, help, value) in bytes {
        let mut family = page.labeled_gauge(name, help);
        for snapshot in all.iter().filter(|snapshot| snapshot.running) {
            let direction = if snapshot.sending { "sending" } else { "receiving" };
            let (region, peer) = (snapshot.group.0.to_string(), snapshot.peer.0.to_string());
            let labels = [("direction", direction), ("region", &region), ("peer", &peer)];
            family.sample(&labels, value(snapshot));
        }
    }
}
