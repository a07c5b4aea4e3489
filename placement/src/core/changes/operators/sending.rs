//! Sends orders (operator steps) to stores and handles their refusals.

use std::collections::BTreeSet;

use quorate_proto::{RegionId, StoreId};

use super::{MAX_REFUSALS, OperatorController, OperatorOutcome, OperatorStep, Order};
use crate::core::cluster::tree::RegionTree;

impl OperatorController {
    /// Records that a store refused a step. Returns the region if the caller must abort its
    /// operator as a result.
    pub fn record_refusal(
        &mut self,
        id: u64,
        reason: &str,
        tree: &RegionTree,
        now_ms: u64,
    ) -> Option<RegionId> {
        let running = self.running.values_mut().find(|running| running.operator.id == id)?;
        let (region, goal) = (running.operator.region, running.operator.goal.clone());
        // Ignore the refusal if the epoch has changed since the step was planned. The step may have
        // succeeded, and the store may have refused a resent copy of it as stale.
        let current = tree.get(running.step_region).map(|info| info.region.epoch);
        if running.step.as_ref().map(|(_, epoch)| *epoch) != current && !goal.is_one_step() {
            return None;
        }
        running.refusals += 1;
        running.record_refusal();
        running.waits_for = format!("the store refused: {reason}");
        if goal.merge_target().is_some() {
            // Only a refused `PrepareMerge` aborts a merge. Later steps are retried.
            let is_prepare_merge =
                matches!(running.step, Some((OperatorStep::PrepareMerge { .. }, _)));
            return is_prepare_merge.then_some(region);
        }
        if goal.is_one_step() {
            self.end(region, OperatorOutcome::Refused(reason.to_owned()), now_ms);
            return None;
        }
        // A joint configuration is never rolled back. If the region is in one or may be about to
        // enter one, keep retrying until the operator times out.
        let is_joint = tree.get(region).is_some_and(|info| info.is_joint());
        let must_finish = is_joint || running.may_enter_joint();
        (running.refusals >= MAX_REFUSALS && !must_finish).then_some(region)
    }

    /// Returns the stores that have orders waiting.
    pub fn stores_with_due_orders(&self, tree: &RegionTree, now_ms: u64) -> BTreeSet<StoreId> {
        let leaders = self.running.values().filter_map(|running| {
            let leader = tree.get(running.step_region)?.leader?.store;
            running.is_due(leader, now_ms).then_some(leader)
        });
        leaders.collect()
    }

    /// Returns at most `limit` orders that are due for `store`, and marks them as sent.
    pub fn take_due_orders(
        &mut self,
        store: StoreId,
        tree: &RegionTree,
        limit: usize,
        now_ms: u64,
    ) -> Vec<Order> {
        let is_led_by_store = |region| {
            tree.get(region).and_then(|info| info.leader).is_some_and(|peer| peer.store == store)
        };
        let mut orders = Vec::new();
        for running in self.running.values_mut() {
            if orders.len() == limit {
                break;
            }
            if running.is_due(store, now_ms) && is_led_by_store(running.step_region) {
                running.record_sent(store, now_ms);
                orders.extend(running.order());
            }
        }
        orders
    }

    /// Marks a reconnected store's orders for resending: those on the old stream may be lost.
    pub fn mark_for_resend(&mut self, store: StoreId) {
        for running in self.running.values_mut() {
            if running.sent.is_some_and(|(to, _)| to == store) {
                running.sent = None;
            }
        }
    }
}
