//! Detects network partitions: stores that cannot reach each other although placement reaches both.
//!
//! Each store reports the peers that it cannot reach. Such a peer may have just died without
//! placement knowing yet, so a pair counts only once **both** stores have reported well after the
//! first complaint. Each placement leader records one event for a partition, and one when it heals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use super::events::{News, Severity};

/// Both stores must report at least this long after the first complaint. That is longer than a
/// restart takes, or than a dead store's reports take to stop.
const PATIENCE: Duration = Duration::from_secs(3);
/// If more stores than this are affected, a single event covers all of them.
const MOST_EVENTS: usize = 8;

/// A broken link in one direction.
#[derive(Clone, Copy, Debug)]
struct Cut {
    since: Instant,
    told: bool,
}

/// The broken links between stores. Its size is bounded by that of the reports.
#[derive(Debug, Default)]
pub struct Partitions {
    /// Keyed by the reporting store and the store that it cannot reach.
    cuts: BTreeMap<(StoreId, StoreId), Cut>,
    /// Announced links that have healed since the last scan.
    over: BTreeSet<(StoreId, StoreId)>,
}

impl Partitions {
    /// Returns the number of broken links that were announced in an event.
    pub fn told(&self) -> usize {
        self.cuts.values().filter(|cut| cut.told).count()
    }

    /// Records the peers that a store reports as unreachable.
    pub fn reported(&mut self, store: StoreId, unheard: &[StoreId], now: Instant) {
        let over = &mut self.over;
        self.cuts.retain(|pair, cut| {
            let is_over = pair.0 == store && !unheard.contains(&pair.1);
            if is_over && cut.told {
                over.insert(*pair);
            }
            !is_over
        });
        for other in unheard.iter().filter(|other| **other != store) {
            let told = self.over.remove(&(store, *other));
            self.cuts.entry((store, *other)).or_insert(Cut { since: now, told });
        }
    }

    /// Returns events for partitions that were confirmed or have healed. `heard_at` returns the
    /// time of a live store's last report.
    pub fn look(&mut self, heard_at: impl Fn(StoreId) -> Option<Instant>, at_ms: u64) -> Vec<News> {
        let mut found: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        self.cuts.retain(|(store, other), cut| {
            // If either store is down, that is reported instead of a partition.
            let (Some(one), Some(two)) = (heard_at(*store), heard_at(*other)) else { return false };
            let proven = one.min(two) >= cut.since + PATIENCE;
            if proven && !cut.told {
                cut.told = true;
                found.entry(*store).or_default().push(*other);
            }
            true
        });
        let mut healed: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        for (store, other) in std::mem::take(&mut self.over) {
            healed.entry(store).or_default().push(other);
        }
        let mut news = tell(found, Severity::Critical, "partition-found", at_ms, |one, others| {
            format!("{one} cannot reach {others}, though placement reaches both")
        });
        news.extend(tell(healed, Severity::Info, "partition-healed", at_ms, |one, others| {
            format!("{one} can reach {others} again")
        }));
        news
    }
}

fn tell(
    pairs: BTreeMap<StoreId, Vec<StoreId>>,
    severity: Severity,
    kind: &str,
    at_ms: u64,
    words: impl Fn(&str, &str) -> String,
) -> Vec<News> {
    let news = |text| News::new(severity, kind, text, at_ms);
    if pairs.len() > MOST_EVENTS {
        let others: BTreeSet<StoreId> = pairs.values().flatten().copied().collect();
        let all = names(pairs.keys().copied());
        return vec![news(words(&all, &names(others.into_iter())))];
    }
    let each = |(store, others): (StoreId, Vec<StoreId>)| {
        news(words(&store.to_string(), &names(others.into_iter()))).about(store)
    };
    pairs.into_iter().map(each).collect()
}

/// Lists the first few items, followed by a count of the rest.
pub(super) fn names<T: ToString>(all: impl ExactSizeIterator<Item = T>) -> String {
    /// Maximum number of items listed.
    const NAMED: usize = 8;
    let more = all.len().saturating_sub(NAMED);
    let mut text = all.take(NAMED).map(|one| one.to_string()).collect::<Vec<_>>().join(", ");
    if more > 0 {
        text.push_str(&format!(" and {more} more"));
    }
    text
}
