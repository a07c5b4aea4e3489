//! Looks regions up at the stores while placement does not respond (ADR 127).
//!
//! The search starts with the region's known replicas, follows their leader hints, and goes on to
//! the other stores. Only a leader's description of its own region is accepted, because a removed
//! or isolated replica can keep an old one indefinitely.

use std::{
    collections::BTreeSet,
    pin::pin,
    time::{Duration, Instant},
};

use futures::{
    StreamExt,
    future::{BoxFuture, Either, select},
    stream::FuturesUnordered,
};
use quorate_proto::{Peer, Region, StoreId, backoff::Backoff};
use quorate_wire::placement::LocateRequest;
use tracing::debug;

use super::{client::Inner, execute::RegionLookup};
use crate::{
    base::error::Result, placement::RegionInfo, transport::addresses::PLACEMENT_HEAD_START,
};

/// After placement has missed its head start, it gets none for this long.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);
/// Maximum number of stores that one search asks at a time.
const CONCURRENT_STORES: usize = 4;
/// The delay after a search that found no leader.
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

impl Inner {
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
