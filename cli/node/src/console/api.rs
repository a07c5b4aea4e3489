//! The console's JSON API. Keys in requests and responses use the text syntax of [`key`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use bytes::Bytes;
use quorate_client::{Error, PlacementClient, RegionInfo};
use quorate_commands::admin::region::list::{RegionListing, RegionSize, replica_names};
use quorate_commands::admin::{events, region};
use quorate_commands::bounds::{self, BoundFormat};
use quorate_commands::id;
use quorate_commands::names::Intent;
use quorate_commands::output::{self, Format};
use quorate_placement::core::cluster::heat::{COLUMNS, HeatPeriod, KEY_BYTES, TrafficMetric};
use quorate_proto::access::AccessRole;
use quorate_proto::keys::{KeyKind, TypedKey};
use quorate_proto::wire::placement::list_regions_request::Order;
use quorate_proto::wire::placement::{EventsRequest, ListRegionsRequest, ListedRegion};
use quorate_proto::{KeyRange, Region, RegionId, StoreId, key, limits};
use quorate_server::listen::Caller;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::locks::{SCAN_TIMEOUT, ScannedLocks};
use super::slow_requests;
use super::source::{ConsoleSource, events_to_json};

/// Time for which the overview is cached and shared by all browsers.
const OVERVIEW_TTL: Duration = Duration::from_millis(250);
/// Regions per page.
const PAGE_SIZE: u32 = 50;

type Source = State<Arc<ConsoleSource>>;
/// Errors are returned as plain text.
type ApiResult<T = Json<Value>> = Result<T, (StatusCode, String)>;

pub(super) fn routes(source: Arc<ConsoleSource>) -> Router {
    Router::new()
        .route("/overview", get(overview))
        .route("/events", get(events_after))
        .route("/charts", get(charts))
        .route("/locks", get(locks))
        .route("/slow", get(slow))
        .route("/heat", get(heat))
        .route("/regions", get(regions))
        .route("/regions/{region}", get(explanation))
        .with_state(source)
}

