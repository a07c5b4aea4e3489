//! Lists regions and their traffic in responses of bounded size.

use std::cmp::Reverse;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{self as wire, list_regions_request::Order};
use quorate_proto::{KeyRange, StoreId};

use super::Leader;
use crate::core::cluster::heat::{TrafficMetric, WINDOW_MS};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::state::ClusterState;

/// Maximum number of regions per response; 3 MiB with the longest keys.
const MAX_LISTED: u32 = 200;

impl Leader {
    /// Returns the traffic sample of the last complete window.
    pub fn traffic_sample(&mut self, now: Instant) -> Option<&wire::TrafficSample> {
        let now_ms = self.time_ms(now);
        self.traffic.sample(&self.tree, now_ms)
    }

    /// Returns one page of the matching regions. Scans all regions in the range.
    pub fn list_regions(
        &mut self,
        state: &ClusterState,
        request: &wire::ListRegionsRequest,
        now: Instant,
    ) -> wire::ListRegionsResponse {
        self.traffic.advance(self.time_ms(now));
        let stores = self.live_stores(state, now);
        let is_unhealthy = |info: &RegionStatus| {
            self.is_under_replicated(info, &stores)
                || !self.has_live_leader(info, &stores)
                || info.merging.is_some()
        };
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        let store = StoreId(request.store_id);
        let found = self.tree.overlapping(&range).filter(|info| {
            (store == StoreId(0) || info.region.peer_on(store).is_some())
                && (!request.unhealthy || is_unhealthy(info))
        });
        let mut found: Vec<_> = found.collect();
        found.sort_by_cached_key(|info| {
            let count = |metric| self.traffic.of(info.region.id).of(metric);
            Reverse(match request.order() {
                Order::Key => 0,
                Order::ReadKeys => count(TrafficMetric::ReadKeys),
                Order::WrittenKeys => count(TrafficMetric::WrittenKeys),
                Order::WrittenBytes => count(TrafficMetric::WrittenBytes),
                Order::Size => info.stats.bytes,
            })
        });
        let (offset, limit) = (request.offset as usize, request.limit.min(MAX_LISTED) as usize);
        let regions = found.iter().skip(offset).take(limit).map(|info| wire::ListedRegion {
            region: Some((&info.region).into()),
            leader: info.leader.map(Into::into),
            state: self.health(state, info, now),
            approximate_bytes: info.stats.bytes,
            traffic: Some(self.traffic.of(info.region.id).into()),
        });
        let total = found.len() as u64;
        wire::ListRegionsResponse { total, regions: regions.collect(), window_ms: WINDOW_MS }
    }
}
