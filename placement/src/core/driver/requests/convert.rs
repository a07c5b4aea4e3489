//! Conversions from domain types to protobuf messages.

use quorate_proto::wire::{metapb, pdpb};

use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::command::{PlacementMember, labels_to_wire};

/// Converts a store's record to the form that clients and stores see.
pub(super) fn store(store: &StoreInfo) -> metapb::Store {
    // A store without an address is unreachable; clients skip offline stores.
    let state = match store.persisted_state {
        PersistedStoreState::Left => metapb::StoreState::Tombstone,
        PersistedStoreState::Joining
        | PersistedStoreState::Active
        | PersistedStoreState::Leaving { .. } => {
            if store.address.is_empty() {
                metapb::StoreState::Offline
            } else {
                metapb::StoreState::Up
            }
        }
    };
    let node_state = match store.persisted_state {
        PersistedStoreState::Joining => metapb::NodeState::Preparing,
        PersistedStoreState::Active => metapb::NodeState::Serving,
        PersistedStoreState::Leaving { .. } => metapb::NodeState::Removing,
        PersistedStoreState::Left => metapb::NodeState::Removed,
    };
    metapb::Store {
        id: store.id.0,
        address: store.address.clone(),
        state: state.into(),
        labels: labels_to_wire(&store.labels),
        version: store.version.clone(),
        peer_address: store.address.clone(),
        status_address: status_address(store),
        node_state: node_state.into(),
    }
}

/// Returns the leader hint for clients: the last known leader, or else the first peer.
pub(super) fn leader(info: &RegionStatus) -> Option<metapb::Peer> {
    info.leader.or(info.region.peers.first().copied()).map(Into::into)
}

fn pending_peers(info: &RegionStatus) -> Vec<metapb::Peer> {
    let peers = info.region.peers.iter().filter(|peer| info.pending.contains(&peer.id));
    peers.map(|peer| (*peer).into()).collect()
}

fn down_peers(info: &RegionStatus) -> Vec<pdpb::PeerStats> {
    let peers = info.region.peers.iter().filter(|peer| info.down.contains(&peer.id));
    peers.map(|peer| pdpb::PeerStats { peer: Some((*peer).into()), down_seconds: 0 }).collect()
}

/// Builds the response to a lookup of one region.
pub(super) fn region_response(
    header: Option<pdpb::ResponseHeader>,
    info: Option<&RegionStatus>,
) -> pdpb::GetRegionResponse {
    let Some(info) = info else {
        return pdpb::GetRegionResponse { header, ..Default::default() };
    };
    pdpb::GetRegionResponse {
        header,
        region: Some((&info.region).into()),
        leader: leader(info),
        down_peers: down_peers(info),
        pending_peers: pending_peers(info),
    }
}

/// Converts a region for a scan response.
pub(super) fn scanned_region(info: &RegionStatus) -> pdpb::Region {
    pdpb::Region {
        region: Some((&info.region).into()),
        leader: leader(info),
        down_peers: down_peers(info),
        pending_peers: pending_peers(info),
    }
}

/// Converts a member of the placement group.
pub(super) fn member(member: &PlacementMember) -> pdpb::Member {
    let url = format!("http://{}", member.address);
    pdpb::Member {
        name: member.name.clone(),
        member_id: member.id.0,
        peer_urls: vec![url.clone()],
        client_urls: vec![url],
    }
}

/// Returns where other machines find a store's status pages. If those listen on all interfaces,
/// that is at the store's advertised host.
fn status_address(store: &StoreInfo) -> String {
    match (store.status_address.rsplit_once(':'), store.address.rsplit_once(':')) {
        (Some(("0.0.0.0" | "[::]", port)), Some((host, _))) => format!("{host}:{port}"),
        _ => store.status_address.clone(),
    }
}
