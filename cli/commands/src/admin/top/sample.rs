//! Samples the cluster for `top`. Each region's load needs its own RPC, so in a large cluster the
//! regions are sampled round-robin, and only the busiest ones are sampled on every refresh.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use quorate_client::{Error, PlacementClient, RegionInfo, Result};
use quorate_proto::wire::placement::OperatorStatus;
use quorate_proto::{KeyRange, RegionId, StoreId};

use crate::health::report::ClusterReport;

/// Number of busiest regions that are sampled on every refresh.
const BUSIEST: usize = 32;
/// Maximum number of concurrent RPCs.
const CONCURRENCY: usize = 16;

/// A snapshot of the cluster's status, operators and region load.
#[derive(Default)]
pub(super) struct TopSample {
    pub(super) report: ClusterReport,
    pub(super) operators: Vec<OperatorStatus>,
    pub(super) regions: Vec<TopRegion>,
}

/// A region and its load, in keys per second.
#[derive(Clone)]
pub(super) struct TopRegion {
    pub(super) id: RegionId,
    pub(super) range: KeyRange,
    pub(super) leader: Option<StoreId>,
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) bytes: u64,
    pub(super) keys: u64,
}

impl TopRegion {
    fn unmeasured(RegionInfo { region, leader }: RegionInfo) -> Self {
        let leader = leader.map(|leader| leader.store);
        Self { id: region.id, range: region.range, leader, reads: 0, writes: 0, bytes: 0, keys: 0 }
    }

    pub(super) fn load(&self) -> u64 {
        self.reads.saturating_add(self.writes)
    }
}

/// The sort order of regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum TopOrder {
    Load,
    Reads,
    Writes,
    Size,
    Key,
}

impl TopOrder {
    /// Sorts the regions, breaking ties by start key.
    pub(super) fn sort(self, regions: &mut [TopRegion]) {
        regions.sort_by_cached_key(|region| {
            let weight = match self {
                Self::Load => region.load(),
                Self::Reads => region.reads,
                Self::Writes => region.writes,
                Self::Size => region.bytes,
                Self::Key => 0,
            };
            (Reverse(weight), region.range.start.clone())
        });
    }
}

/// Samples region load round-robin and keeps each region's latest figures.
pub(super) struct TopSampler {
    placement: PlacementClient,
    known_regions: BTreeMap<RegionId, TopRegion>,
    /// Regions not yet sampled in the current pass over all regions.
    unsampled_regions: Vec<TopRegion>,
}

impl TopSampler {
    pub(super) fn new(placement: PlacementClient) -> Self {
        Self { placement, known_regions: BTreeMap::new(), unsampled_regions: Vec::new() }
    }

    /// Samples the busiest regions and the next `count` regions in round-robin order.
    pub(super) async fn sample(&mut self, count: usize) -> Result<TopSample> {
        let placement = &self.placement;
        let (report, operators) =
            tokio::try_join!(ClusterReport::fetch(placement), placement.operators(0, false))?;
        if self.unsampled_regions.is_empty() && report.status.bootstrapped {
            let regions = placement.scan_regions("", "", 0).await?;
            let ids: BTreeSet<RegionId> = regions.iter().map(|info| info.region.id).collect();
            self.known_regions.retain(|id, _| ids.contains(id));
            self.unsampled_regions = regions.into_iter().rev().map(TopRegion::unmeasured).collect();
        }
        let mut busiest: Vec<TopRegion> = self.known_regions.values().cloned().collect();
        TopOrder::Load.sort(&mut busiest);
        let next_regions =
            self.unsampled_regions.split_off(self.unsampled_regions.len().saturating_sub(count));
        let selected = busiest.into_iter().take(BUSIEST).chain(next_regions);
        let selected: BTreeMap<_, _> = selected.map(|region| (region.id, region)).collect();
        let mut responses = stream::iter(selected)
            .map(|(id, region)| async move { (region, placement.explain_region(id).await) })
            .buffer_unordered(CONCURRENCY);
        while let Some((region, result)) = responses.next().await {
            match result {
                Ok(response) => {
                    let (reads, writes) =
                        (response.read_keys_per_second, response.written_keys_per_second);
                    let (bytes, keys) = (response.approximate_bytes, response.approximate_keys);
                    self.known_regions
                        .insert(region.id, TopRegion { reads, writes, bytes, keys, ..region })
                }
                // The region was merged after it was listed.
                Err(Error::Refused { .. } | Error::InvalidArgument(_)) => {
                    self.known_regions.remove(&region.id)
                }
                Err(error) => return Err(error),
            };
        }
        Ok(TopSample { report, operators, regions: self.known_regions.values().cloned().collect() })
    }
}
