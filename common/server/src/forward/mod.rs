//! Relays calls to another store or placement member, for callers that cannot reach it
//! (`docs/design/routing.md#relays`).
//!
//! The relay copies HTTP/2 bodies without decoding them, so unary calls and streams work alike and
//! flow control reaches from end to end. It dials only the servers that its [`ForwardingPolicy`]
//! names. It adds the caller's identity, which the target trusts only from a node and authorizes
//! like a direct call. A call is never relayed twice. Its status is the target's, or the refusal
//! that the target would send; only an unreachable target makes it `UNAVAILABLE`.
//!
//! Each client connection has its own connection to a target. A shared one would let a client that
//! does not read use up the flow control window and the target's response quota for all other
//! clients, and would mix the state that the target keeps per connection.

mod bodies;

use std::collections::BTreeMap;
use std::error::Error as _;
use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use parking_lot::Mutex;
use quorate_proto::access::{Principal, Requirement};
use quorate_proto::forwarding::{FORWARD_TO, FORWARDED, PADDING};
use quorate_proto::tls::{endpoint, with_causes};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::{Status, TimeoutExpired};
use tower::layer::layer_fn;
use tower::{Layer, Service};

use self::bodies::{Refusal, unreachable_target};
use crate::listen::Caller;

/// The metadata key with which TiKV's clients name the target store.
pub const TIKV_FORWARDED_HOST: &str = "tikv-forwarded-host";
/// The metadata key that names the client of a relayed call, as an [`OriginalCaller`] in JSON.
const FORWARDED_FOR: &str = "quorate-forwarded-for";
/// The metadata key with that client's `IP:PORT`.
const FORWARDED_FROM: &str = "quorate-forwarded-from";
/// Bytes of responses that a relay buffers for one call and for one connection.
const CALL_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A silent target is pinged after this time, and disconnected after the same time again.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Decides which calls a process relays.
pub trait ForwardingPolicy: Send + Sync {
    /// Returns the connection on which to relay an authorized request, or `None` to serve it here.
    ///
    /// # Errors
    /// The request asks for forwarding that is not possible.
    fn upstream(&self, request: &mut Request<Body>) -> Result<Option<Arc<Upstream>>, Status>;
}

/// Serves the calls for this process with `S`, and relays the others.
#[derive(Clone)]
pub struct Forwarding<S> {
    local: S,
    policy: Arc<dyn ForwardingPolicy>,
}

/// Opens a limited number of [`Upstream`]s.
pub struct Upstreams {
    permits: Arc<Semaphore>,
    at_limit: Status,
}

/// The connection to a target that belongs to one client connection.
pub struct Upstream {
    /// The connection, which opens on first use.
    pub channel: Channel,
    address: String,
    _permit: OwnedSemaphorePermit,
}

/// The upstreams of one client connection, by slot. They close with it.
type OpenUpstreams = Mutex<BTreeMap<u64, Arc<Upstream>>>;

/// An authenticated [`Principal`] on the wire.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OriginalCaller {
    /// A caller without TLS.
    Plain,
    Client(Vec<String>),
    Node,
}

impl<S> Forwarding<S> {
    /// Wraps the services of a process.
    pub fn new(local: S, policy: Arc<dyn ForwardingPolicy>) -> Self {
        Self { local, policy }
    }

    /// Returns the layer for a server builder. It must be added after the authorization layer.
    pub fn layer(policy: Arc<dyn ForwardingPolicy>) -> impl Layer<S, Service = Self> + Clone {
        layer_fn(move |local| Self::new(local, Arc::clone(&policy)))
    }
}

impl<S> Service<Request<Body>> for Forwarding<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Send, Future: Send> + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.local.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // A caller that reaches this process at another address than the advertised one cannot know
        // whether it is the relay or the target.
        let names_target = request.headers().contains_key(FORWARD_TO);
        Either::Right(match self.policy.upstream(&mut request) {
            Ok(None) => {
                let padding = request.headers_mut().remove(PADDING);
                let response = self.local.call(request);
                if padding.is_none() && !names_target {
                    return Either::Left(response);
                }
                Box::pin(async move {
                    let mut response = response.await?;
                    if let Some(padding) = padding {
                        response.headers_mut().insert(PADDING, padding);
                    }
                    if names_target {
                        response.headers_mut().insert(FORWARDED, HeaderValue::from_static("1"));
                    }
                    Ok(response)
                })
            }
            Ok(Some(upstream)) => Box::pin(async move {
                Ok(upstream.relay(request).await.unwrap_or_else(Status::into_http))
            }),
            Err(status) => Box::pin(ready(Ok(status.into_http()))),
        })
    }
}

