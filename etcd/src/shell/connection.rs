//! Serves one connection, from its handshake to its shutdown or eviction.
//!
//! gRPC libraries send calls only after the server's HTTP/2 settings have arrived, and use their
//! other endpoints meanwhile. Other HTTP clients send their first request at once. So a gateway that
//! cannot serve withholds its output until it can, or until a request arrives: gRPC clients avoid
//! it, and its status pages still respond. Other clients' calls wait while the gateway is starting.

use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures::{FutureExt as _, future::BoxFuture};
use hyper::{Method, Request, Version, body::Incoming, header::CONTENT_TYPE, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use quorate_proto::limits::SLOWEST_TRANSFER;
use quorate_server::listen::{Connection, StallDetector};
use tokio::time::{sleep, timeout};
use tonic::transport::server::Connected as _;

use super::cork::Corked;
use super::flow::{OPEN_WINDOW, Throttled};
use super::node::Node;
use super::outbound::{Body, GRPC, Protocol, Response};
use super::peer::Peer;
use super::unsent::is_scarce;
use super::{pages, routes};

/// Minimum time for which a client may read nothing while memory is scarce.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of a connection's timer.
const TICK: Duration = Duration::from_secs(2);
/// Time that a gRPC client has to close its side of a finished connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = Corked<Connection>;

pub(super) async fn serve(node: Arc<Node>, connection: Connection) {
    let is_surplus = connection.is_over_limit();
    let peer = Arc::new(Peer::new(Arc::clone(&node), connection.connect_info(), is_surplus));
    node.counters.surplus.add(is_surplus.into());
    node.counters.connections.increment();
    Corked::drive(connection, async |socket| {
        tokio::select! {
            biased;
            () = serve_http(&peer, socket.clone()) => {}
            () = stalled(&peer, &socket) => {
                node.counters.evictions.add(1);
                tracing::warn!(caller = %peer.caller, "closed a connection that did not read its responses");
            }
            () = crowded_out(&peer) => {}
        }
    })
    .await;
    node.counters.connections.decrement();
}

async fn serve_http(peer: &Arc<Peer>, mut socket: Socket) {
    let (node, http) = (&peer.node, http_settings(peer));
    let (is_answered, may_stay) = (AtomicBool::new(false), AtomicBool::new(false));
    let output = socket.clone();
    output.set_muted(true);
    let answer = || {
        if !is_answered.swap(true, Relaxed) {
            output.set_muted(false);
        }
    };
    let service = service_fn(|request| {
        answer();
        // Other HTTP clients would only reconnect, and a health stream reports an outage itself.
        may_stay.store(!is_grpc(&request) || request.uri().path() == routes::HEALTH_WATCH, Relaxed);
        respond(peer, request).map(Ok::<_, Infallible>)
    });
    let cut_off = async {
        if !peer.is_surplus {
            node.await_open(true).await;
            answer();
            node.await_open(false).await;
        }
        if peer.is_surplus || may_stay.load(Relaxed) {
            pending::<()>().await;
        }
    };
    let limited = Arc::clone(peer);
    let throttled = Throttled::new(socket.clone(), Arc::clone(&peer.flow), move || limited.load());
    let mut connection = pin!(http.serve_connection(TokioIo::new(throttled), service));
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = node.stopping() => {}
        () = cut_off => {}
    }
    if !is_answered.load(Relaxed) {
        return;
    }
    // Running calls continue, and the client starts its next ones on another connection.
    connection.as_mut().graceful_shutdown();
    if connection.await.is_ok() && !may_stay.load(Relaxed) {
        // Closing with unread input would reset the connection, and could lose the last responses.
        timeout(LINGER_TIMEOUT, tokio::io::copy(&mut socket, &mut tokio::io::sink())).await.ok();
    }
}

/// Runs the connection's timer until it has stopped reading, and holds memory that others need.
async fn stalled(peer: &Peer, socket: &Socket) {
    let (detector, mut written) = (StallDetector::default(), 0);
    loop {
        sleep(TICK).await;
        peer.flow.on_tick();
        let (before, now) = (std::mem::replace(&mut written, socket.written()), Instant::now());
        match peer.unsent.has_excess() {
            true => detector.record_output(written.wrapping_sub(before), now),
            false => detector.record_idle(),
        }
        if detector.stalled_for(now) >= SEND_TIMEOUT
            && peer.node.backend.get().is_some_and(|it| is_scarce(&it.gateway.context.responses))
        {
            return;
        }
    }
}

/// Keeps a connection without a certificate open while it could log in. Ends if it has not done so,
/// and others need its place.
async fn crowded_out(peer: &Peer) {
    let Peer { node, caller, .. } = peer;
    while caller.is_unauthenticated() && !peer.has_logged_in() {
        sleep(TICK).await;
        if caller.is_unauthenticated() && node.logins.apply_to(caller) {
            caller.keep_open();
            let is_full = node.counters.connections.get() >= node.limits.connections as u64;
            if is_full && !peer.has_logged_in() {
                return;
            }
        }
    }
    pending().await
}

fn respond(peer: &Arc<Peer>, request: Request<Incoming>) -> BoxFuture<'static, Response> {
    let protocol = if is_grpc(&request) {
        Protocol::Grpc
    } else if routes::json_path(request.uri().path()).is_some() {
        Protocol::Json
    } else {
        let mut page = pages::serve(peer, &request);
        // hyper omits the body only in HTTP/1.
        if request.method() == Method::HEAD && request.version() == Version::HTTP_2 {
            *page.body_mut() = Body::default();
        }
        return std::future::ready(page).boxed();
    };
    routes::serve(Arc::clone(peer), protocol, request).boxed()
}

fn is_grpc(request: &Request<Incoming>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|it| it.as_bytes().starts_with(GRPC.as_bytes()))
}

fn http_settings(peer: &Peer) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.http1()
        .timer(TokioTimer::new())
        // This also limits how long a connection may be idle.
        .header_read_timeout(Duration::from_secs(3_600))
        .keep_alive(!peer.is_surplus)
        .max_buf_size(32 << 10)
        .title_case_headers(true);
    http.http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(OPEN_WINDOW)
        // As in `listen::grpc_server`, these two keep h2 from treating a burst as an attack.
        .initial_connection_window_size(32 << 20)
        .max_pending_accept_reset_streams(16_384)
        // The rest of each refused request would count toward this limit, and end the connection.
        .max_local_error_reset_streams(None)
        // Clients are told a lower limit, which grows with their watches and locks.
        .max_concurrent_streams(u32::try_from(4 * peer.node.limits.streams).unwrap_or(u32::MAX))
        .max_send_buf_size(64 << 10)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(SLOWEST_TRANSFER);
    http
}
