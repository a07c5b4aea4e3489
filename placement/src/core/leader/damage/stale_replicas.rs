//! Recognises stale replicas, and builds the orders that destroy them.
//!
//! A replica is stale if a newer configuration excludes it, or if it belongs to a history that was
//! [discarded](super::forks).

use quorate_consensus::time::Instant;
use quorate_proto::{Epoch, Region, StoreId, generation};

use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::cluster::report::HostedReplica;
use crate::core::cluster::tree::RegionTree;
use crate::core::leader::reports::Reports;

/// The operator id of an order that no operator owns. A refusal of such an order is ignored.
pub(super) const NO_OPERATOR: u64 = 0;

/// An order that no operator repeats, and the store that must carry it out.
#[derive(Debug)]
pub(crate) struct StoreOrder {
    pub(crate) store: StoreId,
    pub(crate) order: Order,
}

/// Returns the order to destroy a replica that is absent from a newer configuration of its region,
/// including the last configuration of a region that no longer exists.
pub(crate) fn destroy_if_removed(
    tree: &RegionTree,
    store: StoreId,
    replica: &HostedReplica,
) -> Option<StoreOrder> {
    let &HostedReplica { region, peer, conf_ver } = replica;
    let info = tree.get(region).or_else(|| tree.former(region))?;
    let epoch = info.region.epoch;
    if info.region.peer(peer).is_some() || epoch.conf_ver <= conf_ver {
        return None;
    }
    let reason = format!("{peer} is no longer in {region} and missed its removal");
    let step = OperatorStep::Destroy { peer };
    Some(StoreOrder { store, order: Order { operator: NO_OPERATOR, region, epoch, reason, step } })
}

/// Returns the order to destroy a store's replica of an unknown region, if all its keys are served
/// by regions of a later generation.
pub(super) fn destroy_if_discarded(
    reports: &Reports,
    store: StoreId,
    replica: &Region,
    now: Instant,
) -> Option<StoreOrder> {
    let tree = reports.tree();
    let generation = generation::of(replica.epoch.version);
    let mut successors = tree.overlapping(&replica.range);
    let is_discarded = tree.get(replica.id).is_none()
        && successors.all(|info| generation::of(info.region.epoch.version) > generation)
        && reports.is_served(&replica.range, now);
    let peer = replica.peer_on(store).filter(|_| is_discarded)?;
    let order = Order {
        operator: NO_OPERATOR,
        region: replica.id,
        epoch: Epoch { conf_ver: replica.epoch.conf_ver.saturating_add(1), ..replica.epoch },
        reason: format!("{} belongs to a discarded history", replica.id),
        step: OperatorStep::Destroy { peer: peer.id },
    };
    Some(StoreOrder { store, order })
}
