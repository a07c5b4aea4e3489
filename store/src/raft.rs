//! What requests ask of the Raft node, so that tests can stand in for it.

use bytes::Bytes;
use quorate_consensus::liveness::Vouched;
use quorate_consensus::node::status::Exposition;
use quorate_consensus::node::{Node, SnapshotProgress};
use quorate_consensus::view::Quiesced;
use quorate_proto::{NodeId, RegionId};

use crate::serve::RequestToken;

/// The Raft groups of this store. None of the calls blocks; each token is answered once.
pub(crate) trait Raft: Send + Sync + 'static {
    /// Replicates a command.
    fn propose(&self, region: RegionId, command: Bytes, token: RequestToken, suspends_lease: bool);
    /// Answers the token once the state machine has reached the read index.
    fn read(&self, region: RegionId, token: RequestToken);
    /// Renews a lease that is used and about to lapse.
    fn renew_lease(&self, region: RegionId);
    /// What beats say of a group that slept here then (see [`Node::vouched`]).
    fn vouched(&self, quiesced: Quiesced) -> Option<Vouched>;
    /// Stores whose disks are full, as far as they share a region with this one.
    fn full_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// True while the disk here does not answer.
    fn is_stalled(&self) -> bool {
        false
    }
    /// Entries of all groups that were applied since the start.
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
    fn vouched(&self, quiesced: Quiesced) -> Option<Vouched> {
        Node::vouched(self, quiesced)
    }
    fn full_nodes(&self) -> Vec<NodeId> {
        self.monitor().full_nodes()
    }
    fn is_stalled(&self) -> bool {
        self.monitor().is_stalled()
    }
    fn applied_entries(&self) -> u64 {
        self.counters().applied_entries.get()
    }
}

/// Writes the counters of the node.
pub(crate) fn write(node: &Node<RequestToken>, page: &mut Exposition) {
    for (name, help, count) in node.counters().all() {
        page.single(&format!("quorate_raft_{name}_total"), "counter", help, count);
    }
    let (groups, awake) = node.group_counts();
    page.single("quorate_raft_groups", "gauge", "Groups hosted.", groups);
    page.single("quorate_raft_groups_awake", "gauge", "Groups that are awake.", awake);
    let help = "Bytes of commands and messages that wait for a raft worker.";
    page.single("quorate_raft_mailbox_bytes", "gauge", help, node.mailbox_bytes());
    node.monitor().write(page);
    write_snapshots(&node.snapshots(), page);
}

/// One number of a snapshot.
type Figure = fn(&SnapshotProgress) -> u64;

/// Writes how far the snapshots on their way have come.
fn write_snapshots(all: &[SnapshotProgress], page: &mut Exposition) {
    let directions = [(true, "sending"), (false, "receiving")];
    let name = "quorate_raft_snapshots";
    page.family(name, "gauge", "Snapshots on their way, and those that wait for their turn.");
    for (sending, direction) in directions {
        for (running, state) in [(true, "running"), (false, "waiting")] {
            let here = |s: &&SnapshotProgress| s.sending == sending && s.running == running;
            let count = all.iter().filter(here).count();
            page.sample(name, &[("direction", direction), ("state", state)], count);
        }
    }
    let bytes: [(&str, &str, Figure); 2] = [
        ("quorate_raft_snapshot_progress_bytes", "Bytes moved of a snapshot.", |s| s.bytes),
        ("quorate_raft_snapshot_total_bytes", "Bytes of a snapshot, roughly.", |s| s.total_bytes),
    ];
    for (name, help, value) in bytes {
        page.family(name, "gauge", help);
        for snapshot in all.iter().filter(|snapshot| snapshot.running) {
            let direction = if snapshot.sending { "sending" } else { "receiving" };
            let (region, peer) = (snapshot.group.0.to_string(), snapshot.peer.0.to_string());
            let labels = [("direction", direction), ("region", &region), ("peer", &peer)];
            page.sample(name, &labels, value(snapshot));
        }
    }
}
