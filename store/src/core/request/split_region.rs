//! TiKV's `SplitRegion`: validates the request and builds the response.
//!
//! The store asks placement for the split, as `quorate region split` does. So all manual splits
//! share one code path, the merge checker does not undo them for an hour, and placement knows the
//! new regions by the time the client asks it to scatter them.

use bytes::Bytes;
use quorate_proto::access::{AccessDenial, Permissions, Requirement};
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use quorate_proto::wire::{errorpb, metapb};
use quorate_proto::{Region, memcomparable};

use super::{keyspace, route};
use crate::core::format::region_error::RegionError;
use crate::core::format::route_tag;
use crate::core::state::directory::RegionDirectory;

/// Maximum number of keys in one request. This is the Go client's batch size.
pub const MAX_SPLIT_KEYS: usize = 2_048;

/// A valid request to split a region that this store leads.
#[derive(Debug)]
pub struct RequestedSplit {
    /// The region before the split.
    pub region: Region,
    /// The new boundaries, ascending. Empty if the only split key is the region's start key.
    pub boundaries: Vec<Bytes>,
    /// True if the client expects region boundaries in memcomparable form.
    is_memcomparable: bool,
}

impl RequestedSplit {
    /// Authorizes and validates a request. Calls `on_denied` if `permissions` lack the admin role.
    ///
    /// # Errors
    /// The region error for the response. Clients retry all of them but `raft_entry_too_large`.
    pub fn parse(
        request: SplitRegionRequest,
        directory: &RegionDirectory,
        permissions: &Permissions,
        on_denied: impl FnOnce(&AccessDenial),
    ) -> Result<Self, Box<errorpb::Error>> {
        match permissions.check(Requirement::Admin) {
            Ok(()) => {}
            Err(AccessDenial::Pending) => {
                return Err(busy("this store has not received the roles from placement yet"));
            }
            Err(denial) => {
                on_denied(&denial);
                return Err(invalid(denial.to_string()));
            }
        }
        let context = request.context.unwrap_or_default();
        if keyspace::check_version(context.api_version).is_err() {
            let version = context.api_version;
            return Err(invalid(format!("api_version {version} is not supported; use V1 or V2")));
        }
        let is_memcomparable = !request.is_raw_kv || context.api_version == keyspace::API_V2;
        let mut keys = request.split_keys;
        if keys.is_empty() && !request.split_key.is_empty() {
            keys.push(request.split_key);
        }
        if !(1..=MAX_SPLIT_KEYS).contains(&keys.len()) {
            let count = keys.len();
            return Err(invalid(format!("a split takes 1 to {MAX_SPLIT_KEYS} keys, not {count}")));
        }
        for key in &keys {
            let length =
                if is_memcomparable { memcomparable::encoded_len(key.len()) } else { key.len() };
            if length > MAX_KEY_BYTES {
                return Err(invalid(format!(
                    "a split key is {length} bytes as a region boundary; the limit is {MAX_KEY_BYTES}"
                )));
            }
        }
        let refuse = |error: RegionError| {
            let error = Box::new(error.to_wire());
            if is_memcomparable { route::round_boundaries(error) } else { error }
        };
        let admitted =
            directory.admit(&route_tag::resolve(context, is_memcomparable)).map_err(refuse)?;
        admitted.check_leader().map_err(refuse)?;
        // The region's first key needs no split, which makes a repeated request succeed.
        let mut first = admitted.region.range.start.to_vec();
        if is_memcomparable {
            keys.iter_mut().for_each(|key| *key = memcomparable::encode(key).into());
            first = memcomparable::up(&first).max(memcomparable::encode(&[]));
        }
        admitted.check_keys(keys.iter().map(Bytes::as_ref)).map_err(refuse)?;
        keys.retain(|key| *key != first);
        keys.sort();
        keys.dedup();
        Ok(Self { region: Region::clone(&admitted.region), boundaries: keys, is_memcomparable })
    }

    /// Builds the response from the resulting regions in key order, or from the reason for a
    /// failure.
    pub fn response(&self, result: Result<Vec<Region>, String>) -> SplitRegionResponse {
        let mut regions: Vec<metapb::Region> = match result {
            Ok(regions) => regions.iter().map(Into::into).collect(),
            // Some boundaries may exist by now. The retry skips them.
            Err(reason) => return refusal(busy(&format!("the split is incomplete: {reason}"))),
        };
        if self.is_memcomparable {
            route::round_regions(&mut regions);
        }
        let (left, right) = match regions.as_slice() {
            [left, right] => (Some(left.clone()), Some(right.clone())),
            _ => (None, None),
        };
        SplitRegionResponse { region_error: None, left, right, regions }
    }
}

/// Returns the response that carries `error`.
pub fn refusal(error: Box<errorpb::Error>) -> SplitRegionResponse {
    SplitRegionResponse { region_error: Some(error), ..Default::default() }
}

/// Returns an error that clients retry after a pause.
pub fn busy(reason: &str) -> Box<errorpb::Error> {
    let server_is_busy = Some(errorpb::ServerIsBusy { reason: reason.to_owned(), backoff_ms: 0 });
    Box::new(errorpb::Error { message: reason.to_owned(), server_is_busy, ..Default::default() })
}

/// Returns the only kind of error that every client reports without a retry.
fn invalid(message: String) -> Box<errorpb::Error> {
    let raft_entry_too_large = Some(errorpb::RaftEntryTooLarge::default());
    Box::new(errorpb::Error { message, raft_entry_too_large, ..Default::default() })
}
