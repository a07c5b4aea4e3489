//! The read-only paths of PD's HTTP API that deployment scripts poll. **Not a stable Rust API.**
//!
//! Each page is a part of the leader's status, with the field names of PD's `server/api`. Like PD,
//! a follower responds itself, because the scripts follow no redirects.

use std::time::{Duration, SystemTime};

use quorate_proto::access::Principal;
use quorate_proto::store_state;
use quorate_proto::wire::metapb::StoreState;
use quorate_proto::wire::placement::{MemberStatus, StatusResponse, StoreStatus};
use quorate_server::listen::Caller;
use quorate_server::security::authorize_page;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};

use crate::core::leader::availability::STORE_SILENT;

/// How long a page waits for the leader's status.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum PdPage {
    Health,
    Members,
    Leader,
    Stores,
}

impl PdPage {
    fn at(uri: &Uri) -> Option<Self> {
        match uri.path().strip_prefix("/pd/api/v1/")? {
            "health" => Some(Self::Health),
            "members" => Some(Self::Members),
            "leader" => Some(Self::Leader),
            "stores" => Some(Self::Stores),
            _ => None,
        }
    }

    fn render(self, status: &StatusResponse, scheme: &str, states: &[StoreState]) -> Value {
        let urls = |it: &MemberStatus| [format!("{scheme}://{}", it.address)];
        let member = |it: &MemberStatus| {
            let urls = urls(it);
            json!({ "name": it.name, "member_id": it.id, "peer_urls": urls, "client_urls": urls })
        };
        let health = |it: &MemberStatus| {
            let (urls, health) = (urls(it), it.healthy);
            json!({ "name": it.name, "member_id": it.id, "client_urls": urls, "health": health })
        };
        let leader = status.members.iter().find(|it| it.leader).map(member);
        match self {
            Self::Health => status.members.iter().map(health).collect(),
            Self::Members => json!({
                "header": { "cluster_id": status.cluster_id },
                "members": status.members.iter().map(member).collect::<Value>(),
                "leader": leader,
                "etcd_leader": leader,
            }),
            Self::Leader => leader.into(),
            Self::Stores => {
                let listed = status.stores.iter().filter(|it| states.contains(&state_of(it)));
                let stores: Vec<Value> = listed.map(|it| store(it, status)).collect();
                json!({ "count": stores.len(), "stores": stores })
            }
        }
    }
}

/// Returns true if [`page`] serves the request.
pub fn is_page<B>(request: &Request<B>) -> bool {
    [Method::GET, Method::HEAD].contains(request.method()) && PdPage::at(request.uri()).is_some()
}

/// Authorizes the caller, and then awaits the leader's `status` and builds the page at `uri`.
pub async fn page(
    caller: &Caller,
    uri: &Uri,
    status: impl Future<Output = Result<StatusResponse, String>>,
) -> Response<Body> {
    let Some(page) = PdPage::at(uri) else { return text(StatusCode::NOT_FOUND, String::new()) };
    if let Err((code, message)) = authorize_page(caller, uri.path()) {
        return text(code, message);
    }
    let Some(states) = requested_states(uri.query().unwrap_or_default()) else {
        let message = "state must be 0 (Up), 1 (Offline) or 2 (Tombstone)\n";
        return text(StatusCode::BAD_REQUEST, message.to_owned());
    };
    let status = tokio::time::timeout(TIMEOUT, status).await;
    match status.unwrap_or_else(|_| Err("placement's leader did not respond".to_owned())) {
        // Scripts search for text such as `"health": true`, so this is indented like PD's output.
        Ok(status) => json_page(format!("{:#}\n", page.render(&status, scheme(caller), &states))),
        Err(why) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}

/// Returns the URL scheme that the caller used. Both HTTP and HTTPS are in use while TLS is being
/// enabled.
pub(super) fn scheme(caller: &Caller) -> &'static str {
    if *caller.principal() == Principal::Plain { "http" } else { "https" }
}

pub(super) fn text(status: StatusCode, message: String) -> Response<Body> {
    let mut page = Response::new(Body::new(message));
    *page.status_mut() = status;
    page
}

