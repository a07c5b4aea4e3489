//! Announces partitions: stores that cannot reach each other although placement reaches both.
//!
//! Each store reports the peers that it cannot reach. An unreachable peer may simply have died, so
//! a partition is confirmed only if **both** stores are still reporting to placement some time
//! after the link was first reported as broken. Each placement leader records one event for a
//! partition, and one when it heals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::StoreId;
use quorate_proto::phrase;
use quorate_proto::phrase::Phrase;

use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::stores::StoreContacts;

/// A partition is confirmed if both stores still report this long after the link was first reported
/// as broken. That is longer than a restart takes, or than a dead store's reports take to stop.
const CONFIRM_AFTER: Duration = Duration::from_secs(3);
/// If more stores than this are affected, a single event covers all of them.
const MAX_EVENTS: usize = 8;

/// The broken links that were announced in an event, as (receiver, sender).
#[derive(Debug, Default)]
pub struct Partitions(BTreeSet<(StoreId, StoreId)>);

impl Partitions {
    /// Returns the number of broken links that were announced in an event.
    pub fn announced_count(&self) -> usize {
        self.0.len()
    }

    /// Returns events for partitions between the stores in `up` that were confirmed or have healed.
    /// If either store is down, that is reported instead of a partition.
    pub fn scan(
        &mut self,
        contacts: &StoreContacts,
        up: &BTreeSet<StoreId>,
        at_ms: u64,
    ) -> Vec<PendingEvent> {
        let are_up = |store, other| up.contains(&store) && up.contains(&other);
        let mut healed: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        self.0.retain(|&(store, other)| {
            let is_broken = contacts.links().unheard_since(store, other).is_some();
            if !is_broken {
                healed.entry(store).or_default().push(other);
            }
            is_broken && are_up(store, other)
        });
        let mut found: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        for ((store, other), reported_for) in contacts.unheard_links() {
            let is_confirmed = reported_for.iter().all(|time| *time >= CONFIRM_AFTER);
            if is_confirmed && are_up(store, other) && self.0.insert((store, other)) {
                found.entry(store).or_default().push(other);
            }
        }
        let mut events =
            to_events(found, Severity::Critical, "partition-found", at_ms, |store, others| {
                phrase![store, " cannot reach ", others, ", though placement reaches both"]
            });
        events.extend(to_events(
            healed,
            Severity::Info,
            "partition-healed",
            at_ms,
            |store, others| phrase![store, " can reach ", others, " again"],
        ));
        events
    }
}

fn to_events(
    pairs: BTreeMap<StoreId, Vec<StoreId>>,
    severity: Severity,
    kind: &str,
    at_ms: u64,
    describe: impl Fn(Phrase, Phrase) -> Phrase,
) -> Vec<PendingEvent> {
    let new_event = |text: Phrase| PendingEvent::new(severity, kind, text, at_ms);
    if pairs.len() > MAX_EVENTS {
        let others: BTreeSet<StoreId> = pairs.values().flatten().copied().collect();
        let all = format_list(pairs.keys().copied());
        return vec![new_event(describe(all, format_list(others.into_iter())))];
    }
    let store_event = |(store, others): (StoreId, Vec<StoreId>)| {
        new_event(describe(store.into(), format_list(others.into_iter()))).with_node(store)
    };
    pairs.into_iter().map(store_event).collect()
}

/// Lists the first few items, followed by a count of the rest.
pub(super) fn format_list<T: Into<Phrase>>(all: impl ExactSizeIterator<Item = T>) -> Phrase {
    /// Maximum number of items listed.
    const MAX_LISTED: usize = 8;
    let more = all.len().saturating_sub(MAX_LISTED);
    let listed = Phrase::join(all.take(MAX_LISTED), ", ");
    if more > 0 { listed.and(format!(" and {more} more")) } else { listed }
}
