//! Region and store lookups. Every response has a header, and errors are reported in it, as TiKV's
//! clients expect.

use std::sync::Arc;

use prost::Message as _;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use quorate_proto::{KeyRange, StoreId};
use quorate_wire::pdpb;

use super::EvaluationResult;
use super::borders::{ByKey, Lookup};
use super::convert;
use crate::core::driver::refusal::wrong_cluster;
use crate::core::driver::{
    Evaluation, LeaderRequest, Leading, PlacementDriver, PlacementRefusal, RefusalKind,
};
use crate::core::state::{ClusterState, StoreInfo, StoreLife};
use crate::core::tree::{RegionStatus, RegionTree, first_hole};

/// Maximum number of regions that one scan returns.
const MAX_SCANNED: usize = 16_384;
/// Maximum number of ranges in one batch scan.
const MAX_RANGES: usize = 1_024;

pub(super) fn error(
    state: &ClusterState,
    kind: pdpb::ErrorType,
    message: String,
) -> pdpb::ResponseHeader {
    let error = Some(pdpb::Error { r#type: kind.into(), message });
    pdpb::ResponseHeader { error, ..header(state) }
}

fn header(state: &ClusterState) -> pdpb::ResponseHeader {
    let cluster_id = state.cluster().map_or(0, |cluster| cluster.id);
    pdpb::ResponseHeader { cluster_id, error: None }
}

/// Returns an error header if the request is for another cluster.
fn refuse(
    state: &ClusterState,
    asked: Option<&pdpb::RequestHeader>,
) -> Option<pdpb::ResponseHeader> {
    let (theirs, ours) = (asked.map_or(0, |header| header.cluster_id), header(state).cluster_id);
    let is_other = theirs != 0 && theirs != ours;
    is_other.then(|| error(state, pdpb::ErrorType::Unknown, wrong_cluster(theirs, ours)))
}

impl PlacementDriver {
    /// Returns placement's members and leader. Any member serves this, at any time.
    pub fn get_members(
        &self,
        request: &pdpb::GetMembersRequest,
        state: &ClusterState,
    ) -> pdpb::GetMembersResponse {
        let refused = refuse(state, request.header.as_ref()).or_else(|| {
            let words = "the placement group has not elected its first leader yet: a majority of its \
                         members must be up; try again";
            let waits = state.cluster().is_none();
            waits.then(|| error(state, pdpb::ErrorType::NotBootstrapped, words.to_owned()))
        });
        let leader = self.leader(state).as_ref().map(convert::member);
        pdpb::GetMembersResponse {
            header: Some(refused.unwrap_or_else(|| header(state))),
            members: self.local().members(state).map(convert::member).collect(),
            leader: leader.clone(),
            etcd_leader: leader,
        }
    }
}

impl Leading<'_> {
    pub(super) fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(header(self.state))
    }

    pub(super) fn refuse(
        &self,
        asked: Option<&pdpb::RequestHeader>,
    ) -> Option<pdpb::ResponseHeader> {
        refuse(self.state, asked)
    }

    /// Returns an error header if the request is for another cluster or there are no regions yet.
    pub(super) fn refuse_regions(
        &self,
        asked: Option<&pdpb::RequestHeader>,
    ) -> Option<pdpb::ResponseHeader> {
        self.refuse(asked).or_else(|| {
            let missing = self.state.missing_stores();
            let words =
                format!("the cluster has no regions yet: it waits for {missing} more stores");
            let waits = self.state.initial_regions().is_none();
            waits.then(|| error(self.state, pdpb::ErrorType::NotBootstrapped, words))
        })
    }

    fn region(
        &self,
        asked: Option<&pdpb::RequestHeader>,
        found: Option<&Arc<RegionStatus>>,
    ) -> Result<Evaluation<pdpb::GetRegionResponse>, PlacementRefusal> {
        let refused = self.refuse_regions(asked);
        let found = found.filter(|_| refused.is_none()).map(Arc::as_ref);
        Ok(Evaluation::Answer(convert::found(refused.or_else(|| self.header()), found)))
    }
}

impl LeaderRequest for Lookup<pdpb::GetRegionRequest> {
    type Answer = pdpb::GetRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let found = self.find(led.leader.tree());
        led.region(self.request.header.as_ref(), found.as_ref())
    }
}

/// A request for the region before the one that holds a key.
#[derive(Clone, Debug)]
pub struct Previous(pub pdpb::GetRegionRequest);

impl ByKey for Previous {
    fn key(&self) -> &[u8] {
        self.0.key()
    }
}

impl LeaderRequest for Lookup<Previous> {
    type Answer = pdpb::GetRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let found = self.find_previous(led.leader.tree());
        led.region(self.request.0.header.as_ref(), found.as_ref())
    }
}

impl Lookup<Previous> {
    /// Returns the region before the one that holds the key.
    pub fn find_previous(&self, tree: &RegionTree) -> Option<Arc<RegionStatus>> {
        let before = |info: &&Arc<RegionStatus>| tree.before(&info.region.range.start);
        let nearest = tree.before(&self.request.0.region_key);
        // Skip regions that can hold none of the caller's keys.
        std::iter::successors(nearest, before).find_map(|info| self.seen(info))
    }
}

impl LeaderRequest for Lookup<pdpb::GetRegionByIdRequest> {
    type Answer = pdpb::GetRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let found = self.find_by_id(led.leader.tree(), self.request.region_id);
        led.region(self.request.header.as_ref(), found.as_ref())
    }
}

