//! Who makes a call, and what that name may do. A certificate proves the name for a whole
//! connection, and a token for one call.

use std::future::pending;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quorate_client::OnBehalf;
use quorate_proto::access::{ANONYMOUS, AccessDenial, AccessRole, Permissions, Principal};
use quorate_server::listen::{Caller, LivePermissions};

use super::node::Node;
use crate::core::access::{Guarded, authorize, authorize_key, granted_until};
use crate::core::error::{Code, Error, Result};
use crate::core::passwords::Login;

/// The leases of one call whose keys are checked at the same time.
const CONCURRENT_CHECKS: usize = 64;

/// A name on one connection.
pub(super) struct User {
    node: Arc<Node>,
    caller: Caller,
    pub(super) login: Option<Login>,
    permissions: Mutex<LivePermissions>,
    /// The client without roles and with them.
    clients: [OnBehalf; 2],
}

impl User {
    /// Creates the user of a login, or else of the connection's certificate. The TLS handshake must
    /// have ended.
    pub(super) fn new(node: &Arc<Node>, connection: &Caller, login: Option<Login>) -> Arc<Self> {
        let caller = match &login {
            Some(login) => connection.logged_in_as(login.account.name()),
            None => connection.clone(),
        };
        let named = |has_roles| OnBehalf::of(caller.client_id().for_sharing(has_roles));
        let clients = [false, true].map(named);
        let permissions = Mutex::new(LivePermissions::new(caller.clone()));
        Arc::new(Self { node: Arc::clone(node), caller, login, permissions, clients })
    }

    /// Returns the client whose share the user's requests use, here and in the stores.
    pub(super) fn client(&self) -> &OnBehalf {
        &self.clients[usize::from(self.caller.security().has_roles())]
    }

    /// Runs a check on the current permissions. A denial's details go to the audit log.
    pub(super) fn check<T>(
        &self,
        check: impl FnOnce(&Permissions) -> Result<T, AccessDenial>,
    ) -> Result<T> {
        self.login.iter().try_for_each(|login| self.node.logins.extend(login))?;
        let checked = check(self.permissions.lock().current());
        checked.map_err(|denial| {
            self.caller.security().record_denial(&self.caller, &denial);
            match denial {
                AccessDenial::Pending => Error::NotServing(denial.to_string()),
                AccessDenial::Unauthenticated(_) | AccessDenial::Forbidden(_)
                    if self.must_log_in() =>
                {
                    Error::UserEmpty
                }
                AccessDenial::Unauthenticated(text) => {
                    Error::Other(Code::Unauthenticated, text.into())
                }
                AccessDenial::Forbidden(_) => Error::PermissionDenied,
            }
        })
    }

    /// Returns true if the user has proved no name, and a password could prove one.
    fn must_log_in(&self) -> bool {
        let has_name = match self.caller.principal() {
            Principal::Client(names) => names.iter().any(|name| name != ANONYMOUS),
            Principal::Node => true,
            Principal::Plain | Principal::LacksTls | Principal::LacksCertificate => false,
        };
        !has_name && self.node.logins.apply_to(&self.caller)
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
        let granted = |key: &[u8]| granted_until(self.permissions.lock().current(), role, key);
        match self.node.backend()?.gateway.leases.first_key_outside(lease, &granted).await? {
            Some(key) => self.check(|held| authorize_key(held, role, &key)),
            None => Ok(()),
        }
    }

    /// Returns the number of times that the user has lost read access to some keys.
    pub(super) fn revocations(&self) -> u64 {
        self.permissions.lock().revocations()
    }

    /// Fails if the user's password has changed, or it has lost read access to some keys since it
    /// had `revocations`.
    pub(super) fn check_revocations(&self, revocations: u64) -> Result<()> {
        if self.login.as_ref().is_some_and(|login| !self.node.logins.is_current(login)) {
            return Err(Error::LoggedOut);
        }
        if self.revocations() == revocations {
            return Ok(());
        }
        // Clients reconnect after this code, and resume the watches that are still allowed.
        let text = "a role of this client was revoked; open the stream again";
        Err(Error::Other(Code::Unavailable, text.into()))
    }

    /// Waits until the user's password changes.
    pub(super) async fn logged_out(&self) {
        match &self.login {
            Some(login) => self.node.logins.ended(login).await,
            None => pending().await,
        }
    }
}
