//! Has stale replicas destroyed, and queues the orders that no operator repeats.
//!
//! A replica is stale if a newer configuration excludes it, or if it belongs to a history that was
//! [discarded](super::forks). It is destroyed only while the regions that now hold its keys have a
//! leader. Without one, it may be among the last replicas that are left.

use quorate_consensus::time::Instant;
use quorate_proto::{Epoch, KeyRange, Region, StoreId};
use quorate_wire::generation;

use super::Leader;
use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::cluster::report::HostedReplica;

/// The operator id of an order that no operator owns. A refusal of such an order is ignored.
pub(super) const NO_OPERATOR: u64 = 0;

impl Leader {
    /// Queues an order, which is sent once. If the store misses it, a later report causes another.
    pub(super) fn queue_order(&mut self, store: StoreId, order: Order) {
        let queued = self.queued_orders.entry(store).or_default();
        match queued.iter_mut().find(|it| it.region == order.region && it.step == order.step) {
            Some(earlier) => earlier.epoch = order.epoch,
            None => queued.push(order),
        }
    }

    /// Takes at most `limit` of a store's queued orders. Those that must wait stay queued.
    pub(super) fn take_queued_orders(
        &mut self,
        store: StoreId,
        limit: usize,
        now: Instant,
    ) -> Vec<Order> {
        let (mut due, mut waiting) = (Vec::new(), Vec::new());
        for order in self.queued_orders.remove(&store).unwrap_or_default() {
            let mut may_send = due.len() < limit;
            if let OperatorStep::Destroy { peer } = order.step {
                let known = self.tree.get(order.region);
                if known.is_some_and(|info| info.region.peer(peer).is_some()) {
                    // The replica's removal was in a history that has been discarded since.
                    continue;
                }
                let known = known.or_else(|| self.tree.former(order.region));
                may_send &= known.is_none_or(|info| self.is_served(&info.region.range, now));
            }
            if may_send { due.push(order) } else { waiting.push(order) }
        }
        if !waiting.is_empty() {
            self.queued_orders.insert(store, waiting);
        }
        due
    }

    /// Returns whether every key of `range` is in a region that has a leader.
    fn is_served(&self, range: &KeyRange, now: Instant) -> bool {
        self.tree.covers(range) && self.tree.overlapping(range).all(|info| self.is_led(info, now))
    }

    /// Orders the destruction of a replica that is absent from a newer configuration of its region,
    /// including the last configuration of a region that no longer exists.
    pub(super) fn destroy_if_removed(&mut self, store: StoreId, replica: &HostedReplica) {
        let &HostedReplica { region, peer, conf_ver } = replica;
        let Some(info) = self.tree.get(region).or_else(|| self.tree.former(region)) else { return };
        let epoch = info.region.epoch;
        if info.region.peer(peer).is_none() && epoch.conf_ver > conf_ver {
            let reason = format!("{peer} is no longer in {region} and missed its removal");
            let step = OperatorStep::Destroy { peer };
            self.queue_order(store, Order { operator: NO_OPERATOR, region, epoch, reason, step });
        }
    }

    /// Orders the destruction of a store's replica of an unknown region, if all its keys are served
    /// by regions of a later generation.
    pub(super) fn destroy_if_discarded(&mut self, store: StoreId, replica: &Region, now: Instant) {
        let generation = generation::of(replica.epoch.version);
        let is_discarded = self.tree.get(replica.id).is_none()
            && (self.tree.overlapping(&replica.range))
                .all(|info| generation::of(info.region.epoch.version) > generation)
            && self.is_served(&replica.range, now);
        let Some(peer) = replica.peer_on(store).filter(|_| is_discarded) else { return };
        let order = Order {
            operator: NO_OPERATOR,
            region: replica.id,
            epoch: Epoch { conf_ver: replica.epoch.conf_ver.saturating_add(1), ..replica.epoch },
            reason: format!("{} belongs to a discarded history", replica.id),
            step: OperatorStep::Destroy { peer: peer.id },
        };
        self.queue_order(store, order);
    }
}
