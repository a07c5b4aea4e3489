//! `QueryRegion`: many region lookups in one request.
//!
//! Each lookup gives what `GetRegion`, `GetPrevRegion` or `GetRegionByID` would. All of them read
//! the same state of the region tree, because the response has one entry per region id and so
//! cannot describe two versions of a region.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::limits::MAX_ANSWER_BYTES;
use quorate_proto::wire::pdpb;

use super::key_lookup::Lookup;
use super::routes::Previous;
use super::{RequestResult, convert};
use crate::core::cluster::tree::RegionStatus;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};

/// Maximum number of keys and ids in one request. The Go client sends at most 10,000.
const MAX_LOOKUPS: usize = 16_384;

/// The result of a query. The caller converts it to a response outside the driver's lock.
#[derive(Clone, Debug, Default)]
pub struct QueriedRegions {
    header: Option<pdpb::ResponseHeader>,
    key_ids: Vec<u64>,
    prev_key_ids: Vec<u64>,
    regions: BTreeMap<u64, Arc<RegionStatus>>,
}

impl LeaderRequest for Lookup<pdpb::QueryRegionRequest> {
    type Response = QueriedRegions;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let (query, encoding) = (&self.request, self.encoding);
        let count = query.keys.len() + query.prev_keys.len() + query.ids.len();
        if count > MAX_LOOKUPS {
            let message =
                format!("a query may contain at most {MAX_LOOKUPS} keys and ids, not {count}");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        if let header @ Some(_) = ctx.check_region_request(query.header.as_ref()) {
            return Ok(RequestStep::Response(QueriedRegions { header, ..Default::default() }));
        }
        let tree = ctx.leader.tree();
        let mut regions = BTreeMap::new();
        let mut list = |found: Option<Arc<RegionStatus>>| {
            let Some(info) = found else { return 0 };
            let id = info.region.id.0;
            regions.insert(id, info);
            id
        };
        let single = |key: &Bytes| pdpb::GetRegionRequest { header: None, region_key: key.clone() };
        let find = |key| Lookup { request: single(key), encoding }.find(tree);
        let previous =
            |key| Lookup { request: Previous(single(key)), encoding }.find_previous(tree);
        let key_ids = query.keys.iter().map(find).map(&mut list).collect();
        let prev_key_ids = query.prev_keys.iter().map(previous).map(&mut list).collect();
        for id in &query.ids {
            // Key the result by the requested id, which clients look up, even if the `RouteTag`
            // (the key encoding that placement assumed for the client) in its high bits changed.
            regions.extend(self.find_by_id(tree, *id).map(|info| (*id, info)));
        }
        let header = ctx.header();
        Ok(RequestStep::Response(QueriedRegions { header, key_ids, prev_key_ids, regions }))
    }
}

impl From<QueriedRegions> for pdpb::QueryRegionResponse {
    fn from(found: QueriedRegions) -> Self {
        let regions = found.regions.iter().map(|(id, info)| (*id, convert::scanned_region(info)));
        let response = Self {
            header: found.header,
            key_id_map: found.key_ids,
            prev_key_id_map: found.prev_key_ids,
            regions_by_id: regions.collect(),
        };
        if response.encoded_len() <= MAX_ANSWER_BYTES {
            return response;
        }
        // Omitting regions instead would tell the client that they do not exist.
        let message = format!("the response exceeds {MAX_ANSWER_BYTES} bytes; query fewer keys");
        let error = Some(pdpb::Error { r#type: pdpb::ErrorType::Unknown.into(), message });
        let header = response.header.map(|header| pdpb::ResponseHeader { error, ..header });
        Self { header, ..Self::default() }
    }
}
