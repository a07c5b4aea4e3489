//! Region and store lookups. Every response has a header, and errors are reported in it, as TiKV's
//! clients expect.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use quorate_proto::route::RouteTag;
use quorate_proto::text::plural;
use quorate_proto::wire::pdpb;
use quorate_proto::{KeyRange, StoreId};

use super::RequestResult;
use super::convert;
use super::key_lookup::{ByKey, Lookup};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::{RegionStatus, RegionTree, first_hole};
use crate::core::driver::refusal::wrong_cluster;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementDriver, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::state::ClusterState;

/// Maximum number of regions that one scan returns.
const MAX_SCANNED: usize = 16_384;
/// Maximum number of ranges in one batch scan.
const MAX_RANGES: usize = 1_024;
/// How long the lookup of one region waits for a hole (a key range with no known region) in the
/// region tree to be filled.
///
/// Every split leaves a hole until the leaders of both halves have reported. TiKV's Rust client
/// tries a lookup ten times without a pause and then fails the user's request, so the pause has to
/// be here. Scans and `QueryRegion` do not wait, because the clients that use them back off.
const HOLE_TIMEOUT: Duration = Duration::from_millis(400);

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
fn check_header(
    state: &ClusterState,
    request_header: Option<&pdpb::RequestHeader>,
) -> Option<pdpb::ResponseHeader> {
    let (theirs, ours) =
        (request_header.map_or(0, |header| header.cluster_id), header(state).cluster_id);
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
        let error_header = check_header(state, request.header.as_ref()).or_else(|| {
            let message = "the placement group has not elected its first leader yet: a majority of its \
                         members must be up; try again";
            let is_starting = state.cluster().is_none();
            is_starting.then(|| error(state, pdpb::ErrorType::NotBootstrapped, message.to_owned()))
        });
        let leader = self.leader(state).as_ref().map(convert::member);
        pdpb::GetMembersResponse {
            header: Some(error_header.unwrap_or_else(|| header(state))),
            members: self.local().members(state).map(convert::member).collect(),
            leader: leader.clone(),
            etcd_leader: leader,
        }
    }
}

impl LeaderContext<'_> {
    pub(super) fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(header(self.state))
    }

    pub(super) fn check_header(
        &self,
        request_header: Option<&pdpb::RequestHeader>,
    ) -> Option<pdpb::ResponseHeader> {
        check_header(self.state, request_header)
    }

    /// Returns an error header if the request is for another cluster or there are no regions yet.
    pub(super) fn check_region_request(
        &self,
        request_header: Option<&pdpb::RequestHeader>,
    ) -> Option<pdpb::ResponseHeader> {
        self.check_header(request_header).or_else(|| {
            let missing = self.state.missing_stores();
            let message = format!(
                "the cluster has no regions yet: start {} to bootstrap it",
                plural(missing, "more store")
            );
            let awaits_bootstrap = self.state.initial_regions().is_none();
            awaits_bootstrap.then(|| error(self.state, pdpb::ErrorType::NotBootstrapped, message))
        })
    }

    /// Responds to the lookup of one region. If none was found and `expects_report` returns true, first
    /// waits for a store to report the region.
    fn respond_with_region(
        &self,
        request_header: Option<&pdpb::RequestHeader>,
        found: Option<&Arc<RegionStatus>>,
        expects_report: impl FnOnce(&RegionTree) -> bool,
    ) -> Result<RequestStep<pdpb::GetRegionResponse>, PlacementRefusal> {
        let error_header = self.check_region_request(request_header);
        let is_missing = found.is_none() && error_header.is_none();
        if is_missing && self.waited < HOLE_TIMEOUT && expects_report(self.leader.tree()) {
            return Ok(RequestStep::Wait(HOLE_TIMEOUT - self.waited));
        }
        let found = found.filter(|_| error_header.is_none()).map(Arc::as_ref);
        Ok(RequestStep::Response(convert::region_response(
            error_header.or_else(|| self.header()),
            found,
        )))
    }
}

impl LeaderRequest for Lookup<pdpb::GetRegionRequest> {
    type Response = pdpb::GetRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let found = self.find(ctx.leader.tree());
        // A lasting hole is not due to a split. Waiting for it would only stall TiKV's Rust client,
        // which sends no other request to placement during a lookup.
        ctx.respond_with_region(self.request.header.as_ref(), found.as_ref(), |_| {
            !ctx.leader.holes().is_lasting(self.request.key())
        })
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
    type Response = pdpb::GetRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let found = self.find_previous(ctx.leader.tree());
        ctx.respond_with_region(self.request.0.header.as_ref(), found.as_ref(), |tree| {
            let key = self.request.key();
            let is_first = tree.find(key).is_some_and(|info| info.region.range.start.is_empty());
            !is_first && tree.left_neighbour(key).is_none()
        })
    }
}

impl Lookup<Previous> {
    /// Returns the region before the one that holds the key.
    pub fn find_previous(&self, tree: &RegionTree) -> Option<Arc<RegionStatus>> {
        let before = |info: &&Arc<RegionStatus>| tree.left_neighbour(&info.region.range.start);
        let nearest = tree.left_neighbour(&self.request.0.region_key);
        // Skip regions that can hold no key in the caller's key encoding.
        std::iter::successors(nearest, before).find_map(|info| self.visible(info))
    }
}

