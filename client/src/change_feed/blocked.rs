//! Finds the regions and locks that would stall a change feed.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate_proto::limits::MAX_FEED_LOCKS;
use quorate_proto::wire::kvrpcpb::{LockInfo, Op};
use quorate_proto::{KeyRange, RangeSet};

use crate::{
    base::{
        error::Result,
        range::{close_gaps, only},
    },
    dispatch::{client::Client, execute::RegionLookup},
    raw::scan::lower_end,
    router::routers::KeyMode,
};

/// Maximum regions that are asked at the same time.
const CONCURRENT_PROBES: usize = 1_024;
/// Maximum locks of a region that are examined.
const MAX_LOCKS: usize = 256;
/// Maximum ranges that cover the stuck locks of a region.
const MAX_LOCK_RANGES: usize = 16;

/// The parts of a range that would stall a feed, as sorted, disjoint ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Blocked {
    /// The regions that do not respond.
    pub silent: Vec<KeyRange>,
    /// Those, and the ranges around the locks that only such a region can resolve.
    pub all: Vec<KeyRange>,
}

impl Client {
    /// Asks each region of `range`, which must start at a valid key, and waits for at most
    /// `patience`. This is not a stable API.
    ///
    /// # Errors
    /// Placement does not respond.
    #[doc(hidden)]
    pub async fn blocked_ranges(&self, range: KeyRange, patience: Duration) -> Result<Blocked> {
        let client = self.with_deadline(patience);
        let now = client.io().timestamp().await?;
        let probes = client.region_parts(range).await?.into_iter().map(|part| {
            let client = client.clone();
            async move {
                let KeyRange { start, end } = part.clone();
                let probe = async {
                    let locks = client.scan_locks(start.clone(), end, MAX_LOCKS).await.ok()?;
                    let unlocked = locks.iter().fold(start, |key, lock| {
                        if lock.key == key { only(&key).end } else { key }
                    });
                    // Like a feed's read, this one needs a confirmed leader.
                    client.snapshot(now).get(unlocked).await.ok()?;
                    Some(locks)
                };
                (part, client.io().timeout_at(client.io().now() + patience, probe).await.flatten())
            }
        });
        let probes = Vec::from_iter(probes);
        Ok(blocked(&stream::iter(probes).buffered(CONCURRENT_PROBES).collect::<Vec<_>>().await))
    }

    /// Cuts `range` at the boundaries of its regions.
    async fn region_parts(&self, range: KeyRange) -> Result<Vec<KeyRange>> {
        let (keys, mut parts, mut start) = (KeyMode::Transactional, Vec::new(), range.start);
        loop {
            let mut attempt = self.inner.txn_retry_state("change_feed");
            let lookup = RegionLookup::At(keys.routing_key(&start));
            let route = self.inner.route(&mut attempt, &lookup).await?;
            let end = lower_end(&range.end, &keys.plain_key(&route.region.range.end));
            parts.push(KeyRange::new(start, end.clone()));
            if end == range.end {
                return Ok(parts);
            }
            start = end;
        }
    }
}

/// Takes the locks of each part in key order, or `None` if its region has not responded.
fn blocked(parts: &[(KeyRange, Option<Vec<LockInfo>>)]) -> Blocked {
    let silent = Vec::from_iter(parts.iter().filter(|it| it.1.is_none()).map(|it| it.0.clone()));
    let is_stuck = |lock: &LockInfo| {
        lock.lock_type() != Op::PessimisticLock
            && silent.iter().any(|part| part.contains(&lock.primary_lock))
    };
    let mut all = RangeSet::from_iter(silent.iter().cloned());
    for (part, locks) in parts.iter().filter_map(|(part, locks)| Some((part, locks.as_ref()?))) {
        let stuck = locks.iter().filter(|it| is_stuck(it));
        let mut found = RangeSet::from_iter(stuck.map(|it| only(&it.key)));
        close_gaps(&mut found, MAX_LOCK_RANGES);
        let Some(last) = found.last() else { continue };
        if all.len() + found.len() > MAX_FEED_LOCKS {
            all.extend([part.clone()]);
        } else {
            // The region may have further locks than those that were examined.
            let rest = (locks.len() >= MAX_LOCKS)
                .then(|| KeyRange::new(last.start.clone(), part.end.clone()));
            all.extend(found.iter().cloned().chain(rest));
        }
    }
    Blocked { silent, all: all.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locks(keys: impl IntoIterator<Item = String>, primary: &'static str) -> Vec<LockInfo> {
        let lock = |key: String| LockInfo {
            key: key.into(),
            primary_lock: primary.into(),
            ..LockInfo::default()
        };
        keys.into_iter().map(lock).collect()
    }

    #[test]
    fn a_lock_blocks_its_key_only_if_the_region_of_its_primary_is_silent() {
        let parts = [
            (KeyRange::new("a", "b"), None),
            (KeyRange::new("b", "c"), Some(locks(["b", "b5"].map(String::from), "a1"))),
            (KeyRange::new("c", "d"), Some(locks(["c1".to_owned()], "b1"))),
            (KeyRange::new("d", "e"), None),
            (KeyRange::new("e", ""), Some(Vec::new())),
        ];
        let wanted = [("a", "b\0"), ("b5", "b5\0"), ("d", "e")];
        assert_eq!(blocked(&parts).all, wanted.map(|(start, end)| KeyRange::new(start, end)));
        assert_eq!(blocked(&parts).silent, [KeyRange::new("a", "b"), KeyRange::new("d", "e")]);
    }

    #[test]
    fn many_locks_take_few_ranges_that_spare_other_prefixes() {
        for (count, has_unseen_locks) in [(100, false), (MAX_LOCKS / 2, true)] {
            let keys = ["c", "x"]
                .into_iter()
                .flat_map(|it| (0..count).map(move |at| format!("{it}/{at:03}")));
            let stuck = locks(keys, "a1");
            let Blocked { all: ranges, .. } = blocked(&[
                (KeyRange::new("a", "b"), None),
                (KeyRange::new("b", ""), Some(stuck.clone())),
            ]);
            let is_blocked = |key: &[u8]| ranges.iter().any(|range| range.contains(key));
            assert_eq!(ranges.len(), 1 + MAX_LOCK_RANGES);
            assert!(stuck.iter().all(|lock| is_blocked(&lock.key)));
            assert_eq!((is_blocked(b"m"), is_blocked(b"z")), (false, has_unseen_locks));
        }
    }
}