pub(super) fn json_page(document: String) -> Response<Body> {
    let mut page = text(StatusCode::OK, document);
    page.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    page
}

/// Parses the parameters `state=N`. Without any, removed stores are omitted.
fn requested_states(query: &str) -> Option<Vec<StoreState>> {
    let numbers = query.split('&').filter_map(|parameter| parameter.strip_prefix("state="));
    let states = numbers.map(|number| StoreState::try_from(number.parse::<i32>().ok()?).ok());
    let states: Vec<_> = states.collect::<Option<_>>()?;
    Some(if states.is_empty() { vec![StoreState::Up, StoreState::Offline] } else { states })
}

fn state_of(entry: &StoreStatus) -> StoreState {
    match entry.state.as_str() {
        store_state::LEAVING => StoreState::Offline,
        store_state::LEFT => StoreState::Tombstone,
        _ => StoreState::Up,
    }
}

fn store(entry: &StoreStatus, status: &StatusResponse) -> Value {
    let (store, last) =
        (entry.store.clone().unwrap_or_default(), entry.last.clone().unwrap_or_default());
    let name = format!("s{}", store.id);
    let is_silent =
        status.conditions.iter().any(|it| it.process == name && it.kind == STORE_SILENT);
    let state_name = match entry.state.as_str() {
        store_state::UP if !is_silent => "Up",
        store_state::DOWN => "Down",
        store_state::LEAVING => "Offline",
        store_state::LEFT => "Tombstone",
        _ => "Disconnected",
    };
    let labels = store.labels.iter().map(|it| json!({ "key": it.key, "value": it.value }));
    let heartbeat = SystemTime::now().checked_sub(Duration::from_millis(entry.silent_ms));
    let heartbeat = heartbeat.filter(|at| entry.last.is_some() && *at >= SystemTime::UNIX_EPOCH);
    json!({
        "store": {
            "id": store.id,
            "address": store.address,
            "peer_address": store.address,
            "status_address": store.status_address,
            "labels": labels.collect::<Value>(),
            "version": store.version,
            "state": i32::from(state_of(entry)),
            "node_state": store.node_state,
            "state_name": state_name,
        },
        "status": {
            "capacity": byte_size(last.capacity_bytes),
            "available": byte_size(last.available_bytes),
            "used_size": byte_size(last.used_bytes),
            "leader_count": last.leader_count,
            "region_count": last.region_count,
            "last_heartbeat_ts": heartbeat.map(|at| humantime::format_rfc3339(at).to_string()),
        },
    })
}

/// Formats a size as PD does, with up to four digits: `3.637TiB`.
fn byte_size(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1_024);
    let number = bytes as f64 / 1_024_u64.pow(power) as f64;
    let scale = f64::from(10_u32.pow(3 - (number as u64).max(1).ilog10()));
    let unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize];
    format!("{}{unit}", (number * scale).round() / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_up_to_four_digits() {
        let sizes = [0, 1_023, 1_536, 123_456_789, u64::MAX].map(byte_size);
        assert_eq!(sizes, ["0B", "1023B", "1.5KiB", "117.7MiB", "16EiB"]);
    }

    #[test]
    fn stores_have_the_states_of_pd_and_are_filtered_by_them() {
        let stores = ["Up", "Suspect", "Down", "Leaving", "Left"]
            .map(|state| StoreStatus { state: state.to_owned(), ..Default::default() });
        let status = StatusResponse { stores: stores.to_vec(), ..Default::default() };
        let names = |query| -> Option<Value> {
            let page = PdPage::Stores.render(&status, "http", &requested_states(query)?);
            let stores = page["stores"].as_array()?.iter();
            Some(stores.map(|it| it["store"]["state_name"].clone()).collect())
        };
        assert_eq!(names(""), Some(json!(["Up", "Disconnected", "Down", "Offline"])));
        assert_eq!(names("state=1&state=2"), Some(json!(["Offline", "Tombstone"])));
        assert_eq!([names("state=3"), names("state=Up")], [None, None]);
    }
}
