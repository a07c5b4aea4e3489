//! The recent slow requests of all stores.
//!
//! They are fetched with the placement member's own certificate, so this module applies the
//! caller's roles.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_commands::output;
use quorate_proto::access::{AccessRole, Permissions};
use quorate_proto::wire::placement::SlowRequest;
use quorate_proto::{RegionId, StoreId, key};
use serde_json::{Value, json};

/// Maximum number of requests in a response.
const MAX_LISTED: usize = 100;

/// The last list of each store. That of a failed store remains, because it may explain the failure.
pub(super) type SlowRequestsByStore = BTreeMap<StoreId, Vec<SlowRequest>>;

/// Lists the requests of one store or of all, newest first, without the keys that the caller may
/// not read.
pub(super) fn to_json(
    all: &SlowRequestsByStore,
    only: Option<StoreId>,
    caller: &Permissions,
) -> Value {
    let stores = all.iter().filter(|(store, _)| only.is_none_or(|only| only == **store));
    let mut requests: Vec<_> =
        stores.flat_map(|(store, list)| list.iter().rev().map(move |it| (*store, it))).collect();
    requests.sort_by_key(|(_, request)| Reverse(request.at_ms));
    requests.into_iter().take(MAX_LISTED).map(|(store, it)| row(store, it, caller)).collect()
}

fn row(store: StoreId, request: &SlowRequest, caller: &Permissions) -> Value {
    let may_read = caller.check_key(AccessRole::Read, &request.key).is_ok();
    let more = if request.key_is_truncated { "…" } else { "" };
    let followers = request.follower_store_ids.iter().map(|id| StoreId(*id).to_string());
    let stages = request.stages.iter().map(|it| json!({ "stage": it.stage, "us": it.us }));
    json!({
        "time": output::utc_time(request.at_ms),
        "store": store.to_string(),
        "kind": request.kind,
        "region": (request.region_id != 0).then(|| RegionId(request.region_id).to_string()),
        "key": may_read.then(|| key::display(&request.key) + more),
        "outcome": request.outcome,
        "client": request.client,
        "followers": followers.collect::<Value>(),
        "total_us": request.total_us,
        "stages": stages.collect::<Value>(),
    })
}
