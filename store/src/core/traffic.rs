//! What each region has served since the last report, for the console's heat map.
//!
//! A region's own report waits until its load matters for balance, which under a light load is never.
//! These few bytes go with every regular report, for the regions that served anything.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_proto::RegionId;
use quorate_proto::wire::placement::{RegionTraffic, TrafficCounts};

use super::directory::LocalRegion;

/// The counters of this store's replicas as of the last report.
#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    last: BTreeMap<RegionId, TrafficCounts>,
}

impl TrafficMeter {
    /// What was counted since the last call.
    pub(super) fn take(&mut self, replicas: &[Arc<LocalRegion>]) -> Vec<RegionTraffic> {
        let last = std::mem::take(&mut self.last);
        let mut traffic = Vec::new();
        for local in replicas {
            let stats = local.stats();
            let now = TrafficCounts {
                read_keys: stats.read_keys(),
                written_keys: stats.written_keys(),
                written_bytes: stats.written_bytes(),
            };
            self.last.insert(local.id(), now);
            let before = last.get(&local.id()).copied().unwrap_or_default();
            let read_keys = now.read_keys.saturating_sub(before.read_keys);
            let mut counts = TrafficCounts { read_keys, ..TrafficCounts::default() };
            // Every replica applies a write, and it counts once.
            if local.view().is_leader() {
                counts.written_keys = now.written_keys.saturating_sub(before.written_keys);
                counts.written_bytes = now.written_bytes.saturating_sub(before.written_bytes);
            }
            if counts != TrafficCounts::default() {
                traffic.push(RegionTraffic { region_id: local.id().0, counts: Some(counts) });
            }
        }
        traffic
    }
}