async fn overview(State(source): Source) -> Json<Value> {
    Json(source.overview(OVERVIEW_TTL).await)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EventsQuery {
    after: u64,
}

async fn events_after(State(source): Source, Query(query): Query<EventsQuery>) -> ApiResult {
    let request = EventsRequest { after: query.after, ..EventsRequest::default() };
    let retained_events =
        events::fetch_retained(source.client().await.map_err(http_error)?, request).await;
    let retained_events =
        retained_events.map_err(|failure| (StatusCode::SERVICE_UNAVAILABLE, failure.message))?;
    Ok(Json(events_to_json(&retained_events, &source.names(OVERVIEW_TTL).await)))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HeatQuery {
    period: HeatPeriod,
    metric: TrafficMetric,
}

async fn heat(State(source): Source, Query(query): Query<HeatQuery>) -> ApiResult<Response> {
    json_off_thread(move || {
        let map = source.heat.lock().heat_map(query.period, query.metric);
        let columns = map.columns.iter().map(|column| {
            let regions = column.regions.iter().map(|region| region.map_or(0, RegionId::get));
            json!({
                "start_ms": column.start_ms,
                "sampled_ms": column.sampled_ms,
                "counts": column.counts,
                "regions": regions.collect::<Value>(),
            })
        });
        json!({
            "column_ms": query.period.column_ms(),
            "max_columns": COLUMNS,
            "usual_peak": map.usual_peak(),
            "rows": map.rows.iter().map(|row| key::display(row)).collect::<Value>(),
            "decoded_rows": map.rows.iter().map(|row| decoded_row(row)).collect::<Value>(),
            "columns": columns.collect::<Value>(),
        })
    })
    .await
}

/// Decodes the start of a row of the heat map, which keeps only the beginning of a long bound.
fn decoded_row(bound: &[u8]) -> Value {
    match bound.len() {
        0 => Value::Null,
        KEY_BYTES => BoundFormat::default().to_json(&TypedKey::from_truncated(bound)),
        _ => BoundFormat::default().to_json(&TypedKey::from_bound(bound)),
    }
}

/// Builds a large response. That can take milliseconds, so it must not run on the thread that
/// serves timestamps.
async fn json_off_thread<T: Serialize>(
    build: impl FnOnce() -> T + Send + 'static,
) -> ApiResult<Response> {
    let response = tokio::task::spawn_blocking(move || Json(build()).into_response());
    response.await.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

#[derive(Deserialize)]
struct StoreQuery {
    store: Option<String>,
}

async fn charts(State(source): Source, Query(query): Query<StoreQuery>) -> ApiResult<Response> {
    let store = find_store(&source, query.store.as_deref()).await?;
    json_off_thread(move || source.sampler.charts(store)).await
}

async fn slow(
    State(source): Source,
    ConnectInfo(caller): ConnectInfo<Caller>,
    Query(query): Query<StoreQuery>,
) -> ApiResult<Response> {
    let store = find_store(&source, query.store.as_deref()).await?;
    json_off_thread(move || {
        slow_requests::to_json(&source.sampler.slow_requests.lock(), store, &caller.permissions())
    })
    .await
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LocksQuery {
    prefix: String,
}

async fn locks(
    State(source): Source,
    ConnectInfo(caller): ConnectInfo<Caller>,
    Query(query): Query<LocksQuery>,
) -> ApiResult<Response> {
    let range = KeyRange::with_prefix(&parse_bound(&query.prefix)?[..]);
    if !range.start.is_empty() {
        // Otherwise a caller could discover a key that it may not read by trying prefixes.
        let allowed = caller.permissions().check_range(AccessRole::Read, &range.start, &range.end);
        allowed.map_err(|denial| (StatusCode::FORBIDDEN, denial.to_string()))?;
    }
    let placement = source.client().await.map_err(http_error)?;
    let scan = async {
        let _running = source.lock_scan.lock().await;
        ScannedLocks::scan(placement, range).await
    };
    let scanned = tokio::time::timeout(SCAN_TIMEOUT, scan).await;
    // Roles may have changed during the scan.
    let permissions = caller.permissions();
    let reason = match scanned {
        Ok(Ok(locks)) => return json_off_thread(move || locks.to_json(&permissions)).await,
        // An error message may contain a key.
        Ok(Err(error)) if permissions.has(AccessRole::Read) => error.to_string(),
        Ok(Err(_)) => {
            "the lock scan failed; the reason is shown to callers who may read all keys".to_owned()
        }
        Err(_) => "the lock scan timed out: a region is unavailable, or there are too many \
                   regions; enter a longer prefix"
            .to_owned(),
    };
    Err((StatusCode::SERVICE_UNAVAILABLE, reason))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RegionsQuery {
    /// Selects the region that contains this key, instead of a range.
    key: Option<String>,
    from: String,
    to: String,
    /// The kind of `key`, `from` and `to`: `raw`, `txn` or `etcd`.
    kind: Option<String>,
    /// Their keyspace, by name or id.
    keyspace: Option<String>,
    store: Option<String>,
    unhealthy: bool,
    order: Option<String>,
    offset: u32,
}

async fn regions(State(source): Source, Query(query): Query<RegionsQuery>) -> ApiResult {
    let order = Order::from_str_name(&query.order.as_deref().unwrap_or("key").to_uppercase())
        .ok_or_else(|| {
            bad_request("unknown order: use key, size, read_keys, written_keys or written_bytes")
        })?;
    let store = find_store(&source, query.store.as_deref()).await?;
    let keys = match query.key.as_deref().map(parse_bound).transpose()? {
        Some(key) => KeyRange::inclusive(key.clone(), &key),
        None => KeyRange::new(parse_bound(&query.from)?, parse_bound(&query.to)?),
    };
    let client = source.client().await.map_err(http_error)?;
    let kind = find_kind(client, &query).await?;
    let range = match query.key {
        Some(_) => KeyRange::inclusive(kind.bound(&keys.start), &kind.bound(&keys.start)),
        None => kind.range(&keys),
    };
    let (from, to) = (decoded_row(&range.start), decoded_row(&range.end));
    let request = ListRegionsRequest {
        start_key: range.start,
        end_key: range.end,
        store_id: store.map_or(0, StoreId::get),
        unhealthy: query.unhealthy,
        order: order.into(),
        offset: query.offset,
        limit: PAGE_SIZE,
    };
    let page = client.list_regions(request).await.map_err(http_error)?;
    let names = source.names(Duration::MAX).await;
    let found: Vec<(RegionInfo, ListedRegion)> =
        page.regions.into_iter().filter_map(|it| Some((parse(&it)?, it))).collect();
    let regions: Vec<RegionInfo> = found.iter().map(|(info, _)| info.clone()).collect();
    let mut listing = RegionListing::unmeasured(client, regions, None).await;
    listing.sizes.extend(found.iter().map(|(info, it)| (info.region.id, RegionSize::from(it))));
    // The rows of `quorate region list`, extended with each region's state and traffic.
    let mut rows = listing.table(Format::Json).to_json();
    let rate = |count: u64| json!(count as f64 * 1e3 / page.window_ms.max(1) as f64);
    for (row, (info, listed)) in rows.as_array_mut().into_iter().flatten().zip(&found) {
        let traffic = listed.traffic.unwrap_or_default();
        row["replica_names"] = json!(replica_names(&info.region, &names));
        row["state"] = json!(listed.state);
        row["size"] = json!(output::bytes(listed.approximate_bytes));
        row["read_keys"] = rate(traffic.read_keys);
        row["written_keys"] = rate(traffic.written_keys);
        row["written_bytes"] = rate(traffic.written_bytes);
    }
    Ok(Json(json!({
        "total": page.total,
        "page": PAGE_SIZE,
        "regions": rows,
        "decoded_from": from,
        "decoded_to": to,
    })))
}

fn parse(listed: &ListedRegion) -> Option<RegionInfo> {
    let region = Region::try_from(listed.region.clone()?).ok()?;
    let leader = listed.leader.and_then(|leader| region.peer_on(StoreId(leader.store_id)).copied());
    Some(RegionInfo { region, leader })
}

/// Resolves the parameters `kind` and `keyspace`.
async fn find_kind(placement: &PlacementClient, query: &RegionsQuery) -> ApiResult<KeyKind> {
    match (query.kind.as_deref().unwrap_or("raw"), &query.keyspace) {
        ("raw", None) => Ok(KeyKind::Raw),
        ("txn", None) => Ok(KeyKind::Transactional),
        ("etcd", None) => Ok(KeyKind::Etcd),
        ("etcd", Some(_)) => Err(bad_request("etcd's keys have no keyspace")),
        (kind @ ("raw" | "txn"), Some(name)) => {
            let found = bounds::keyspace_kind(placement, name, kind == "txn").await;
            found.map_err(|failure| bad_request(failure.message))
        }
        _ => Err(bad_request("unknown kind: use raw, txn or etcd")),
    }
}

async fn explanation(State(source): Source, Path(name): Path<String>) -> ApiResult {
    let id = id::region_id(&name).map_err(bad_request)?;
    let response =
        source.client().await.map_err(http_error)?.explain_region(id).await.map_err(http_error)?;
    Ok(Json(region::explain::to_json(&response, SystemTime::now())))
}

/// Resolves the parameter `store`. An id needs no placement leader.
async fn find_store(source: &ConsoleSource, name: Option<&str>) -> ApiResult<Option<StoreId>> {
    let Some(name) = name else { return Ok(None) };
    let store = match id::store_id(name) {
        Ok(store) => Ok(store),
        Err(_) => source.names(OVERVIEW_TTL).await.store(name, Intent::Operate),
    };
    store.map(Some).map_err(|failure| bad_request(failure.message))
}

fn parse_bound(text: &str) -> ApiResult<Bytes> {
    let key = key::parse(text).map_err(bad_request)?;
    limits::check_bound(&key).map_err(bad_request)?;
    Ok(key.into())
}

fn bad_request(why: impl ToString) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, why.to_string())
}

fn http_error(error: Error) -> (StatusCode, String) {
    match error {
        Error::InvalidArgument(why) => bad_request(why),
        // The region does not exist.
        Error::Refused { reason, .. } => (StatusCode::NOT_FOUND, reason),
        error => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}
