//! Detects network partitions: stores that cannot reach each other although placement reaches both.
//!
//! Each store reports the peers that it cannot reach. An unreachable peer may simply have died, so
//! a partition is confirmed only if **both** stores are still reporting to placement some time
//! after the link was first reported as broken. Each placement leader records one event for a
//! partition, and one when it heals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use crate::core::cluster::events::{PendingEvent, Severity};

/// A partition is confirmed if both stores still report this long after the link was first reported
/// as broken. That is longer than a restart takes, or than a dead store's reports take to stop.
const CONFIRM_AFTER: Duration = Duration::from_secs(3);
/// If more stores than this are affected, a single event covers all of them.
const MAX_EVENTS: usize = 8;

/// A broken link in one direction.
#[derive(Clone, Copy, Debug)]
struct BrokenLink {
    since: Instant,
    announced: bool,
}

/// The broken links between stores. Its size is bounded by that of the reports.
#[derive(Debug, Default)]
pub struct Partitions {
    /// Keyed by the reporting store and the store that it cannot reach.
    links: BTreeMap<(StoreId, StoreId), BrokenLink>,
    /// Links that were reported as broken in an event and have healed since the last scan.
    healed: BTreeSet<(StoreId, StoreId)>,
}

impl Partitions {
    /// Returns the number of broken links that were announced in an event.
    pub fn announced_count(&self) -> usize {
        self.links.values().filter(|link| link.announced).count()
    }

    /// Records the peers that a store reports as unreachable.
    pub fn record_unreachable(&mut self, store: StoreId, unreachable: &[StoreId], now: Instant) {
        let healed = &mut self.healed;
        self.links.retain(|pair, link| {
            let is_healed = pair.0 == store && !unreachable.contains(&pair.1);
            if is_healed && link.announced {
                healed.insert(*pair);
            }
            !is_healed
        });
        for other in unreachable.iter().filter(|other| **other != store) {
            let announced = self.healed.remove(&(store, *other));
            self.links.entry((store, *other)).or_insert(BrokenLink { since: now, announced });
        }
    }

    /// Returns events for partitions that were confirmed or have healed. `last_seen` returns the
    /// time of a live store's last report.
    pub fn scan(
        &mut self,
        last_seen: impl Fn(StoreId) -> Option<Instant>,
        at_ms: u64,
    ) -> Vec<PendingEvent> {
        let mut found: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        self.links.retain(|(store, other), link| {
            // If either store is down, that is reported instead of a partition.
            let (Some(store_seen), Some(other_seen)) = (last_seen(*store), last_seen(*other))
            else {
                return false;
            };
            let is_confirmed = store_seen.min(other_seen) >= link.since + CONFIRM_AFTER;
            if is_confirmed && !link.announced {
                link.announced = true;
                found.entry(*store).or_default().push(*other);
            }
            true
        });
        let mut healed: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        for (store, other) in std::mem::take(&mut self.healed) {
            healed.entry(store).or_default().push(other);
        }
        let mut events =
            to_events(found, Severity::Critical, "partition-found", at_ms, |store, others| {
                format!("{store} cannot reach {others}, though placement reaches both")
            });
        events.extend(to_events(
            healed,
            Severity::Info,
            "partition-healed",
            at_ms,
            |store, others| format!("{store} can reach {others} again"),
        ));
        events
    }
}

fn to_events(
    pairs: BTreeMap<StoreId, Vec<StoreId>>,
    severity: Severity,
    kind: &str,
    at_ms: u64,
    describe: impl Fn(&str, &str) -> String,
) -> Vec<PendingEvent> {
    let new_event = |text| PendingEvent::new(severity, kind, text, at_ms);
    if pairs.len() > MAX_EVENTS {
        let others: BTreeSet<StoreId> = pairs.values().flatten().copied().collect();
        let all = format_list(pairs.keys().copied());
        return vec![new_event(describe(&all, &format_list(others.into_iter())))];
    }
    let store_event = |(store, others): (StoreId, Vec<StoreId>)| {
        new_event(describe(&store.to_string(), &format_list(others.into_iter()))).with_node(store)
    };
    pairs.into_iter().map(store_event).collect()
}

/// Lists the first few items, followed by a count of the rest.
pub(super) fn format_list<T: ToString>(all: impl ExactSizeIterator<Item = T>) -> String {
    /// Maximum number of items listed.
    const MAX_LISTED: usize = 8;
    let more = all.len().saturating_sub(MAX_LISTED);
    let mut text = all.take(MAX_LISTED).map(|item| item.to_string()).collect::<Vec<_>>().join(", ");
    if more > 0 {
        text.push_str(&format!(" and {more} more"));
    }
    text
}
