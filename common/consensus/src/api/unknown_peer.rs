//! Messages for peers that are not hosted here, and notices about merged groups.

use quorate_proto::wire::metapb;
use quorate_proto::{NodeId, PeerId, RegionId};

/// A message arrived for a peer that this node does not host.
///
/// The caller, which knows the key ranges, determines the cause. A split may be about to create the
/// region here. The peer may be newly added. Or this node missed the split and received the rest of
/// the parent as a snapshot, so it must create an empty peer
/// ([`RaftEvent::Create`](super::RaftEvent::Create) with nothing applied and no members), to which
/// the leader then sends a snapshot. An older local peer of the same group must be destroyed.
/// The unknown peer is reported again while messages arrive, with a backoff of up to half a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownPeer {
    /// The group.
    pub group: RegionId,
    /// The addressed peer.
    pub peer: PeerId,
    /// The sender's node.
    pub from: NodeId,
    /// The sending peer.
    pub from_peer: PeerId,
    /// True if the message only probes whether the group exists, so no peer needs to be created.
    pub is_probe: bool,
}

/// Another node's notice that a group was merged into another and no longer exists. A lagging
/// replica of it may still be hosted here; the caller decides what to do with it.
#[derive(Debug, Clone, PartialEq)]
pub struct MergeNotice {
    /// The source of the merge.
    pub group: RegionId,
    /// The target of the merge.
    pub target: RegionId,
    /// The source's final descriptor, as received from the network.
    pub region: metapb::Region,
}
