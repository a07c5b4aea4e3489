//! Per-region traffic since the last report to placement, for its load model and the console's heat
//! map. These small counters are sent with every periodic report, for each region that had traffic.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_proto::RegionId;
use quorate_proto::wire::placement::{RegionTraffic, TrafficCounts};

use crate::core::state::directory::LocalRegion;

/// The counters of this store's replicas as of the last report.
#[derive(Debug, Default)]
pub(in crate::core) struct TrafficMeter {
    /// The counts and the bytes read.
    last: BTreeMap<RegionId, (TrafficCounts, u64)>,
}

impl TrafficMeter {
    pub(in crate::core) fn forget(&mut self, region: RegionId) {
        self.last.remove(&region);
    }

    /// Returns the traffic of these replicas since they were last passed.
    pub(in crate::core) fn take(&mut self, replicas: &[Arc<LocalRegion>]) -> Vec<RegionTraffic> {
        let mut traffic = Vec::new();
        for local in replicas {
            let stats = local.stats();
            let current = TrafficCounts {
                read_keys: stats.read_keys(),
                written_keys: stats.written_keys(),
                written_bytes: stats.written_bytes(),
            };
            let read_bytes = stats.read_bytes();
            let (before, read_before) =
                self.last.insert(local.id(), (current, read_bytes)).unwrap_or_default();
            let read_keys = current.read_keys.saturating_sub(before.read_keys);
            let read_bytes = read_bytes.saturating_sub(read_before);
            let mut counts = TrafficCounts { read_keys, ..TrafficCounts::default() };
            // Every replica applies a write, so count it only on the leader.
            if local.view().is_leader() {
                counts.written_keys = current.written_keys.saturating_sub(before.written_keys);
                counts.written_bytes = current.written_bytes.saturating_sub(before.written_bytes);
            }
            if counts != TrafficCounts::default() || read_bytes > 0 {
                traffic.push(RegionTraffic {
                    region_id: local.id().0,
                    counts: Some(counts),
                    read_bytes,
                });
            }
        }
        traffic
    }
}
