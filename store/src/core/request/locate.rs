//! Serves region lookups for clients that cannot reach placement.

use quorate_proto::wire::placement::{LocateRequest, LocateResponse};

use crate::core::state::cluster_cache::ClusterCache;
use crate::core::state::directory::RegionDirectory;

/// Describes the local replica of the requested key, if it is serving, and lists the known stores.
pub fn locate(
    directory: &RegionDirectory,
    cluster: &ClusterCache,
    request: &LocateRequest,
) -> LocateResponse {
    let key = request.key.as_ref();
    let local = if request.below { directory.find_below(key) } else { directory.find(key) };
    LocateResponse {
        region: local.as_ref().and_then(|it| it.region()).map(|region| region.as_ref().into()),
        leader: local.and_then(|it| it.leader()).map(Into::into),
        stores: cluster.client_addresses(),
    }
}
