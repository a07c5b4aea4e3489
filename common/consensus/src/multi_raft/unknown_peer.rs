//! Messages for peers that are not hosted here, and notices about merged groups.

use quorate_proto::{NodeId, PeerId, RegionId};
use quorate_wire::metapb;
use quorate_wire::peer::Envelope;

use super::{OutgoingMessage, Plane};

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

impl UnknownPeer {
    /// Builds a response that reports the merge of this group into `into`. `region` is the group's
    /// final descriptor.
    pub fn merged_response(&self, into: RegionId, region: metapb::Region) -> OutgoingMessage {
        let UnknownPeer { group, peer, from, from_peer, is_probe: _ } = *self;
        let envelope = Envelope {
            kind: crate::group::MERGED,
            group: group.0,
            from_peer: peer.0,
            to_peer: from_peer.0,
            merged_into: into.0,
            region: Some(Box::new(region)),
            ..Envelope::default()
        };
        OutgoingMessage { to: from, plane: Plane::Control, envelope }
    }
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