impl LeaderRequest for Lookup<pdpb::GetRegionByIdRequest> {
    type Response = pdpb::GetRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let found = self.find_by_id(ctx.leader.tree(), self.request.region_id);
        ctx.respond_with_region(self.request.header.as_ref(), found.as_ref(), |tree| {
            // If the new half of a split reports first, it evicts its parent from the tree. Expect
            // the parent's report as long as its former range has a hole.
            let (id, _) = RouteTag::detach(self.request.region_id);
            let former_range = tree.former(id).map(|info| &info.region.range);
            former_range.is_some_and(|range| first_hole(range, tree.overlapping(range)).is_some())
        })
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
    fn within_size_limit(&self, times: usize) -> Vec<pdpb::Region> {
        let mut bytes = 0;
        let mut listed = Vec::with_capacity(self.regions.len());
        for info in &self.regions {
            let region = convert::scanned_region(info);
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
        // The response lists every region twice: in `regions` and in `region_metas`.
        let regions = found.within_size_limit(2);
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
        Self { regions: found.within_size_limit(1), header: found.header }
    }
}

fn limit(requested: i32) -> usize {
    usize::try_from(requested)
        .ok()
        .filter(|limit| *limit > 0)
        .unwrap_or(MAX_SCANNED)
        .min(MAX_SCANNED)
}

impl LeaderRequest for Lookup<pdpb::ScanRegionsRequest> {
    type Response = FoundRegions;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let request = &self.request;
        if let Some(header) = ctx.check_region_request(request.header.as_ref()) {
            return Ok(RequestStep::Response(FoundRegions {
                header: Some(header),
                regions: Vec::new(),
            }));
        }
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        let regions = self.scan(ctx.leader.tree(), &range, limit(request.limit));
        Ok(RequestStep::Response(FoundRegions { header: ctx.header(), regions }))
    }
}

impl LeaderRequest for Lookup<pdpb::BatchScanRegionsRequest> {
    type Response = FoundRegions;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let request = &self.request;
        let count = request.ranges.len();
        if count > MAX_RANGES {
            let message = format!("a scan may contain at most {MAX_RANGES} ranges, not {count}");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let (limit, mut hole) = (limit(request.limit), None);
        let mut regions: Vec<Arc<RegionStatus>> = Vec::new();
        for range in &request.ranges {
            let left = limit - regions.len();
            if left == 0 {
                break;
            }
            let range = KeyRange::new(range.start_key.clone(), range.end_key.clone());
            // Fetch one more, because the first region may be listed already.
            let within = self.scan(ctx.leader.tree(), &range, left + 1);
            let hole_in_range = first_hole(&range, &within);
            for info in within {
                // A region that extends into the next range is listed once.
                if regions.last().is_none_or(|last| last.region.id != info.region.id) {
                    regions.push(info);
                }
            }
            regions.truncate(limit);
            if regions.len() < limit {
                hole = hole.or(hole_in_range);
            }
        }
        let mut error_header = ctx.check_region_request(request.header.as_ref());
        if let (true, Some(key)) = (request.contain_all_key_range && error_header.is_none(), hole) {
            let key = quorate_proto::keys::show(&key);
            let message = format!("no known region holds the key {key}; try again");
            error_header = Some(error(ctx.state, pdpb::ErrorType::RegionNotFound, message));
        }
        if error_header.is_some() {
            regions.clear();
        }
        Ok(RequestStep::Response(FoundRegions {
            header: error_header.or_else(|| ctx.header()),
            regions,
        }))
    }
}

impl LeaderRequest for pdpb::GetStoreRequest {
    type Response = pdpb::GetStoreResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let id = StoreId(self.store_id);
        let stats = ctx.leader.stores().last(id).map(|contact| pdpb::StoreStats {
            store_id: id.0,
            capacity: contact.stats.capacity_bytes,
            available: contact.stats.available_bytes,
            region_count: contact.stats.regions,
        });
        let store = ctx.state.stores().get(&id).map(|store| convert::store(store));
        let error_header = ctx.check_header(self.header.as_ref()).or_else(|| {
            // The Go client retries unless it finds `invalid store ID` and `not found`.
            let message = format!(
                "invalid store ID {}, not found: {id} is not known; `quorate store list` shows the \
                 known stores",
                id.0
            );
            store.is_none().then(|| error(ctx.state, pdpb::ErrorType::StoreTombstone, message))
        });
        let header = error_header.or_else(|| ctx.header());
        let store = Some(store.unwrap_or_default());
        Ok(RequestStep::Response(Self::Response { header, store, stats }))
    }
}

impl LeaderRequest for pdpb::GetAllStoresRequest {
    type Response = pdpb::GetAllStoresResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let Some(header) = ctx.check_header(self.header.as_ref()) {
            let (header, stores) = (Some(header), Vec::new());
            return Ok(RequestStep::Response(Self::Response { header, stores }));
        }
        let wanted = |store: &&Arc<StoreInfo>| {
            !(self.exclude_tombstone_stores
                && matches!(store.persisted_state, PersistedStoreState::Left))
        };
        let stores = ctx.state.stores().values().filter(wanted);
        let stores = stores.map(|store| convert::store(store)).collect();
        Ok(RequestStep::Response(Self::Response { header: ctx.header(), stores }))
    }
}

/// A request for the number of regions.
#[derive(Clone, Copy, Debug)]
pub struct CountRegions;

impl LeaderRequest for CountRegions {
    type Response = usize;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(ctx.leader.tree().len()))
    }
}
