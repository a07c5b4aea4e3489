//! The raw keys of a region that expire next.
//!
//! A key's expiry time is stored with its value, so a scan for expired keys reads all values. This
//! bounded list lets the leader remove hundreds of keys between two scans, and never scan again if
//! few keys have a TTL. It is a hint: a listed key may have been overwritten or deleted.
//!
//! Invariant: every key with a TTL is listed, expires no earlier than `scan_ms`, or is covered by
//! the running sweep.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::core::format::value::NEVER;

/// Maximum memory of one list. Beyond it, the keys that expire last are left to a scan.
const MAX_BYTES: usize = 64 << 10;
/// The memory of an entry besides its key.
const ENTRY_BYTES: usize = 64;

/// The next expiries. Times are milliseconds by placement's clock.
#[derive(Debug)]
pub(in crate::core) struct Expiries {
    listed: BTreeSet<(u64, Box<[u8]>)>,
    bytes: usize,
    /// The earliest expiry time of the keys that are not listed.
    scan_ms: u64,
}

/// The keys that may have expired.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::core) enum DueKeys {
    /// Only these keys.
    Listed(Vec<Bytes>),
    /// Any key. The caller must scan them all, and record those that expire later.
    All,
}

impl Default for Expiries {
    fn default() -> Self {
        Self { listed: BTreeSet::new(), bytes: 0, scan_ms: NEVER }
    }
}

impl Expiries {
    /// Records that a key expires at `expires_ms`.
    pub(in crate::core) fn add(&mut self, key: &[u8], expires_ms: u64) {
        if expires_ms < self.scan_ms && self.listed.insert((expires_ms, key.into())) {
            self.bytes += ENTRY_BYTES + key.len();
        }
        while self.bytes > MAX_BYTES
            && let Some((expires_ms, key)) = self.listed.pop_last()
        {
            self.bytes -= ENTRY_BYTES + key.len();
            self.add_unknown(expires_ms);
        }
    }

    /// Records that unknown keys may expire from `expires_ms` on.
    pub(in crate::core) fn add_unknown(&mut self, expires_ms: u64) {
        self.scan_ms = self.scan_ms.min(expires_ms);
    }

    /// Returns the earliest time at which a key may expire.
    pub(in crate::core) fn next_ms(&self) -> u64 {
        self.listed.first().map_or(NEVER, |(expires_ms, _)| *expires_ms).min(self.scan_ms)
    }

    /// Removes and returns what is due at `time_ms`: a scan if `may_scan`, or up to `limit` keys.
    pub(in crate::core) fn take_due(
        &mut self,
        time_ms: u64,
        may_scan: bool,
        limit: usize,
    ) -> Option<DueKeys> {
        if may_scan && self.scan_ms <= time_ms {
            *self = Self::default();
            return Some(DueKeys::All);
        }
        // A key is listed once for each time that it was written.
        let mut keys = BTreeSet::new();
        while keys.len() < limit
            && self.listed.first().is_some_and(|(expires_ms, _)| *expires_ms <= time_ms)
            && let Some((_, key)) = self.listed.pop_first()
        {
            self.bytes -= ENTRY_BYTES + key.len();
            keys.insert(Bytes::from(key));
        }
        (!keys.is_empty()).then(|| DueKeys::Listed(keys.into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_due_at_its_time_and_scans_are_rare() {
        let (mut expiries, mut scans) = (Expiries::default(), 0);
        let record_after = |expiries: &mut Expiries, time_ms: u64| {
            let shuffled = (0..3_000_u64).map(|number| number * 7 % 3_000 + 1);
            shuffled.filter(|at| *at > time_ms).for_each(|at| expiries.add(&at.to_be_bytes(), at));
            assert!(expiries.bytes <= MAX_BYTES);
        };
        record_after(&mut expiries, 0);
        for time_ms in 1..=3_000 {
            match expiries.take_due(time_ms, true, 10).expect("a key should be due") {
                DueKeys::Listed(keys) => assert_eq!(keys, [&time_ms.to_be_bytes()[..]]),
                DueKeys::All => {
                    scans += 1;
                    record_after(&mut expiries, time_ms);
                }
            }
        }
        assert_eq!((scans, expiries.take_due(9_999, true, 10)), (3, None));
    }
}
