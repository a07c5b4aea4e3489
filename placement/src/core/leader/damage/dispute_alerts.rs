//! Holds the regions that are known to be disputed only from the event log
//! (`docs/design/damage.md#disputed-keys`).
//!
//! A dispute has no record if it was found before cluster version 17, or while placement was
//! unreachable. Its replicas still raise an *alert*: a replicated event. An
//! alert holds its region until the replicas agree or the keys are recorded. Another event then
//! closes it, so that each leader finds the same open alerts in the log.

use quorate_consensus::consistency::{RESOLVED, UNRESOLVED};
use quorate_proto::wire::placement_state::DisputeKeys;
use quorate_proto::{KeyRange, RegionId, reason};

use super::Disputes;
use crate::core::cluster::events::Severity;
use crate::core::cluster::tree::RegionTree;
use crate::core::leader::journal::Journal;
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// The kind of the event with which placement closes an alert.
const CLOSED: &str = "dispute-alert-closed";

impl Disputes {
    /// Returns the keys that have an open alert.
    pub(super) fn alerted_keys(&self) -> impl Iterator<Item = &KeyRange> {
        self.open.values().flatten()
    }

    /// Returns the commands that record the alerts' keys.
    pub(crate) fn to_record(&self) -> Vec<Command> {
        let keys = self.alerted_keys().cloned();
        keys.map(|it| DisputeKeys { start_key: it.start, end_key: it.end, is_disputed: true })
            .map(Command::DisputeKeys)
            .collect()
    }

    /// Reads the new events, closes the alerts that are recorded, and passes the others on to the
    /// regions that have their keys after a split or a merge.
    pub(crate) fn follow_alerts(
        &mut self,
        state: &ClusterState,
        tree: &RegionTree,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        self.read_alerts(state, tree);
        for (region, keys) in self.open.clone() {
            let Some(keys) = keys else { continue };
            if state.disputed_keys().iter().any(|it| it.covers(&keys)) {
                self.close_alert(region, "its keys are recorded as disputed", now_ms, journal);
                continue;
            }
            self.raise_alerts(tree, &keys, now_ms, journal);
            // The parts of a split region are reported one by one.
            let known = tree.overlapping(&keys).map(|info| &info.region.range);
            if keys.holes(known).next().is_some() {
                continue;
            }
            match tree.get(region).map(|info| info.region.range.clone()) {
                None => self.close_alert(region, "other regions have its keys", now_ms, journal),
                current => drop(self.open.insert(region, current)),
            }
        }
    }

    /// Raises an alert for each region that has any of `keys`.
    fn raise_alerts(
        &mut self,
        tree: &RegionTree,
        keys: &KeyRange,
        now_ms: u64,
        journal: &mut Journal,
    ) {
        let regions = tree.overlapping(keys).map(|info| &info.region);
        let new = regions.filter(|it| !self.open.contains_key(&it.id));
        for (region, keys) in new.map(|it| (it.id, it.range.clone())).collect::<Vec<_>>() {
            self.open.insert(region, Some(keys));
            let text = format!("{region} has keys whose replicas differ without a majority");
            journal.emit(Severity::Critical, UNRESOLVED, text, region, now_ms);
        }
    }

    /// Closes the alerts within `keys`, whose replicas agree.
    pub(crate) fn close_alerts(&mut self, keys: &KeyRange, now_ms: u64, journal: &mut Journal) {
        for (region, alerted) in self.open.clone() {
            if alerted.is_some_and(|it| keys.covers(&it)) {
                self.close_alert(region, "its replicas agree", now_ms, journal);
            }
        }
    }

    fn close_alert(&mut self, region: RegionId, why: &str, now_ms: u64, journal: &mut Journal) {
        self.open.remove(&region);
        let text = format!("the alert for {region} is closed: {why}");
        // The log could evict an informational event earlier than the alert.
        journal.emit(Severity::Warning, CLOSED, text, region, now_ms);
    }

    fn read_alerts(&mut self, state: &ClusterState, tree: &RegionTree) {
        for event in state.events().after(self.last_read, 0) {
            let term = event.term;
            let event = event.content;
            let region = match event.region {
                RegionId(0) => reason::alerted_region(&event.text),
                // This leader's own events took effect when it emitted them.
                region => (term != self.term).then_some(region),
            };
            match (region, event.kind.as_str()) {
                (Some(region), UNRESOLVED) => _ = self.open.entry(region).or_default(),
                (Some(region), RESOLVED | CLOSED) => _ = self.open.remove(&region),
                _ => {}
            }
        }
        self.last_read = state.events().last();
        for (region, keys) in self.open.iter_mut().filter(|(_, keys)| keys.is_none()) {
            let info = tree.get(*region).or_else(|| tree.former(*region));
            *keys = info.map(|info| info.region.range.clone());
        }
    }
}
