//! The status pages: etcd's version and health checks, Quorate's probes, and the metrics.

use hyper::{Method, Request, StatusCode, body::Incoming};
use quorate_proto::access::AccessRole;
use quorate_server::browser::OwnHosts;
use quorate_server::metrics::Exposition;
use quorate_server::security::authorize_page;
use serde_json::json;
use tonic::Code;

use super::node::Node;
use super::outbound::{JSON, Response, page};
use super::peer::Peer;
use super::routes::ROUTES;
use crate::core::error::{Error, Result};
use crate::core::members::ETCD_VERSION;

const TEXT: &str = "text/plain; charset=utf-8";

pub(super) fn serve(peer: &Peer, request: &Request<Incoming>) -> Response {
    if let Err(refusal) = OwnHosts::of_process().check_origin(request.headers()) {
        return page(StatusCode::FORBIDDEN, TEXT, format!("{refusal}\n"));
    }
    let method = request.method();
    let uri = request.uri();
    let (node, path) = (&*peer.node, uri.path());
    // Apart from the metrics, the pages tell no more than the probes of other processes.
    if let Err((status, text)) =
        authorize_page(&peer.caller, if path == "/metrics" { path } else { "/ready" })
    {
        return page(status, TEXT, text);
    }
    let has = |option| uri.query().is_some_and(|query| query.split('&').any(|it| it == option));
    let may_see_reason = peer.caller.permissions().has(AccessRole::Monitor);
    let state = node.health().map_err(|error| {
        if may_see_reason { error } else { Error::NotServing("not ready".into()) }
    });
    let response = match path {
        "/version" => {
            let version = ETCD_VERSION;
            let text = json!({ "etcdserver": version, "etcdcluster": version, "storage": version });
            page(StatusCode::OK, JSON, text.to_string())
        }
        // This is etcd's older liveness probe, which must pass without a quorum.
        "/health" if has("serializable=true") => health(Ok(())),
        "/health" => health(state),
        "/live" | "/livez" => probe(Ok(())),
        "/ready" if has("local=1") && waits_for_operator(node) => probe(Ok(())),
        "/ready" | "/readyz" => probe(state),
        "/metrics" => page(StatusCode::OK, prometheus::TEXT_FORMAT, metrics(peer)),
        _ => return page(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
    };
    if method != Method::GET && method != Method::HEAD {
        return page(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
    }
    response
}

fn waits_for_operator(node: &Node) -> bool {
    let service = node.backend().map(|backend| backend.gateway.context.revisions());
    matches!(service, Ok(Err(Error::NotServing(_))))
}

fn health(state: Result<()>) -> Response {
    let reason = state.as_ref().err().map(Error::to_string).unwrap_or_default();
    let text = json!({ "health": state.is_ok().to_string(), "reason": reason });
    page(probe(state).status(), TEXT, text.to_string())
}

fn probe(state: Result<()>) -> Response {
    match state {
        Ok(()) => page(StatusCode::OK, TEXT, "ok\n"),
        Err(error) => page(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{error}\n")),
    }
}

fn metrics(Peer { node, caller, .. }: &Peer) -> String {
    let mut page = Exposition::default();
    page.gauge(
        "quorate_etcd_serving",
        "1 if the gateway serves and reaches its cluster.",
        u8::from(node.health().is_ok()),
    );
    page.labeled_histogram(
        "quorate_etcd_request_seconds",
        "Time until a call's response, the start of its stream, or its client giving up.",
        "method",
        ROUTES.iter().zip(&node.durations).map(|(route, durations)| (route.name(), durations)),
    );
    let mut failures =
        page.labeled_counter("quorate_etcd_failures_total", "Failed calls, by gRPC status code.");
    for (code, count) in node.failures.lock().iter() {
        failures.sample(&[("code", code)], *count);
    }
    if let Ok(backend) = node.backend() {
        let (gateway, limits) = (&backend.gateway, node.limits);
        let watches = gateway.watches.stats();
        let resources = [
            ("queue_bytes", node.queue.used(), node.queue.capacity()),
            ("upload_bytes", node.uploads.used(), node.uploads.capacity()),
            ("request_bytes", node.requests.used(), limits.request_bytes),
            ("backlog_bytes", node.backlog.used(), node.backlog.capacity()),
            ("response_bytes", gateway.context.responses.used(), limits.response_bytes),
            ("event_bytes", watches.buffered_bytes, limits.ring_bytes),
            ("streams", node.streams.used(), limits.streams),
            ("watchers", watches.watchers, limits.watchers),
            ("leases", gateway.leases.count(), limits.leases),
        ];
        let mut family = page.labeled_gauge(
            "quorate_etcd_used",
            "Use of queue_bytes, upload_bytes, request_bytes, backlog_bytes, response_bytes, event_bytes, streams, watchers and leases.",
        );
        resources.iter().for_each(|(name, used, _)| family.sample(&[("resource", name)], *used));
        let mut family = page.labeled_gauge("quorate_etcd_limit", "The limit of each resource.");
        resources.iter().for_each(|(name, _, limit)| family.sample(&[("resource", name)], *limit));
        page.gauge(
            "quorate_etcd_catching_up",
            "Watchers that read older events from the stores.",
            watches.catching_up,
        );
        page.gauge(
            "quorate_etcd_watch_revision",
            "The revision up to which the gateway has all events.",
            watches.resolved as f64,
        );
        page.counter("quorate_etcd_events_total", "Events sent to watchers.", watches.events_sent);
        page.counter(
            "quorate_etcd_expired_leases_total",
            "Expired leases that this gateway has revoked.",
            gateway.leases.expired_total(),
        );
        page.counter(
            "quorate_etcd_chained_transactions_total",
            "Transactions that committed together with others on a shared key.",
            gateway.kv.chained_total(),
        );
    }
    add_standard_metrics(node, &mut page);
    node.counters.write(&mut page);
    caller.security().write_metrics(&mut page);
    page.add_process_metrics();
    page.finish()
}

/// Adds those metrics of etcd's standard alerts that mean the same here.
fn add_standard_metrics(node: &Node, page: &mut Exposition) {
    page.gauge(
        "etcd_server_has_leader",
        "The same as quorate_etcd_serving.",
        u8::from(node.health().is_ok()),
    );
    if let Ok(backend) = node.backend() {
        backend.quota.write_metrics(page);
    }
    let durations = ROUTES.iter().zip(&node.durations).filter(|(route, _)| !route.waits);
    page.histogram_with_labels(
        "grpc_server_handling_seconds",
        "Time until a unary call is answered or abandoned, except for Lock and Campaign.",
        durations.filter_map(|(route, durations)| Some((route.grpc_labels()?, durations))),
    );
    let mut handled =
        page.labeled_counter("grpc_server_handled_total", "Answered and abandoned unary calls.");
    for (route, answers) in ROUTES.iter().zip(&node.answers) {
        let Some([method, service, kind]) = route.grpc_labels() else { continue };
        for (code, count) in (0..).map(Code::from_i32).zip(answers) {
            // Go spells two codes differently.
            let name = format!("{code:?}").replace("Ok", "OK").replace("Cancelled", "Canceled");
            if code == Code::Ok || count.get() > 0 {
                handled.sample(&[("grpc_code", &name), method, service, kind], count.get());
            }
        }
    }
}
