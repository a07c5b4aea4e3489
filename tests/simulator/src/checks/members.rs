//! Checks that a snapshot's Raft configuration matches its region descriptor.

use quorate_consensus::members::{GroupMember, conf_of};
use quorate_proto::wire::peer::{Envelope, SnapshotMeta};
use quorate_proto::{NodeId, Peer, Region};
use quorate_store::core::replica::snapshot::parse_state;

use super::Checks;

/// Returns the members of a region's Raft group.
pub(super) fn members(region: &Region) -> Vec<GroupMember> {
    let member =
        |peer: &Peer| GroupMember { peer: peer.id, node: peer.store.into(), role: peer.role };
    region.peers.iter().map(member).collect()
}

impl Checks {
    /// Checks that a received snapshot's `ConfState` lists the peers of its region descriptor.
    pub(crate) fn check_snapshot_conf(&mut self, node: NodeId, message: &Envelope) {
        let Some(SnapshotMeta { conf, state, id, .. }) = message.snapshot.as_deref() else {
            return;
        };
        let expected = parse_state(state.clone()).map(|state| conf_of(&members(&state.region)));
        if expected.as_ref().ok() != conf.as_ref() {
            self.fail(|| format!("{node}: snapshot {id} has {conf:?}, expected {expected:?}"));
        }
    }
}
