//! Relays calls with the metadata `tikv-forwarded-host` to the store at that address, for clients
//! that cannot reach it.
//!
//! The relay copies HTTP/2 bodies without decoding them, so unary calls and `BatchCommands` work
//! alike and flow control reaches from end to end. It dials only stores that are registered with
//! placement. It replaces that metadata with the client's identity, which the target trusts only
//! from a node and authorizes like a direct call. A call that carries an identity is never relayed
//! again.
//!
//! Each client connection has its own connection to a target. A shared one would let a client that
//! does not read use up the flow control window and the target's response quota for all other
//! clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::node::AddressResolver;
use quorate_proto::NodeId;
use quorate_proto::access::{Principal, Requirement};
use quorate_proto::tls::{endpoint, with_causes};
use quorate_server::listen::Caller;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::transport::Channel;

use crate::addresses::AddressBook;

/// The metadata key that names the target store, by the address that placement gives to clients.
const FORWARDED_HOST: &str = "tikv-forwarded-host";
/// The metadata key that names the client of a relayed call, as an [`OriginalCaller`] in JSON.
const FORWARDED_FOR: &str = "quorate-forwarded-for";
/// The first cluster version in which all stores read [`FORWARDED_FOR`]. An older store would serve
/// the call with the relaying store's permissions instead of the client's.
const FORWARDING_SINCE: u32 = 11;
/// The store opens at most `limits.connections` divided by this many relay connections.
const RELAY_LIMIT_DIVISOR: usize = 4;
/// Bytes of responses that a relay buffers for one call and for one connection.
const CALL_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A silent target is pinged after this time, and disconnected after the same time again.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Serves the calls for this store with `S`, and relays the others.
#[derive(Clone)]
pub(crate) struct Forwarding<S> {
    local: S,
    relay: Arc<CallRelay>,
}

struct CallRelay {
    own_address: String,
    addresses: Arc<AddressBook>,
    connection_permits: Arc<Semaphore>,
}

/// The relay connections that are open for one client connection. They close with it.
#[derive(Default)]
struct RelayConnections(Mutex<BTreeMap<NodeId, RelayConnection>>);

struct RelayConnection {
    address: String,
    channel: Channel,
    _permit: OwnedSemaphorePermit,
}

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
    /// Wraps the service of the store at `own_address`, whose connection limit is `connections`.
    pub(crate) fn new(
        local: S,
        own_address: String,
        addresses: Arc<AddressBook>,
        connections: usize,
    ) -> Self {
        let max = connections.div_ceil(RELAY_LIMIT_DIVISOR).min(Semaphore::MAX_PERMITS);
        let connections = Arc::new(Semaphore::new(max));
        Self {
            local,
            relay: Arc::new(CallRelay { own_address, addresses, connection_permits: connections }),
        }
    }
}

impl<S: NamedService> NamedService for Forwarding<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Forwarding<S>
where
    S: Service<Request<Body>, Error = Infallible, Future = BoxFuture<Response<Body>, Infallible>>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.local.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.relay.route(&mut request) {
            Ok(None) => self.local.call(request),
            Ok(Some((target, mut channel))) => Box::pin(async move {
                let relayed = async {
                    poll_fn(|cx| channel.poll_ready(cx)).await?;
                    channel.call(request).await
                };
                Ok(relayed.await.unwrap_or_else(|error| {
                    let reason = with_causes(error.to_string(), &error);
                    Status::unavailable(format!("cannot forward to {target}: {reason}")).into_http()
                }))
            }),
            Err(status) => Box::pin(ready(Ok(status.into_http()))),
        }
    }
}

impl CallRelay {
    /// Prepares a request for its next hop. Returns the target's address and a channel to it, or
    /// `None` if this store serves it.
    fn route(&self, request: &mut Request<Body>) -> Result<Option<(String, Channel)>, Status> {
        let headers = request.headers_mut();
        let target = headers.remove(FORWARDED_HOST);
        let target = target.filter(|it| !it.is_empty() && *it != self.own_address);
        match (target, headers.remove(FORWARDED_FOR)) {
            (None, None) => Ok(None),
            (None, Some(origin)) => {
                let caller = original_caller(Caller::of(request.extensions())?, &origin)?;
                request.extensions_mut().insert(caller);
                Ok(None)
            }
            (Some(target), None) => {
                let target = String::from_utf8_lossy(target.as_bytes()).into_owned();
                let extensions = std::mem::take(request.extensions_mut());
                let caller = Caller::of(&extensions)?;
                request
                    .headers_mut()
                    .insert(FORWARDED_FOR, forwarded_for_header(caller.principal())?);
                let channel = self.channel(caller, &target)?;
                Ok(Some((target, channel)))
            }
            (Some(_), Some(_)) => Err(Status::invalid_argument("cannot forward a call twice")),
        }
    }

    fn channel(&self, caller: &Caller, target: &str) -> Result<Channel, Status> {
        let cluster = &self.addresses.cluster;
        if cluster.version() < FORWARDING_SINCE {
            return Err(Status::failed_precondition(format!(
                "forwarding needs the whole cluster to run this version; upgrade all servers, then run \
                 `quorate settings set cluster_version={FORWARDING_SINCE}`"
            )));
        }
        let store = cluster.store_at(target).and_then(|node| Some((node, cluster.address(node)?)));
        let Some((node, address)) = store else {
            return Err(Status::failed_precondition(format!(
                "{FORWARDED_HOST} {target:?} is not the address of a store of this cluster"
            )));
        };
        let open = caller.attachment::<RelayConnections>();
        let mut open = open.0.lock();
        if let Some(connection) = open.get(&node).filter(|it| it.address == address) {
            return Ok(connection.channel.clone());
        }
        open.remove(&node);
        let permit = Arc::clone(&self.connection_permits).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(
                "too many forwarded connections: the limit is a quarter of this store's `limits.connections`",
            )
        })?;
        let endpoint = endpoint(&address)
            .map_err(|error| Status::unavailable(format!("cannot forward to {target}: {error}")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(CALL_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        let channel = self.addresses.dialer().connect_lazy(&endpoint);
        open.insert(node, RelayConnection { address, channel: channel.clone(), _permit: permit });
        Ok(channel)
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
        return Err(Status::permission_denied(format!("only stores may send {FORWARDED_FOR}")));
    };
    match caller.permissions().check(Requirement::Authenticated) {
        Ok(()) => Ok(caller),
        Err(denial) => {
            caller.security().record_denial(&caller, &denial);
            Err(Status::unauthenticated(denial.to_string()))
        }
    }
}
