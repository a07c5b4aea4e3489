//! The HTTP status pages of a process: `/health`, `/metrics` and the probes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::IncomingStream;
use axum::{Json, Router};
use futures::future::BoxFuture;
use serde::Deserialize;

use crate::browser::{BrowserRefusal, OwnHosts};
use crate::listen::{Caller, Connection, Incoming, ListenerLimits};
use crate::metrics::Exposition;
use crate::security::{Security, authorize_page};

/// The contents of the status pages. Called on a network thread, so methods must be fast.
pub trait StatusPages: Send + Sync + 'static {
    /// Returns the `/health` report. If `regions`, it includes each hosted region.
    fn health(&self, regions: bool) -> serde_json::Value;
    /// Checks whether the process is ready to serve requests.
    ///
    /// # Errors
    /// Returns a human-readable reason if the process is not ready.
    fn ready(&self) -> Result<(), String>;
    /// Asks placement's leader whether the process does its part in all its Raft groups. Called only
    /// if [`Self::ready`] succeeds.
    fn ready_in_cluster(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
    /// Writes all metrics except the generic process and TLS ones.
    fn metrics(&self, page: &mut Exposition);
    /// Returns whether `health` and `metrics` may take long, so that they need a blocking thread.
    fn may_block(&self) -> bool {
        false
    }
    /// Returns additional routes. Called once, on the runtime that serves them.
    fn routes(&self) -> Router {
        Router::new()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HealthQuery {
    regions: u8,
}

type SharedPages = Arc<dyn StatusPages>;

/// Serves the pages until `stop` resolves, or the future is dropped.
///
/// # Errors
/// The socket cannot be registered with the runtime.
pub async fn serve_pages(
    listener: std::net::TcpListener,
    pages: Arc<dyn StatusPages>,
    security: &Arc<Security>,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let is_on_loopback = listener.local_addr()?.ip().to_canonical().is_loopback();
    let listener =
        StatusListener(Incoming::new(listener, ListenerLimits::for_status_pages(), security)?);
    let router = Router::new()
        .route("/health", get(health))
        .route("/metrics", get(metrics))
        // TiKV's liveness probe.
        .route("/status", get(async || StatusCode::OK))
        .with_state(Arc::clone(&pages))
        .merge(pages.routes())
        .merge(super::probes::routes(pages))
        .layer(middleware::from_fn_with_state(is_on_loopback, authorize));
    axum::serve(listener, router.into_make_service_with_connect_info::<Caller>())
        .with_graceful_shutdown(stop)
        .await
}

async fn authorize(
    State(is_on_loopback): State<bool>,
    caller: ConnectInfo<Caller>,
    request: Request,
    next: Next,
) -> Response {
    // Elsewhere the clients' names for this process are unknown, and with TLS the browser checks them.
    let checks_host = is_on_loopback && !caller.has_tls();
    if let Err(refusal) = check_browser(&request, checks_host) {
        return (StatusCode::FORBIDDEN, format!("{refusal}\n")).into_response();
    }
    match authorize_page(&caller, request.uri().path()) {
        Ok(()) => next.run(request).await,
        Err(refusal) => refusal.into_response(),
    }
}

/// Refuses a request of another site's page, unless it is for a page that monitors poll under any
/// host name. Those pages show no keys.
fn check_browser(request: &Request, checks_host: bool) -> Result<(), BrowserRefusal> {
    let lists_regions =
        || Query::<HealthQuery>::try_from_uri(request.uri()).is_ok_and(|query| query.regions != 0);
    let has_data = match request.uri().path() {
        "/live" | "/ready" | "/status" | "/metrics" => return Ok(()),
        "/health" if !lists_regions() => return Ok(()),
        "/health" => true,
        // Other sites may link to the console itself.
        path => path.starts_with("/console/api/"),
    };
    let hosts = OwnHosts::of_process();
    if checks_host {
        hosts.check_host(request.headers())?;
    }
    if has_data { hosts.check_site(request.headers()) } else { Ok(()) }
}

impl Connected<IncomingStream<'_, StatusListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, StatusListener>) -> Self {
        tonic::transport::server::Connected::connect_info(stream.io())
    }
}

/// Adapts [`Incoming`], with its connection limit and idle timeout, to axum.
struct StatusListener(Incoming);

impl axum::serve::Listener for StatusListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.0.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

async fn health(State(pages): State<SharedPages>, Query(options): Query<HealthQuery>) -> Response {
    render(pages.may_block(), move || Json(pages.health(options.regions != 0)).into_response())
        .await
}

async fn metrics(caller: ConnectInfo<Caller>, State(pages): State<SharedPages>) -> Response {
    render(pages.may_block(), move || {
        let mut page = Exposition::default();
        pages.metrics(&mut page);
        caller.security().write_metrics(&mut page);
        page.add_process_metrics();
        ([("content-type", prometheus::TEXT_FORMAT)], page.finish()).into_response()
    })
    .await
}

/// Builds a page, on a blocking thread only if needed: a hung disk can occupy all of a store's
/// blocking threads.
async fn render(may_block: bool, page: impl FnOnce() -> Response + Send + 'static) -> Response {
    if !may_block {
        return page();
    }
    // Build one page at a time, because the thread keeps running if its client disconnects.
    static BUILDING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let building = BUILDING.lock().await;
    let build = move || {
        let _building = building;
        page()
    };
    let built = tokio::task::spawn_blocking(build).await;
    built.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}
