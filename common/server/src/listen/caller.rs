//! The identity and per-connection state of an RPC's caller.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_budgets::{Budget, ClientId};
use quorate_proto::access::{Permissions, Principal};
use tonic::{Extensions, Status};

use crate::security::Security;

/// Counts of open connections.
#[derive(Debug, Default)]
pub(super) struct ConnectionCounts {
    pub(super) open: Arc<AtomicUsize>,
    /// How many of the open connections are known to come from other nodes of the cluster.
    pub(super) peers: AtomicUsize,
}

/// The limit that a connection counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionClass {
    Client,
    Peer,
    Closed,
}

/// The remote end of a connection. Attached to each of its requests.
#[derive(Debug, Clone)]
pub struct Caller {
    shared: Arc<CallerState>,
    /// Per-connection flags that services may define, such as placement's key encoding hints.
    /// Initially 0.
    pub flags: Arc<AtomicU32>,
    /// The client on whose behalf another node has forwarded the request, or who has logged in.
    origin: Option<Arc<Principal>>,
    /// The address of that client, if the relay has named it.
    pub(crate) origin_address: Option<SocketAddr>,
}

#[derive(Debug)]
struct CallerState {
    address: SocketAddr,
    principal: OnceLock<Principal>,
    security: Arc<Security>,
    class: Mutex<ConnectionClass>,
    counts: Arc<ConnectionCounts>,
    response_quota: OnceLock<Budget>,
    attachments: Mutex<Extensions>,
    is_disconnected: AtomicBool,
    may_stay: AtomicBool,
    /// Wakes the task that serves the connection.
    task: AtomicWaker,
}

impl Caller {
    pub(super) fn new(
        address: SocketAddr,
        counts: Arc<ConnectionCounts>,
        security: Arc<Security>,
    ) -> Self {
        let (principal, response_quota, attachments, is_disconnected, task) = Default::default();
        let class = Mutex::new(ConnectionClass::Client);
        let shared = Arc::new(CallerState {
            address,
            principal,
            security,
            class,
            counts,
            response_quota,
            attachments,
            is_disconnected,
            may_stay: AtomicBool::new(false),
            task,
        });
        Self { shared, flags: Arc::default(), origin: None, origin_address: None }
    }

    /// Returns the caller of a request.
    ///
    /// # Errors
    /// The request did not arrive through an [`Incoming`](super::Incoming) and must not be served.
    pub fn of(extensions: &Extensions) -> Result<&Self, Status> {
        extensions.get().ok_or_else(|| {
            Status::internal(
                "internal error: the request has no connection identity; report this as a bug",
            )
        })
    }

    /// Returns the authenticated identity.
    pub fn principal(&self) -> &Principal {
        self.origin.as_deref().or(self.shared.principal.get()).unwrap_or(&Principal::LacksTls)
    }

    /// Returns the effective caller of a request that this connection forwards for `origin`, or
    /// `None` if it may not forward. Only a connection with a node certificate takes on the
    /// identity `origin`. A plaintext connection keeps its own identity, so that it loses access
    /// once access control roles are configured.
    pub fn on_behalf_of(&self, origin: Principal) -> Option<Self> {
        match self.principal() {
            Principal::Node => {
                let origin = Some(Arc::new(self.security().direct_principal(origin)));
                Some(Self { origin, ..self.clone() })
            }
            Principal::Plain => Some(self.clone()),
            Principal::LacksTls | Principal::LacksCertificate | Principal::Client(_) => None,
        }
    }

    /// Returns the caller of a request that has proved `name` with a password. It is never a node.
    #[must_use]
    pub fn logged_in_as(&self, name: &str) -> Self {
        Self { origin: Some(Arc::new(Principal::Client(vec![name.to_owned()]))), ..self.clone() }
    }

    /// Keeps the connection open although it has no certificate, because it can use a password.
    pub fn keep_open(&self) {
        self.shared.may_stay.store(true, Ordering::Relaxed);
    }

    pub(super) fn may_stay(&self) -> bool {
        self.shared.may_stay.load(Ordering::Relaxed)
    }

