//! Thins out the part of a watch log that exceeds the size limit, so that busy keys do not cost the
//! watchers of quiet keys their history.
//!
//! Consecutive records become one *thinned* record of bounded size. It keeps the changes of the
//! ranges with the fewest bytes, and lists the other ranges as lost. The keys are divided first at
//! the bounds of subscriptions, and then where their common prefix is shortest. The result depends
//! only on replicated state, so all replicas write the same record.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::wire::command::{FeedRecord, LostChanges, ThinnedSpan};
use quorate_proto::wire::raw::change::Kind;
use quorate_proto::wire::raw::{Change, ChangeTime};

use crate::core::state::journal::watched::bounding_range;

/// Maximum number of divisions by prefix.
const MAX_PREFIX_CUTS: usize = 4_096;
/// The size that a change or a lost range has in addition to its keys and value.
const ITEM_BYTES: usize = 48;
/// A busy range keeps at most this fraction of a record, which leaves room for later changes.
const BUSY_DIVISOR: usize = 4;

/// A change, or a range whose changes are lost.
struct Item {
    keys: KeyRange,
    /// The positions of the range's start and end among the bounds of the subscriptions.
    interval: (usize, usize),
    revision: u64,
    change: Option<(Change, ChangeTime)>,
}

/// Adjacent items of one interval, which are kept or lost together.
type Group = Vec<Item>;

/// Joins consecutive records, each with its last revision, into one of about `limit` bytes at most.
/// `bounds` are those of the subscriptions. Omits everything up to the last missing revision, and
/// returns `None` if nothing remains.
pub(super) fn thin(
    records: Vec<(u64, FeedRecord)>,
    bounds: &BTreeSet<&Bytes>,
    limit: usize,
) -> Option<FeedRecord> {
    let (mut span, changes) = join(records)?;
    let bounds = Vec::from_iter(bounds.iter().copied().filter(|bound| !bound.is_empty()));
    let lost = span.lost.drain(..).map(|it| (KeyRange::new(it.start, it.end), it.revision, None));
    let changes = changes.into_iter().map(|it| (changed_keys(&it.0), it.0.revision, Some(it)));
    let item = |(keys, revision, change): (KeyRange, _, _)| {
        let first = bounds.partition_point(|bound| **bound <= keys.start);
        let last = bounds.partition_point(|bound| keys.end.is_empty() || **bound < keys.end);
        Item { keys, interval: (first, last), revision, change }
    };
    let mut groups = divide(lost.chain(changes).map(item).collect(), limit);
    shrink(&mut groups, limit);
    let mut kept = Vec::new();
    for Item { keys, revision, change, .. } in groups.into_iter().flatten() {
        match change {
            Some(change) => kept.push(change),
            None => span.lost.push(LostChanges { start: keys.start, end: keys.end, revision }),
        }
    }
    kept.sort_unstable_by_key(|(change, _)| change.revision);
    let (changes, times) = kept.into_iter().unzip();
    Some(FeedRecord { changes, times, successors: Vec::new(), thinned: Some(span) })
}

/// Returns the last run of revisions without a gap, and its changes.
fn join(records: Vec<(u64, FeedRecord)>) -> Option<(ThinnedSpan, Vec<(Change, ChangeTime)>)> {
    let mut joined: Option<(ThinnedSpan, Vec<_>)> = None;
    for (last_revision, FeedRecord { changes, mut times, thinned, .. }) in records {
        let timed_from = if times.is_empty() { last_revision + 1 } else { 0 };
        let whole = |first: &Change| ThinnedSpan {
            first_revision: first.revision,
            last_revision,
            timed_from,
            lost: Vec::new(),
        };
        // The record that ends a watch log has no changes.
        let Some(next) = thinned.or_else(|| changes.first().map(whole)) else {
            joined = None;
            continue;
        };
        let (span, all) = match &mut joined {
            Some(run) if run.0.last_revision + 1 == next.first_revision => {
                run.0.timed_from = run.0.timed_from.max(next.timed_from);
                run.0.lost.extend(next.lost);
                run
            }
            Some(_) | None => joined.insert((next, Vec::new())),
        };
        span.last_revision = last_revision;
        times.resize(changes.len(), ChangeTime::default());
        all.extend(changes.into_iter().zip(times));
    }
    joined
}

fn changed_keys(change: &Change) -> KeyRange {
    match change.kind() {
        Kind::DeleteRange => KeyRange::new(change.key.clone(), change.value.clone()),
        Kind::Put | Kind::Delete | Kind::Expire => {
            KeyRange::inclusive(change.key.clone(), &change.key)
        }
    }
}

/// Divides the items into groups, ordered by interval. Long keys allow fewer, because the bounds of
/// the lost ones must fit into the record.
fn divide(mut items: Vec<Item>, limit: usize) -> Vec<Group> {
    items.sort_by(|a, b| (a.interval, &a.keys.start).cmp(&(b.interval, &b.keys.start)));
    let longest = items.iter().map(|item| lost_bytes(&item.keys)).max().unwrap_or(ITEM_BYTES);
    let cuts = (1..items.len()).filter_map(|at| {
        let (left, right) = (&items[at - 1], &items[at]);
        let common = left.keys.start.iter().zip(&right.keys.start).take_while(|(a, b)| a == b);
        (left.interval == right.interval && left.keys.start != right.keys.start)
            .then(|| (common.count(), at))
    });
    let mut cuts = Vec::from_iter(cuts);
    cuts.sort_unstable();
    let count = MAX_PREFIX_CUTS.min(limit / (2 * BUSY_DIVISOR) / longest);
    let cuts = BTreeSet::from_iter(cuts.into_iter().take(count).map(|(_, at)| at));
    let mut groups: Vec<Group> = Vec::new();
    for (at, item) in items.into_iter().enumerate() {
        match groups.last_mut() {
            Some(last) if last[0].interval == item.interval && !cuts.contains(&at) => {
                last.push(item);
            }
            Some(_) | None => groups.push(vec![item]),
        }
    }
    groups
}

