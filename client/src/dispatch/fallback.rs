//! Looks regions up at the stores while placement does not respond
//! (`docs/design/routing.md#routes`).
//!
//! The search starts with the region's known replicas, follows their leader hints, and goes on to
//! the other stores. Only a leader's description of its own region is accepted, because a removed
//! or isolated replica can keep an old one indefinitely.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    FutureExt as _, StreamExt,
    future::{BoxFuture, Either, FusedFuture as _, select},
    stream::FuturesUnordered,
};
use quorate_proto::backoff::Backoff;
use quorate_proto::wire::placement::LocateRequest;
use quorate_proto::{Peer, Region, StoreId};
use tracing::debug;

use super::{client::Inner, execute::RegionLookup};
use crate::{
    base::error::Result,
    placement::RegionInfo,
    router::routers::KeyMode,
    transport::{addresses::PLACEMENT_HEAD_START, io::Io},
};

/// After placement has missed its head start, it gets none for this long.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);
/// Maximum number of stores that one search asks at a time.
const CONCURRENT_STORES: usize = 4;
/// The delay after a search that found no leader.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Number of regions fetched on a cache miss.
const PREFETCH: usize = 64;
/// How long a lookup still waits for placement after the stores have found its region.
const LATE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Inner {
    /// Returns the region at `lookup`, and some of its neighbours if placement responds first. If it
    /// responds after the stores, the neighbours are cached in the background.
    pub(super) async fn find_regions(
        &self,
        lookup: &RegionLookup,
        keys: KeyMode,
        deadline: Instant,
    ) -> Result<Vec<RegionInfo>> {
        let mut call = prefetch(self.io.clone(), lookup.clone(), deadline).boxed().fuse();
        let found = self.with_fallback(Box::pin(&mut call), lookup, &[], deadline).await;
        if !call.is_terminated()
            && let Ok(permit) = Arc::clone(&self.late_lookup_permits).try_acquire_owned()
        {
            let (io, routers) = (self.io.clone(), Arc::clone(&self.routers));
            self.io.spawn(async move {
                let _permit = permit;
                let late = io.timeout_at(io.now() + LATE_LOOKUP_TIMEOUT, call).await;
                let mut router = routers.for_mode(keys).write();
                for info in late.and_then(Result::ok).unwrap_or_default() {
                    // A cached route may name a newer leader.
                    if router.by_id(info.region.id).is_none()
                        && let Some(region) = keys.round_region(info.region)
                    {
                        router.insert(region, info.leader.map(|peer| peer.id));
                    }
                }
            });
        }
        found
    }

    /// Returns the result of `from_placement`, unless the stores find the region at `lookup` first.
    /// `replicas` are its last known peers.
    pub(super) async fn with_fallback(
        &self,
        from_placement: BoxFuture<'_, Result<Vec<RegionInfo>>>,
        lookup: &RegionLookup,
        replicas: &[Peer],
        deadline: Instant,
    ) -> Result<Vec<RegionInfo>> {
        let now = self.io.now();
        let is_outage = self.placement_missed_at.lock().is_some_and(|at| now < at + OUTAGE_MEMORY);
        let from_stores = async {
            if !is_outage {
                let remaining = deadline.saturating_duration_since(now);
                self.io.sleep(PLACEMENT_HEAD_START.min(remaining / 4)).await;
                *self.placement_missed_at.lock() = Some(self.io.now());
            }
            let mut failures = 0;
            loop {
                if let Some(found) = self.search_stores(lookup, replicas).await {
                    debug!(region = %found.region.id, "found a region without placement");
                    return found;
                }
                self.io.sleep(SEARCH_BACKOFF.delay(failures)).await;
                failures += 1;
            }
        };
        match select(from_placement, pin!(from_stores)).await {
            Either::Left((result, _)) => {
                result.inspect(|_| *self.placement_missed_at.lock() = None)
            }
            Either::Right((found, _)) => Ok(vec![found]),
        }
    }

    /// Asks each known store at most once, until one leads the region.
    async fn search_stores(&self, lookup: &RegionLookup, replicas: &[Peer]) -> Option<RegionInfo> {
        let request = match lookup {
            RegionLookup::At(key) => LocateRequest { key: key.clone(), below: false },
            RegionLookup::Below(end) => LocateRequest { key: end.clone(), below: true },
        };
        let mut likely: BTreeSet<StoreId> = replicas.iter().map(|peer| peer.store).collect();
        let (mut asked, mut calls) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            // Each response may have added stores.
            let mut stores = self.io.known_stores();
            stores.retain(|store| !asked.contains(store));
            stores.sort_by_key(|store| !likely.contains(store));
            stores.truncate(CONCURRENT_STORES - calls.len());
            for store in stores {
                asked.insert(store);
                let deadline = self.io.now() + self.options.connect_timeout;
                let call = self.io.locate(store, request.clone(), deadline);
                calls.push(async move { (store, call.await) });
            }
            let (store, Some(response)) = calls.next().await? else { continue };
            let region = response.region.and_then(|region| Region::try_from(region).ok());
            let leader = response.leader.and_then(|peer| Peer::try_from(peer).ok());
            match (region, leader) {
                (Some(region), Some(peer)) if peer.store == store => {
                    return Some(RegionInfo { region, leader });
                }
                (_, _) => likely.extend(leader.map(|peer| peer.store)),
            }
        }
    }
}

/// Asks placement for a region and some of its neighbours.
async fn prefetch(io: Io, lookup: RegionLookup, deadline: Instant) -> Result<Vec<RegionInfo>> {
    match lookup {
        RegionLookup::At(key) => {
            let prefetched = io.regions_from(key.clone(), PREFETCH, deadline).await?;
            if prefetched.iter().any(|info| info.region.range.contains(&key)) {
                return Ok(prefetched);
            }
            Ok(vec![io.region(key, deadline).await?])
        }
        RegionLookup::Below(end) => Ok(vec![io.region_below(end, deadline).await?]),
    }
}
