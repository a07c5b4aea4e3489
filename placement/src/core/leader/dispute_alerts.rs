//! Holds the regions that are known to be disputed only from the event log
//! (`docs/design/damage.md#disputed-keys`).
//!
//! A dispute has no record if it was found before cluster version 17, or while placement was
//! unreachable. Its replicas still raise an *alert*: an event, which every release replicates. An
//! alert holds its region until the replicas agree or the keys are recorded. Another event then
//! closes it, so that each leader finds the same open alerts in the log.

use std::collections::BTreeMap;

use quorate_consensus::consistency::{RESOLVED, UNRESOLVED};
use quorate_consensus::time::Instant;
use quorate_proto::{KeyRange, RegionId};
use quorate_wire::placement_state::DisputeKeys;
use quorate_wire::reason;
use quorate_wire::version::Feature;

use super::Leader;
use crate::core::cluster::events::Severity;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// The kind of the event with which placement closes an alert.
const CLOSED: &str = "dispute-alert-closed";

/// The open alerts.
#[derive(Debug, Default)]
pub(super) struct DisputeAlerts {
    /// The sequence number of the last event that was read.
    last_read: u64,
    /// The keys of each region with an alert, once placement knows the region.
    open: BTreeMap<RegionId, Option<KeyRange>>,
}

impl DisputeAlerts {
    pub(super) fn keys(&self) -> impl Iterator<Item = &KeyRange> {
        self.open.values().flatten()
    }

    /// Returns the commands that record the alerts' keys, if the cluster version allows that.
    pub(super) fn to_record(&self, state: &ClusterState) -> Vec<Command> {
        let keys = self.keys().filter(|_| state.allows(Feature::DisputedKeys)).cloned();
        keys.map(|it| DisputeKeys { start_key: it.start, end_key: it.end, is_disputed: true })
            .map(Command::DisputeKeys)
            .collect()
    }
}

impl Leader {
    /// Reads the new events, closes the alerts that are recorded, and passes the others on to the
    /// regions that have their keys after a split or a merge.
    pub(in crate::core) fn follow_alerts(&mut self, state: &ClusterState, now: Instant) {
        self.read_alerts(state);
        for (region, keys) in self.alerts.open.clone() {
            let Some(keys) = keys else { continue };
            if state.disputed_keys().iter().any(|it| it.covers(&keys)) {
                self.close_alert(region, "its keys are recorded as disputed", now);
                continue;
            }
            self.raise_alerts(&keys, now);
            // The parts of a split region are reported one by one.
            let known = self.tree.overlapping(&keys).map(|info| &info.region.range);
            if keys.holes(known).next().is_some() {
                continue;
            }
            match self.tree.get(region).map(|info| info.region.range.clone()) {
                None => self.close_alert(region, "other regions have its keys", now),
                current => drop(self.alerts.open.insert(region, current)),
            }
        }
    }

    /// Raises an alert for each region that has any of `keys`.
    pub(in crate::core) fn raise_alerts(&mut self, keys: &KeyRange, now: Instant) {
        let regions = self.tree.overlapping(keys).map(|info| &info.region);
        let new = regions.filter(|it| !self.alerts.open.contains_key(&it.id));
        for (region, keys) in new.map(|it| (it.id, it.range.clone())).collect::<Vec<_>>() {
            self.alerts.open.insert(region, Some(keys));
            let text = format!("{region} has keys whose replicas differ without a majority");
            self.emit(Severity::Critical, UNRESOLVED, text, region, self.time_ms(now));
        }
    }

    /// Closes the alerts within `keys`, whose replicas agree.
    pub fn close_alerts(&mut self, keys: &KeyRange, now: Instant) {
        for (region, alerted) in self.alerts.open.clone() {
            if alerted.is_some_and(|it| keys.covers(&it)) {
                self.close_alert(region, "its replicas agree", now);
            }
        }
    }

    fn close_alert(&mut self, region: RegionId, why: &str, now: Instant) {
        self.alerts.open.remove(&region);
        let text = format!("the alert for {region} is closed: {why}");
        // The log could evict an informational event earlier than the alert.
        self.emit(Severity::Warning, CLOSED, text, region, self.time_ms(now));
    }

    fn read_alerts(&mut self, state: &ClusterState) {
        let DisputeAlerts { last_read, open } = &mut self.alerts;
        for event in state.events().after(*last_read, 0) {
            let (term, event) = (event.term, event.content);
            let region = match event.region {
                RegionId(0) => reason::alerted_region(&event.text),
                // This leader's own events took effect when it emitted them.
                region => (term != self.term).then_some(region),
            };
            match (region, event.kind.as_str()) {
                (Some(region), UNRESOLVED) => _ = open.entry(region).or_default(),
                (Some(region), RESOLVED | CLOSED) => _ = open.remove(&region),
                _ => {}
            }
        }
        *last_read = state.events().last();
        for (region, keys) in open.iter_mut().filter(|(_, keys)| keys.is_none()) {
            let info = self.tree.get(*region).or_else(|| self.tree.former(*region));
            *keys = info.map(|info| info.region.range.clone());
        }
    }
}