    /// Returns the connection's value of type `T`, which is created on first use and dropped after
    /// the connection and its last request.
    pub fn attachment<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        Arc::clone(self.shared.attachments.lock().get_or_insert_default::<Arc<T>>())
    }

    /// Closes the connection, which frees everything that is buffered for it. Returns false if this
    /// was requested before.
    pub fn disconnect(&self) -> bool {
        let is_first = !self.shared.is_disconnected.swap(true, Ordering::AcqRel);
        self.shared.task.wake();
        is_first
    }

    /// Returns true if [`Self::disconnect`] was called. Registers `waker` to be woken by that call.
    pub(super) fn is_disconnected(&self, waker: &Waker) -> bool {
        self.shared.task.register(waker);
        self.shared.is_disconnected.load(Ordering::Acquire)
    }

    /// Returns the caller's current permissions.
    pub fn permissions(&self) -> Permissions {
        self.security().permissions(self.principal().clone())
    }

    /// Returns the security state of the local process.
    pub fn security(&self) -> &Security {
        &self.shared.security
    }

    /// Returns the quota for unread responses, shared by all requests of the connection. The first
    /// call sets its size to `bytes`.
    pub fn response_quota(&self, bytes: usize) -> Budget {
        self.shared.response_quota.get_or_init(|| Budget::new(bytes)).clone()
    }

    /// Returns the names of the client and its connection, also if it calls through a relay.
    pub fn client_id(&self) -> ClientId {
        let (principal, address) = (self.principal(), self.client_address());
        let connection = match matches!(principal, Principal::Client(_) | Principal::Node) {
            true => format!("{principal} at {address}"),
            false => address.to_string(),
        };
        ClientId { caller: principal.to_string().into(), connection: connection.into() }
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.shared.address.ip()
    }

    /// Returns the address of the client, also if it calls through a relay. It proves nothing:
    /// without TLS, anyone can claim to be a relay.
    pub fn client_address(&self) -> SocketAddr {
        let address = self.origin_address.unwrap_or(self.shared.address);
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    /// Marks the connection as another node's, so that it no longer counts as a client.
    pub fn mark_as_peer(&self) {
        let mut class = self.shared.class.lock();
        if *class == ConnectionClass::Client {
            *class = ConnectionClass::Peer;
            self.shared.counts.peers.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn identify(&self, principal: Principal) {
        if *self.shared.principal.get_or_init(|| principal) == Principal::Plain {
            self.security().counters.plain_connections.increment();
        }
    }

    /// Returns true if the connection is encrypted.
    pub fn has_tls(&self) -> bool {
        !matches!(self.principal(), Principal::Plain | Principal::LacksTls)
    }

    /// Returns true if the caller lacks TLS or a certificate that the server requires.
    pub fn is_unauthenticated(&self) -> bool {
        matches!(self.principal(), Principal::LacksTls | Principal::LacksCertificate)
    }

    pub(super) fn is_peer_confirmed(&self) -> bool {
        *self.shared.class.lock() == ConnectionClass::Peer
    }

    pub(super) fn on_closed(&self) {
        let before = std::mem::replace(&mut *self.shared.class.lock(), ConnectionClass::Closed);
        if before == ConnectionClass::Peer {
            self.shared.counts.peers.fetch_sub(1, Ordering::Relaxed);
        }
        if *self.principal() == Principal::Plain {
            self.security().counters.plain_connections.decrement();
        }
        self.shared.counts.open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.principal(), self.address())
    }
}

/// A caller's permissions for a long-lived stream, refreshed when the access rules change. While
/// they are unchanged, a check costs one atomic load.
#[derive(Debug)]
pub struct LivePermissions {
    /// The caller whose permissions are tracked.
    pub caller: Caller,
    generation: u64,
    permissions: Permissions,
    revocations: u64,
}

impl LivePermissions {
    /// Starts tracking a caller's permissions.
    pub fn new(caller: Caller) -> Self {
        Self {
            generation: caller.security().generation(),
            permissions: caller.permissions(),
            revocations: 0,
            caller,
        }
    }

    /// Returns the current permissions.
    pub fn current(&mut self) -> &Permissions {
        if self.generation != self.caller.security().generation() {
            let current = Self::new(self.caller.clone());
            let is_revoked = !current.permissions.reads_all_of(&self.permissions);
            *self = Self { revocations: self.revocations + u64::from(is_revoked), ..current };
        }
        &self.permissions
    }

    /// Returns the number of times that the caller has lost read access to some keys. A request
    /// that was authorized at a lower count may no longer be allowed.
    pub fn revocations(&mut self) -> u64 {
        self.current();
        self.revocations
    }
}
