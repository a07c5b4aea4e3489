//! What the leader knows at one moment. The parts that decide get this as an argument, and cannot
//! change any of it.

use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::{KeyRange, RegionId};

use super::clock::TermClock;
use super::damage::Disputes;
use super::reports::Reports;
use super::settings::AppliedSettings;
use crate::core::changes::operators::OperatorGoal;
use crate::core::cluster::policy::Policy;
use crate::core::cluster::slow_stores::SlowStores;
use crate::core::cluster::stores::StoreContacts;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::replicated::state::ClusterState;

/// Read-only access to the replicated state, and to what the leader has observed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) reports: &'a Reports,
    /// The region tree of `reports`.
    pub(crate) tree: &'a RegionTree,
    /// The store contacts of `reports`.
    pub(crate) stores: &'a StoreContacts,
    /// The placement rules and the schedulers' settings.
    pub(crate) policy: &'a Arc<Policy>,
    /// The stores that must not lead regions.
    pub(crate) slow_stores: &'a SlowStores,
    pub(crate) disputes: &'a Disputes,
    pub(crate) clock: TermClock,
    /// The monotonic time.
    pub(crate) now: Instant,
    /// The placement time.
    pub(crate) now_ms: u64,
}

impl<'a> Facts<'a> {
    pub(crate) fn new(
        state: &'a ClusterState,
        reports: &'a Reports,
        settings: &'a AppliedSettings,
        slow_stores: &'a SlowStores,
        disputes: &'a Disputes,
        clock: TermClock,
        now: Instant,
    ) -> Self {
        Self {
            state,
            reports,
            tree: reports.tree(),
            stores: reports.stores(),
            policy: settings.policy(),
            slow_stores,
            disputes,
            clock,
            now,
            now_ms: clock.time_ms(now),
        }
    }

    /// Returns the number of voters that the placement rules require for a region.
    pub(crate) fn target_voters(&self, info: &RegionStatus) -> usize {
        self.policy.rules.of_region(&info.region).voters()
    }

    /// Returns whether any key of `range` is recorded as disputed, or has an open alert.
    pub(crate) fn is_disputed(&self, range: &KeyRange) -> bool {
        self.disputes.is_disputed(self.state, range)
    }

    /// Returns whether a goal could cost a disputed region a replica that still exists, or would
    /// merge such a region.
    pub(crate) fn endangers_disputed(&self, region: RegionId, goal: &OperatorGoal) -> bool {
        self.disputes.is_endangered(self.state, self.tree, region, goal)
    }
}
