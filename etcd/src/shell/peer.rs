//! The state of one connection: its caller's permissions, and its shares of the gateway's budgets.

use std::sync::{Arc, OnceLock};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quorate_client::OnBehalf;
use quorate_proto::access::{AccessDenial, AccessRole, Permissions};
use quorate_server::listen::{Caller, LivePermissions};

use super::flow::{Flow, Load};
use super::inbound::Line;
use super::node::Node;
use super::unsent::Unsent;
use crate::core::access::{Guarded, authorize, authorize_key, granted_until};
use crate::core::error::{Code, Error, Result};
use crate::core::limits::Budget;

/// The leases of one call whose keys are checked at the same time.
const CONCURRENT_CHECKS: usize = 64;

/// A client's connection.
pub(super) struct Peer {
    pub(super) node: Arc<Node>,
    pub(super) caller: Caller,
    /// Whether it exceeds the limit on connections, and therefore gets only the status pages.
    pub(super) is_surplus: bool,
    pub(super) flow: Arc<Flow>,
    pub(super) queue: Budget,
    /// The share of the queue for requests on streams, which a burst of calls must not fail.
    pub(super) stream_queue: Budget,
    pub(super) uploads: Line,
    pub(super) requests: Line,
    pub(super) backlog: Budget,
    pub(super) streams: Budget,
    /// Created on first use, because a connection may precede the gateway's services.
    pub(super) watchers: OnceLock<Budget>,
    pub(super) unsent: Unsent,
    /// Created on first use, because the caller is known only after the TLS handshake.
    permissions: Mutex<Option<LivePermissions>>,
    /// Likewise: the client without roles and with them.
    clients: OnceLock<[OnBehalf; 2]>,
}

impl Peer {
    pub(super) fn new(node: Arc<Node>, caller: Caller, is_surplus: bool) -> Self {
        Self {
            queue: node.queue.share(),
            uploads: Line::new(&node.uploads),
            requests: Line::new(&node.requests),
            flow: Flow::new(&node.credit),
            stream_queue: node.queue.share(),
            backlog: node.backlog.share(),
            streams: node.streams.share(),
            node,
            caller,
            is_surplus,
            watchers: OnceLock::new(),
            unsent: Unsent::new(),
            permissions: Mutex::default(),
            clients: OnceLock::new(),
        }
    }

    /// Returns the client whose share the connection's requests use, here and in the stores.
    pub(super) fn client(&self) -> &OnBehalf {
        let named = |has_roles| OnBehalf::of(self.caller.client_id().for_sharing(has_roles));
        let clients = self.clients.get_or_init(|| [false, true].map(named));
        &clients[usize::from(self.caller.security().has_roles())]
    }

    pub(super) fn load(&self) -> Load {
        Load {
            is_starting: self.node.is_starting(),
            pressure: self.node.pressure(),
            queued_bytes: self.queue.held(),
            streams: self.streams.held(),
        }
    }

    /// Runs a check on the current permissions. A denial's details go to the audit log.
    pub(super) fn check<T>(
        &self,
        check: impl FnOnce(&Permissions) -> Result<T, AccessDenial>,
    ) -> Result<T> {
        self.with_permissions(|live| check(live.current())).map_err(|denial| {
            self.caller.security().record_denial(&self.caller, &denial);
            match denial {
                AccessDenial::Unauthenticated(text) => {
                    Error::Other(Code::Unauthenticated, text.into())
                }
                AccessDenial::Forbidden(_) => Error::PermissionDenied,
                AccessDenial::Pending => Error::NotServing(denial.to_string()),
            }
        })
    }

    /// Checks the keys of a request, and those of its leases.
    pub(super) async fn authorize(&self, request: &impl Guarded) -> Result<()> {
        let leases = self.check(|permissions| authorize(permissions, request))?;
        if leases.is_empty() {
            return Ok(());
        }
        let checks = Vec::from_iter(leases.into_iter().map(|it| self.authorize_lease(it.0, it.1)));
        stream::iter(checks).buffered(CONCURRENT_CHECKS).try_collect().await
    }

    /// Checks the requests of a batch concurrently, and replaces those that fail with their errors.
    pub(super) async fn authorize_all<T: Guarded>(&self, batch: Vec<Result<T>>) -> Vec<Result<T>> {
        let check = |request: Result<T>| async move {
            let request = request?;
            self.authorize(&request).await.map(|()| request)
        };
        let checks = Vec::from_iter(batch.into_iter().map(check));
        stream::iter(checks).buffered(CONCURRENT_CHECKS).collect().await
    }

    async fn authorize_lease(&self, lease: i64, role: AccessRole) -> Result<()> {
        let granted =
            |key: &[u8]| self.with_permissions(|it| granted_until(it.current(), role, key));
        match self.node.backend()?.gateway.leases.first_key_outside(lease, &granted).await? {
            Some(key) => self.check(|held| authorize_key(held, role, &key)),
            None => Ok(()),
        }
    }

    /// Returns the number of times that the caller has lost read access to some keys.
    pub(super) fn revocations(&self) -> u64 {
        self.with_permissions(LivePermissions::revocations)
    }

    /// Fails if the caller has lost read access to some keys since it had `revocations`.
    pub(super) fn check_revocations(&self, revocations: u64) -> Result<()> {
        if self.revocations() == revocations {
            return Ok(());
        }
        // Clients reconnect after this code, and resume the watches that are still allowed.
        let text = "a role of this client was revoked; open the stream again";
        Err(Error::Other(Code::Unavailable, text.into()))
    }

    fn with_permissions<T>(&self, read: impl FnOnce(&mut LivePermissions) -> T) -> T {
        read(
            self.permissions
                .lock()
                .get_or_insert_with(|| LivePermissions::new(self.caller.clone())),
        )
    }
}
