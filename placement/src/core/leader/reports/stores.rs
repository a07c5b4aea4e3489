//! What the reports say about each store.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_consensus::host::conditions::DATA_LOST;
use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::ConditionReport;

use super::Reports;
use crate::core::cluster::events::PendingEvent;
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo, StoreState};
use crate::core::leader::clock::Moment;
use crate::core::replicated::state::ClusterState;

/// The state that is shown for a store that has stopped responding, but not yet for long enough to
/// become `StoreState::Suspect`.
pub const SILENT: &str = "Silent";

impl Reports {
    /// Records that a store's report stream has ended.
    pub(crate) fn record_disconnect(&mut self, store: StoreId) {
        self.stores.record_disconnect(store);
    }

    /// Records that a store runs on an older copy of its data, if its conditions say so.
    pub(crate) fn record_conditions(&mut self, report: &ConditionReport) {
        if !report.placement && report.incidents.iter().any(|it| it.kind == DATA_LOST) {
            self.stores.record_older_copy(StoreId(report.node_id), report.incarnation);
        }
    }

    /// Marks a store's reports so far as too old to prove that it is empty.
    pub(crate) fn require_fresh_report(&mut self, store: StoreId) {
        self.stores.mark_outdated(store);
    }

    /// Updates which stores may have saved copies. Returns the events that record the changes.
    pub(crate) fn update_saved_copies(
        &mut self,
        state: &ClusterState,
        has_disputes: bool,
        moment: Moment,
    ) -> Vec<PendingEvent> {
        self.saved_copies.update(state, &mut self.stores, has_disputes, moment.now, moment.now_ms)
    }

    /// Returns the stores that have reported and are not suspect (overdue to report), down or
    /// removed.
    pub(crate) fn serving_stores(&self, state: &ClusterState, now: Instant) -> BTreeSet<StoreId> {
        let serves = |store: &&Arc<StoreInfo>| match self.stores.state(store, now) {
            StoreState::Up => true,
            StoreState::Leaving => self.stores.is_serving(store, now),
            StoreState::Joining | StoreState::Suspect | StoreState::Down | StoreState::Left => {
                false
            }
        };
        state.stores().values().filter(serves).map(|store| store.id).collect()
    }

    /// Returns whether a store is neither lost nor being removed.
    pub(crate) fn is_staying(&self, store: &StoreInfo, now: Instant) -> bool {
        !matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
            && !self.stores.is_lost(store, now)
    }

    /// Returns whether a store was removed, or has lost its data and been replaced everywhere.
    pub(crate) fn is_retired(&self, state: &ClusterState, store: &StoreInfo) -> bool {
        store.persisted_state == PersistedStoreState::Left
            || (self.stores.data_loss(store).is_some()
                && !self.saved_copies.is_held(store.id)
                && self.tree.hosted_by(store.id).next().is_none()
                && state.seat_of(store.id).is_none())
    }

    /// Returns whether the cluster consists of one or two nodes. It then lacks replicas by choice.
    pub(crate) fn is_small(&self, state: &ClusterState) -> bool {
        let stores = state.stores().values().filter(|store| !self.is_retired(state, store));
        !state.nodes().is_empty() && stores.count() < MIN_REDUNDANT_NODES
    }

    /// Returns whether a store's last report says that its disk is full.
    pub(crate) fn has_full_disk(&self, store: StoreId) -> bool {
        self.stores.last(store).is_some_and(|it| it.stats.disk_full)
    }

    /// Returns the name of a store's state, with [`SILENT`] between `Up` and `Suspect`.
    pub(crate) fn state_name(&self, store: &StoreInfo, now: Instant) -> &'static str {
        let state = self.stores.state(store, now);
        if state == StoreState::Up && self.stores.is_silent(store.id, now) {
            SILENT
        } else {
            state.name()
        }
    }

    /// Returns the number of regions that a store is known to lead. Its last report is only an
    /// upper bound: the store may have failed since, or others may have reported those regions.
    pub(crate) fn leader_count(&self, store: StoreId, now: Instant) -> u32 {
        let contact = self.stores.last(store).filter(|_| !self.stores.is_silent(store, now));
        let leads_sentinel =
            self.tree.sentinel().is_some_and(|it| it.reported_leader() == Some(store));
        let routed = self.tree.store(store).map_or(0, |it| it.led_regions.len())
            + usize::from(leads_sentinel);
        contact.map_or(0, |it| it.stats.leaders).min(u32::try_from(routed).unwrap_or(u32::MAX))
    }

    /// Returns the ids of the stores that lack `require_encryption`, if another has it.
    pub(crate) fn unguarded_stores(&self, state: &ClusterState) -> Vec<u64> {
        let present = state.stores().values().filter(|it| !it.persisted_state.is_gone());
        let settings = present
            .filter_map(|it| Some((it.id.0, self.stores.last(it.id)?.stats.requires_encryption)));
        let (guarded, others): (Vec<_>, Vec<_>) = settings.partition(|(_, is_set)| *is_set);
        others.into_iter().map(|(id, _)| id).filter(|_| !guarded.is_empty()).collect()
    }

    /// Returns the newest active cluster version that every store supports. Stores are sent this
    /// version, so that no store sends a format that the receiving store would reject.
    pub(crate) fn common_version(&self, state: &ClusterState, now: Instant) -> u32 {
        let version = state.cluster().map_or(0, |cluster| cluster.version);
        let present = state.stores().values().filter(|store| !self.stores.is_lost(store, now));
        let contacts = present.filter_map(|store| self.stores.last(store.id));
        contacts.map(|contact| contact.stats.known_version).fold(version, u32::min)
    }
}