/// The result of a scan. The caller converts it to a response outside the driver's lock.
#[derive(Clone, Debug)]
pub struct FoundRegions {
    header: Option<pdpb::ResponseHeader>,
    regions: Vec<Arc<RegionStatus>>,
}

impl FoundRegions {
    /// Returns the regions that fit into one response if each is encoded `times` times.
    fn fitting(&self, times: usize) -> Vec<pdpb::Region> {
        let mut bytes = 0;
        let mut listed = Vec::with_capacity(self.regions.len());
        for info in &self.regions {
            let region = convert::listed(info);
            bytes += region.encoded_len() * times + 16;
            if bytes > MAX_ANSWER_BYTES && !listed.is_empty() {
                break;
            }
            listed.push(region);
        }
        listed
    }
}

impl From<FoundRegions> for pdpb::ScanRegionsResponse {
    fn from(found: FoundRegions) -> Self {
        // The response lists every region twice.
        let regions = found.fitting(2);
        Self {
            header: found.header,
            region_metas: regions.iter().filter_map(|region| region.region.clone()).collect(),
            leaders: regions.iter().map(|region| region.leader.unwrap_or_default()).collect(),
            regions,
        }
    }
}

impl From<FoundRegions> for pdpb::BatchScanRegionsResponse {
    fn from(found: FoundRegions) -> Self {
        Self { regions: found.fitting(1), header: found.header }
    }
}

fn limit(asked: i32) -> usize {
    usize::try_from(asked).ok().filter(|limit| *limit > 0).unwrap_or(MAX_SCANNED).min(MAX_SCANNED)
}

impl LeaderRequest for Lookup<pdpb::ScanRegionsRequest> {
    type Answer = FoundRegions;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let asked = &self.request;
        if let Some(header) = led.refuse_regions(asked.header.as_ref()) {
            return Ok(Evaluation::Answer(FoundRegions {
                header: Some(header),
                regions: Vec::new(),
            }));
        }
        let range = KeyRange::new(asked.start_key.clone(), asked.end_key.clone());
        let regions = self.scan(led.leader.tree(), &range, limit(asked.limit));
        Ok(Evaluation::Answer(FoundRegions { header: led.header(), regions }))
    }
}

impl LeaderRequest for Lookup<pdpb::BatchScanRegionsRequest> {
    type Answer = FoundRegions;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let request = &self.request;
        let asked = request.ranges.len();
        if asked > MAX_RANGES {
            let words = format!("a scan may contain at most {MAX_RANGES} ranges, not {asked}");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, words));
        }
        let (limit, mut hole) = (limit(request.limit), None);
        let mut regions: Vec<Arc<RegionStatus>> = Vec::new();
        for range in &request.ranges {
            let left = limit - regions.len();
            if left == 0 {
                break;
            }
            let range = KeyRange::new(range.start_key.clone(), range.end_key.clone());
            let within = self.scan(led.leader.tree(), &range, left);
            if within.len() < left {
                hole = hole.or_else(|| first_hole(&range, &within));
            }
            for info in within {
                // A region that extends into the next range is listed once.
                if regions.last().is_none_or(|last| last.region.id != info.region.id) {
                    regions.push(info);
                }
            }
        }
        let mut refused = led.refuse_regions(request.header.as_ref());
        if let (true, Some(key)) = (request.contain_all_key_range && refused.is_none(), hole) {
            let key = quorate_proto::key::display(&key);
            let words = format!("no known region holds the key {key}; try again");
            refused = Some(error(led.state, pdpb::ErrorType::RegionNotFound, words));
        }
        if refused.is_some() {
            regions.clear();
        }
        Ok(Evaluation::Answer(FoundRegions { header: refused.or_else(|| led.header()), regions }))
    }
}

impl LeaderRequest for pdpb::GetStoreRequest {
    type Answer = pdpb::GetStoreResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let id = StoreId(self.store_id);
        let stats = led.leader.stores().last(id).map(|heard| pdpb::StoreStats {
            store_id: id.0,
            capacity: heard.stats.capacity_bytes,
            available: heard.stats.available_bytes,
            region_count: heard.stats.regions,
        });
        let store = led.state.stores().get(&id).map(|store| convert::store(store));
        let refused = led.refuse(self.header.as_ref()).or_else(|| {
            // The Go client retries unless it finds `invalid store ID` and `not found`.
            let words = format!(
                "invalid store ID {}, not found: {id} is not known; `quorate store list` shows the \
                 known stores",
                id.0
            );
            store.is_none().then(|| error(led.state, pdpb::ErrorType::StoreTombstone, words))
        });
        let header = refused.or_else(|| led.header());
        let store = Some(store.unwrap_or_default());
        Ok(Evaluation::Answer(Self::Answer { header, store, stats }))
    }
}

impl LeaderRequest for pdpb::GetAllStoresRequest {
    type Answer = pdpb::GetAllStoresResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if let Some(header) = led.refuse(self.header.as_ref()) {
            let (header, stores) = (Some(header), Vec::new());
            return Ok(Evaluation::Answer(Self::Answer { header, stores }));
        }
        let wanted = |store: &&Arc<StoreInfo>| {
            !(self.exclude_tombstone_stores && matches!(store.life, StoreLife::Left))
        };
        let stores = led.state.stores().values().filter(wanted);
        let stores = stores.map(|store| convert::store(store)).collect();
        Ok(Evaluation::Answer(Self::Answer { header: led.header(), stores }))
    }
}

/// A request for the number of regions.
#[derive(Clone, Copy, Debug)]
pub struct CountRegions;

impl LeaderRequest for CountRegions {
    type Answer = usize;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        Ok(Evaluation::Answer(led.leader.tree().len()))
    }
}
