//! The state of `Fake`, the in-memory client for tests: key-value pairs, a clock and recent
//! changes.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use bytes::Bytes;
use quorate_proto::KeyRange;

use crate::{
    base::error::{Error, Result},
    dispatch::client::KvPair,
    raw::single::{Swap, Ttl},
    watch::WatchEvent,
};

/// Bytes of changes that are kept for watchers.
const HISTORY_BYTES: usize = 64 << 20;

#[derive(Default)]
pub(super) struct FakeState {
    now: Duration,
    /// Unexpired values with their expiry times.
    pairs: BTreeMap<Bytes, (Bytes, Option<Duration>)>,
    history: VecDeque<WatchEvent>,
    history_bytes: usize,
    /// Number of changes before the start of `history`.
    trimmed: u64,
}

impl FakeState {
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.pairs.get(key).map(|(value, _)| value.clone())
    }

    pub(super) fn ttl(&self, key: &[u8]) -> Option<Ttl> {
        let left =
            |expiry: Duration| Duration::from_secs((expiry - self.now).as_secs_f64().ceil() as u64);
        self.pairs.get(key).map(|(_, expiry)| expiry.map(left).map_or(Ttl::Forever, Ttl::Left))
    }

    /// Returns the pairs in `range`, which must not end before it starts.
    pub(super) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = KvPair> {
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end) };
        let pairs = self.pairs.range::<Bytes, _>((Bound::Included(&range.start), end));
        pairs.map(|(key, (value, _))| (key.clone(), value.clone()))
    }

    /// Writes a pair. `ttl` is in seconds, and 0 means no expiry.
    pub(super) fn put(&mut self, key: Bytes, value: Bytes, ttl: u64) {
        self.set(key, value, self.expiry(ttl));
    }

    fn expiry(&self, ttl: u64) -> Option<Duration> {
        (ttl > 0).then(|| self.now.saturating_add(Duration::from_secs(ttl)))
    }

    pub(super) fn swap(&mut self, (key, value): KvPair, expected: Option<Bytes>, ttl: u64) -> Swap {
        let found = self.get(&key);
        if found != expected {
            return Swap::Found(found);
        }
        self.put(key, value, ttl);
        Swap::Swapped
    }

    pub(super) fn delete_if(&mut self, key: Bytes, expected: &Bytes) -> Swap {
        let found = self.get(&key);
        if found.as_ref() != Some(expected) {
            return Swap::Found(found);
        }
        self.delete(key);
        Swap::Swapped
    }

    pub(super) fn increment(&mut self, key: Bytes, by: i64, ttl: u64) -> Result<i64> {
        let refused = |why: &str| Error::Refused { operation: "increment", reason: why.to_owned() };
        let (value, expiry) =
            self.pairs.get(&key).cloned().unwrap_or(("0".into(), self.expiry(ttl)));
        let before: i64 = String::from_utf8_lossy(&value).parse().map_err(|_| {
            refused("the value is not a 64-bit decimal integer: put one, or delete the key")
        })?;
        let sum = before.checked_add(by);
        let sum = sum.ok_or_else(|| refused("the sum overflows a 64-bit integer"))?;
        self.set(key, sum.to_string().into(), expiry);
        Ok(sum)
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        self.pairs.remove(&key);
        self.record(WatchEvent::Delete { key });
    }

    pub(super) fn delete_range(&mut self, range: KeyRange) {
        if !range.contains(&range.start) {
            return;
        }
        self.pairs.retain(|key, _| !range.contains(key));
        self.record(WatchEvent::DeleteRange { range });
    }

    pub(super) fn advance(&mut self, by: Duration) {
        self.now = self.now.saturating_add(by);
        let expired =
            self.pairs.iter().filter(|(_, (_, expiry))| expiry.is_some_and(|at| at <= self.now));
        for key in Vec::from_iter(expired.map(|(key, _)| key.clone())) {
            self.pairs.remove(&key);
            self.record(WatchEvent::Expire { key });
        }
    }

    /// Returns the total number of changes so far.
    pub(super) fn change_count(&self) -> u64 {
        self.trimmed + self.history.len() as u64
    }

    pub(super) fn forget_changes(&mut self) {
        (self.trimmed, self.history_bytes) = (self.change_count(), 0);
        self.history.clear();
    }

    /// Returns the next change in `watched` after position `seen`, and advances `seen`.
    pub(super) fn next_change(&self, watched: &KeyRange, seen: &mut u64) -> Option<WatchEvent> {
        if !(self.trimmed..=self.change_count()).contains(seen) {
            *seen = self.change_count();
            return Some(WatchEvent::Missed { range: watched.clone() });
        }
        self.history.range((*seen - self.trimmed) as usize..).find_map(|change| {
            *seen += 1;
            match change {
                WatchEvent::Put { key, .. }
                | WatchEvent::Delete { key }
                | WatchEvent::Expire { key } => watched.contains(key).then(|| change.clone()),
                WatchEvent::DeleteRange { range } => {
                    range.intersection(watched).map(|range| WatchEvent::DeleteRange { range })
                }
                WatchEvent::Missed { .. } => None,
            }
        })
    }

    fn set(&mut self, key: Bytes, value: Bytes, expiry: Option<Duration>) {
        self.pairs.insert(key.clone(), (value.clone(), expiry));
        self.record(WatchEvent::Put { key, value });
    }

    fn record(&mut self, change: WatchEvent) {
        self.history_bytes += history_size(&change);
        self.history.push_back(change);
        while self.history_bytes > HISTORY_BYTES
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= history_size(&oldest);
            self.trimmed += 1;
        }
    }
}

fn history_size(change: &WatchEvent) -> usize {
    let payload_bytes = match change {
        WatchEvent::Put { key, value } => key.len() + value.len(),
        WatchEvent::Delete { key } | WatchEvent::Expire { key } => key.len(),
        WatchEvent::DeleteRange { range } | WatchEvent::Missed { range } => {
            range.start.len() + range.end.len()
        }
    };
    payload_bytes + size_of::<WatchEvent>()
}