impl Upstreams {
    /// Allows `limit` connections. Calls that need another one fail with `at_limit`.
    pub fn new(limit: usize, at_limit: Status) -> Self {
        Self { permits: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))), at_limit }
    }

    /// Returns the caller's connection to `address`. It replaces one to another address in the same
    /// `slot`, which is usually the target's id.
    ///
    /// # Errors
    /// The limit is reached, or the address is invalid.
    pub fn get(
        &self,
        caller: &Caller,
        slot: u64,
        address: String,
    ) -> Result<Arc<Upstream>, Status> {
        let open = caller.attachment::<OpenUpstreams>();
        let mut open = open.lock();
        if let Some(upstream) = open.get(&slot).filter(|it| it.address == address) {
            return Ok(Arc::clone(upstream));
        }
        open.remove(&slot);
        let permit =
            Arc::clone(&self.permits).try_acquire_owned().map_err(|_| self.at_limit.clone())?;
        let endpoint = endpoint(&address)
            .map_err(|error| transport_failure(&address, &error))?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(CALL_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        let channel = caller.security().dialer().connect_lazy(&endpoint);
        let upstream = Arc::new(Upstream { channel, address, _permit: permit });
        open.insert(slot, Arc::clone(&upstream));
        Ok(upstream)
    }
}

impl Upstream {
    async fn relay(&self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let caller = Caller::of(request.extensions())?;
        let origin = forwarded_for_header(caller.principal())?;
        if let Ok(address) = HeaderValue::try_from(caller.client_address().to_string()) {
            request.headers_mut().insert(FORWARDED_FROM, address);
        }
        request.extensions_mut().clear();
        request.headers_mut().insert(FORWARDED_FOR, origin);
        request.headers_mut().insert(FORWARDED, HeaderValue::from_static("1"));
        let (mut channel, refusal) = (self.channel.clone(), Refusal::default());
        let request = request.map(|body| refusal.observe(body));
        let failed = |error| refusal.or_else(|| transport_failure(&self.address, &error));
        poll_fn(|cx| channel.poll_ready(cx)).await.map_err(failed)?;
        let mut response = channel.call(request).await.map_err(failed)?;
        response.headers_mut().insert(FORWARDED, HeaderValue::from_static("1"));
        Ok(refusal.complete(response, self.address.clone()))
    }
}

/// Removes the metadata `key`, and returns the address in it unless that is empty or `own_address`.
pub fn take_target(request: &mut Request<Body>, key: &str, own_address: &str) -> Option<String> {
    let target =
        request.headers_mut().remove(key).filter(|it| !it.is_empty() && it != own_address)?;
    Some(String::from_utf8_lossy(target.as_bytes()).into_owned())
}

/// Replaces the caller of a relayed request by the original one.
pub(crate) fn restore_caller(request: &mut Request<Body>) -> Result<(), Status> {
    let headers = request.headers_mut();
    let Some(origin) = headers.remove(FORWARDED_FOR) else { return Ok(()) };
    if headers.contains_key(FORWARD_TO) || headers.contains_key(TIKV_FORWARDED_HOST) {
        return Err(Status::invalid_argument("cannot forward a call twice"));
    }
    let address = headers.remove(FORWARDED_FROM).and_then(|it| it.to_str().ok()?.parse().ok());
    let mut caller = original_caller(Caller::of(request.extensions())?, &origin)?;
    caller.origin_address = address;
    request.extensions_mut().insert(caller);
    Ok(())
}

/// Returns the status of a call that got no response from the target.
fn transport_failure(address: &str, error: &tonic::transport::Error) -> Status {
    // The channel enforces the caller's `grpc-timeout`, for which a server sends this status.
    match error.source().and_then(|cause| cause.downcast_ref::<TimeoutExpired>()) {
        Some(expired) => Status::cancelled(expired.to_string()),
        None => unreachable_target(address, &with_causes(error.to_string(), error)),
    }
}

/// Returns the value of [`FORWARDED_FOR`] for a client.
fn forwarded_for_header(client: &Principal) -> Result<HeaderValue, Status> {
    let origin = match client {
        Principal::Plain => OriginalCaller::Plain,
        Principal::Client(names) => OriginalCaller::Client(names.clone()),
        Principal::Node => OriginalCaller::Node,
        Principal::LacksTls | Principal::LacksCertificate => {
            return Err(Status::unauthenticated(format!("cannot forward a call from {client}")));
        }
    };
    let value = serde_json::to_vec(&origin).ok().and_then(|json| json.try_into().ok());
    value.ok_or_else(|| Status::invalid_argument("cannot encode certificate names as a header"))
}

/// Returns the caller that `relay` has named in [`FORWARDED_FOR`].
fn original_caller(relay: &Caller, origin: &HeaderValue) -> Result<Caller, Status> {
    let origin = match serde_json::from_slice(origin.as_bytes()) {
        Ok(OriginalCaller::Plain) => Principal::Plain,
        Ok(OriginalCaller::Client(names)) => Principal::Client(names),
        Ok(OriginalCaller::Node) => Principal::Node,
        Err(error) => return Err(Status::invalid_argument(format!("{FORWARDED_FOR}: {error}"))),
    };
    let Some(caller) = relay.on_behalf_of(origin) else {
        let denial = relay.permissions().check(Requirement::Node).err();
        denial.iter().for_each(|denial| relay.security().record_denial(relay, denial));
        return Err(Status::permission_denied(format!("only nodes may send {FORWARDED_FOR}")));
    };
    match caller.permissions().check(Requirement::Authenticated) {
        Ok(()) => Ok(caller),
        Err(denial) => {
            caller.security().record_denial(&caller, &denial);
            Err(Status::unauthenticated(denial.to_string()))
        }
    }
}
