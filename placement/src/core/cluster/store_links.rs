//! The links between stores, as each store has last reported them.
//!
//! Times are in the [running time](super::stores::StoreContacts::running_time) of the placement
//! leader. The table's size is bounded by that of the reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::StoreId;

use super::report::ReceivedReport;

/// Time for which a peer must be unreachable before the link counts as broken. It is just under the
/// report interval of one second, so two consecutive regular reports suffice.
pub(super) const BROKEN_AFTER: Duration = Duration::from_millis(900);

/// What each store receives from the others.
#[derive(Debug, Default)]
pub struct StoreLinks(BTreeMap<StoreId, Inbound>);

#[derive(Debug, Default)]
struct Inbound {
    heard: Vec<StoreId>,
    /// The stores whose heartbeats have timed out, and since when.
    unheard: BTreeMap<StoreId, Duration>,
    unconnected: Vec<StoreId>,
    late_heartbeats: BTreeMap<StoreId, u64>,
    unreachable_members: Vec<String>,
}

impl StoreLinks {
    /// Replaces a store's links. A link's failure keeps its start only `on_same_stream`.
    pub(super) fn record(&mut self, report: &ReceivedReport, on_same_stream: bool, at: Duration) {
        let before = self.0.remove(&report.store).filter(|_| on_same_stream).unwrap_or_default();
        let unheard = report.unreachable.iter().filter(|other| **other != report.store);
        let since = |other: &StoreId| before.unheard.get(other).copied().unwrap_or(at);
        let inbound = Inbound {
            heard: report.heard.clone(),
            unheard: unheard.map(|other| (*other, since(other))).collect(),
            unconnected: report.unconnected.clone(),
            late_heartbeats: report.late_heartbeats.clone(),
            unreachable_members: report.unreachable_members.clone(),
        };
        self.0.insert(report.store, inbound);
    }

    /// Returns the stores with more late heartbeats in `report` than in the last recorded one.
    pub fn newly_late(&self, report: &ReceivedReport) -> Vec<StoreId> {
        let before = |id: &StoreId| self.0.get(&report.store)?.late_heartbeats.get(id).copied();
        let counts = report.late_heartbeats.iter();
        counts.filter(|(id, count)| **count > before(id).unwrap_or(0)).map(|(id, _)| *id).collect()
    }

    /// Returns the stores that are unheard in `report`, but not in the last recorded one.
    pub fn newly_unheard(&self, report: &ReceivedReport) -> Vec<StoreId> {
        let unheard = report.unreachable.iter().copied();
        unheard.filter(|id| self.unheard_since(report.store, *id).is_none()).collect()
    }

    /// Returns the stores with which this one exchanges heartbeats.
    pub fn neighbours(&self, store: StoreId) -> BTreeSet<StoreId> {
        let Some(inbound) = self.0.get(&store) else { return BTreeSet::new() };
        let troubled = inbound.unheard.keys().chain(inbound.late_heartbeats.keys());
        inbound.heard.iter().chain(troubled).copied().collect()
    }

    /// Returns whether `receiver` gets the heartbeats of `sender`.
    pub(super) fn hears(&self, receiver: StoreId, sender: StoreId) -> bool {
        self.0.get(&receiver).is_some_and(|it| it.heard.contains(&sender))
    }

    /// Returns since when `receiver` has missed the heartbeats of `sender`, if it does.
    pub fn unheard_since(&self, receiver: StoreId, sender: StoreId) -> Option<Duration> {
        self.0.get(&receiver)?.unheard.get(&sender).copied()
    }

    /// Iterates over the links without heartbeats, as (receiver, sender, since).
    pub fn unheard(&self) -> impl Iterator<Item = (StoreId, StoreId, Duration)> {
        self.0.iter().flat_map(|(receiver, inbound)| {
            inbound.unheard.iter().map(move |(sender, since)| (*receiver, *sender, *since))
        })
    }

    /// Returns whether either store misses the other's heartbeats.
    pub fn is_suspect(&self, one: StoreId, other: StoreId) -> bool {
        self.unheard_since(one, other).or(self.unheard_since(other, one)).is_some()
    }

    /// Returns whether `sender` is unheard only because `receiver` cannot connect to it. A store
    /// without replicas sends heartbeats only in reply.
    pub(super) fn is_unasked(&self, receiver: StoreId, sender: StoreId) -> bool {
        self.0.get(&receiver).is_some_and(|it| it.unconnected.contains(&sender))
            && self.unheard_since(sender, receiver).is_none()
            && !self.hears(sender, receiver)
    }

    /// Returns the addresses of the placement members that a store cannot call directly.
    pub(super) fn unreachable_members(&self, store: StoreId) -> Vec<String> {
        self.0.get(&store).map(|it| it.unreachable_members.clone()).unwrap_or_default()
    }
}