/// Drops the changes of groups until all fit into `limit`, starting in the busiest intervals.
fn shrink(groups: &mut Vec<Group>, limit: usize) {
    let mut total = size(groups);
    let mut intervals = Vec::from_iter(groups.chunk_by_mut(|a, b| a[0].interval == b[0].interval));
    intervals.sort_by_cached_key(|interval| Reverse(size(interval)));
    for interval in intervals {
        if total > limit {
            total -= lose_largest(interval, limit / BUSY_DIVISOR);
        }
    }
    total -= lose_largest(groups, limit);
    if total > limit {
        let all = lost(&Vec::from_iter(groups.drain(..).flatten()));
        groups.push(all);
    }
}

/// Drops the changes of the largest groups until all fit into `limit`. Returns the bytes saved.
fn lose_largest(groups: &mut [Group], limit: usize) -> usize {
    let before = size(groups);
    let mut groups = Vec::from_iter(groups.iter_mut().map(|group| (group_size(group), group)));
    groups.sort_by_key(|(bytes, _)| Reverse(*bytes));
    let mut saved = 0;
    for (bytes, group) in groups {
        if before - saved <= limit {
            break;
        }
        let lost = lost(group);
        if group_size(&lost) < bytes {
            saved += bytes - group_size(&lost);
            *group = lost;
        }
    }
    saved
}

/// Returns a group with one lost range that covers `items`.
fn lost(items: &[Item]) -> Group {
    let keys = items.iter().fold(items[0].keys.clone(), |all, it| bounding_range(&all, &it.keys));
    let revision = items.iter().map(|item| item.revision).max().unwrap_or_default();
    vec![Item { keys, interval: items[0].interval, revision, change: None }]
}

fn size(groups: &[Group]) -> usize {
    groups.iter().map(|group| group_size(group)).sum()
}

fn group_size(items: &[Item]) -> usize {
    let bytes = |item: &Item| match &item.change {
        Some((change, _)) => ITEM_BYTES + change.key.len() + change.value.len(),
        None => lost_bytes(&item.keys),
    };
    items.iter().map(bytes).sum()
}

fn lost_bytes(keys: &KeyRange) -> usize {
    ITEM_BYTES + keys.start.len() + keys.end.len()
}

/// Returns true if a watcher of `keys` at `revision` needs a change that `span` has lost.
pub(in crate::core) fn has_lost(span: &ThinnedSpan, keys: &KeyRange, revision: u64) -> bool {
    span.lost.iter().any(|lost| {
        lost.revision >= revision
            && keys.overlaps(&KeyRange::new(lost.start.clone(), lost.end.clone()))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    proptest! {
        #[test]
        fn each_change_is_kept_or_listed_as_lost_and_the_record_is_bounded(
            writes in prop::collection::vec(("[a-d]{1,4}", 0..300_usize, 0..8_u8), 1..200),
            bounds in prop::collection::vec("[a-d]{1,3}", 0..30),
            (limit, segment) in (100..8_000_usize, 1..50_usize),
        ) {
            let change = |((key, length, kind), revision): ((String, usize, u8), u64)| {
                let (kind, value) = match kind {
                    0 => (Kind::DeleteRange, ["", "e", &format!("{key}c")][length % 3].into()),
                    _ => (Kind::Put, vec![0; length]),
                };
                Change { kind: kind.into(), key: key.into(), value: value.into(), revision }
            };
            let all = Vec::from_iter(writes.into_iter().zip(1..).map(change));
            let bounds = Vec::from_iter(bounds.into_iter().map(Bytes::from));
            let mut thinned = None;
            for changes in all.chunks(segment) {
                let last = changes[changes.len() - 1].revision;
                let next = (last, FeedRecord { changes: changes.into(), ..FeedRecord::default() });
                let records = thinned.into_iter().chain([next]).collect();
                thinned = thin(records, &bounds.iter().collect(), limit).map(|it| (last, it));
            }
            let (last, record) = thinned.unwrap();
            prop_assert!(record.encoded_len() <= limit);
            let span = record.thinned.as_ref().unwrap();
            prop_assert_eq!((span.first_revision, span.last_revision), (1, last));
            prop_assert_eq!(span.timed_from, last + 1);
            for change in all.iter().filter(|change| !record.changes.contains(change)) {
                let keys = changed_keys(change);
                let covers = |it: &LostChanges| {
                    let lost = KeyRange::new(it.start.clone(), it.end.clone());
                    it.revision >= change.revision && lost.covers(&keys)
                };
                prop_assert!(span.lost.iter().any(covers), "{change:?}");
            }
        }
    }

    #[test]
    fn a_skipped_revision_is_not_hidden() {
        let record = |revision| {
            let changes = vec![Change { key: "k".into(), revision, ..Change::default() }];
            (revision, FeedRecord { changes, ..FeedRecord::default() })
        };
        let thinned = thin([1, 2, 4, 5].map(record).into(), &BTreeSet::new(), 1_000).unwrap();
        assert_eq!(thinned.thinned.unwrap().first_revision, 4);
    }
}
