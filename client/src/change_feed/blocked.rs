//! Finds the regions that would stall a change feed.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate_proto::KeyRange;
use quorate_wire::kvrpcpb::{LockInfo, Op};

use crate::{
    base::error::Result,
    dispatch::{client::Client, execute::RegionLookup},
    raw::scan::lower_end,
    router::routers::KeyMode,
};

/// Maximum regions that are asked at the same time.
const CONCURRENT_PROBES: usize = 1_024;
/// Maximum locks of a region that are examined.
const MAX_LOCKS: usize = 256;

impl Client {
    /// Returns the sorted, disjoint parts of `range` whose regions do not respond within `patience`,
    /// or have a lock that only such a region can resolve. The range must start at a valid key. This
    /// is not a stable API.
    ///
    /// # Errors
    /// Placement does not respond.
    #[doc(hidden)]
    pub async fn blocked_ranges(
        &self,
        range: KeyRange,
        patience: Duration,
    ) -> Result<Vec<KeyRange>> {
        let client = self.with_deadline(patience);
        let now = client.io().timestamp().await?;
        let probes = client.region_parts(range).await?.into_iter().map(|part| {
            let client = client.clone();
            async move {
                let KeyRange { start, end } = part.clone();
                let probe = async {
                    // Like a feed's read, this one needs a confirmed leader.
                    client.snapshot(now).get(start.clone()).await.ok()?;
                    client.scan_locks(start, end, MAX_LOCKS).await.ok()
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
fn blocked(parts: &[(KeyRange, Option<Vec<LockInfo>>)]) -> Vec<KeyRange> {
    let silent = Vec::from_iter(parts.iter().filter(|it| it.1.is_none()).map(|it| &it.0));
    let is_stuck = |lock: &LockInfo| {
        lock.lock_type() != Op::PessimisticLock
            && silent.iter().any(|part| part.contains(&lock.primary_lock))
    };
    let mut ranges: Vec<KeyRange> = Vec::new();
    for (part, _) in
        parts.iter().filter(|it| it.1.as_ref().is_none_or(|it| it.iter().any(is_stuck)))
    {
        match ranges.last_mut() {
            Some(last) if last.end == part.start => last.end = part.end.clone(),
            Some(_) | None => ranges.push(part.clone()),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_blocks_its_region_only_if_the_region_of_its_primary_is_silent() {
        let locked = |primary: &'static str| {
            Some(vec![LockInfo { primary_lock: primary.into(), ..LockInfo::default() }])
        };
        let parts = [
            (KeyRange::new("a", "b"), None),
            (KeyRange::new("b", "c"), locked("a1")),
            (KeyRange::new("c", "d"), locked("b1")),
            (KeyRange::new("d", "e"), None),
            (KeyRange::new("e", ""), Some(Vec::new())),
        ];
        assert_eq!(blocked(&parts), [KeyRange::new("a", "c"), KeyRange::new("d", "e")]);
    }
}
