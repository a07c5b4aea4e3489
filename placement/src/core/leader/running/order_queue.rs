//! Queues the orders that no operator repeats.
//!
//! A replica is destroyed only while the regions that now hold its keys have a leader. Without one,
//! it may be among the last replicas that are left.

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use crate::core::changes::operators::{OperatorStep, Order};
use crate::core::leader::reports::Reports;

/// Unsent orders, by store.
#[derive(Debug, Default)]
pub(super) struct OrderQueue {
    queued: BTreeMap<StoreId, Vec<Order>>,
}

impl OrderQueue {
    /// Returns the stores that have orders waiting.
    pub(super) fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.queued.keys().copied()
    }

    /// Queues an order, which is sent once. If the store misses it, a later report causes another.
    pub(super) fn push(&mut self, store: StoreId, order: Order) {
        let queued = self.queued.entry(store).or_default();
        match queued.iter_mut().find(|it| it.region == order.region && it.step == order.step) {
            Some(earlier) => earlier.epoch = order.epoch,
            None => queued.push(order),
        }
    }

    /// Takes at most `limit` of a store's queued orders. Those that must wait stay queued.
    pub(super) fn take(
        &mut self,
        reports: &Reports,
        store: StoreId,
        limit: usize,
        now: Instant,
    ) -> Vec<Order> {
        let mut due = Vec::new();
        let mut waiting = Vec::new();
        for order in self.queued.remove(&store).unwrap_or_default() {
            let mut may_send = due.len() < limit;
            if let OperatorStep::Destroy { peer } = order.step {
                let known = reports.tree().get(order.region);
                if known.is_some_and(|info| info.region.peer(peer).is_some()) {
                    // The replica's removal was in a history that has been discarded since.
                    continue;
                }
                let known = known.or_else(|| reports.tree().former(order.region));
                may_send &= known.is_none_or(|info| reports.is_served(&info.region.range, now));
            }
            if may_send { due.push(order) } else { waiting.push(order) }
        }
        if !waiting.is_empty() {
            self.queued.insert(store, waiting);
        }
        due
    }
}
