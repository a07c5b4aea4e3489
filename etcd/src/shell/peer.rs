//! The state of one connection: its users, and its shares of the gateway's budgets.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::access::Requirement;
use quorate_server::listen::Caller;

use super::flow::{Flow, Load};
use super::inbound::Line;
use super::node::Node;
use super::unsent::Unsent;
use super::user::User;
use crate::core::error::{Error, Result};
use crate::core::limits::Budget;

/// A login waits a second for each failure in a row on its connection, up to this many. Nothing
/// counts the failures of a name, which would let anyone lock it out.
const MAX_LOGIN_DELAY_SECONDS: u32 = 3;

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
    /// The share of its address, because a stranger can open many connections.
    pub(super) login_memory: Budget,
    failed_logins: AtomicU32,
    /// Created on first use, because the certificate is known only after the TLS handshake.
    certified: OnceLock<Arc<User>>,
    /// The user of the last valid token.
    logged_in: Mutex<Option<Arc<User>>>,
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
            login_memory: node
                .login_memory
                .share_of(Some(&caller.client_address().ip().to_string())),
            node,
            caller,
            is_surplus,
            watchers: OnceLock::new(),
            unsent: Unsent::new(),
            failed_logins: AtomicU32::new(0),
            certified: OnceLock::new(),
            logged_in: Mutex::default(),
        }
    }

    /// Returns the user of a call. As in etcd, a token takes precedence over the certificate.
    pub(super) async fn user(&self, token: Option<&[u8]>) -> Result<Arc<User>> {
        let login = match token {
            Some(token) => self.node.logins.accept(&self.caller, token).await?,
            None => None,
        };
        let Some(login) = login else { return Ok(Arc::clone(self.certified())) };
        let mut last = self.logged_in.lock();
        let is_same =
            |user: &mut Arc<User>| user.login.as_ref().is_some_and(|it| it.is_same(&login));
        let user = last.take_if(is_same);
        let user = user.unwrap_or_else(|| User::new(&self.node, &self.caller, Some(login)));
        Ok(Arc::clone(last.insert(user)))
    }

    /// Returns true if a call has had a valid token.
    pub(super) fn has_logged_in(&self) -> bool {
        self.logged_in.lock().is_some()
    }

    /// Fails unless the connection may log in.
    pub(super) async fn check_login(&self) -> Result<()> {
        self.node.logins.refresh().await;
        if self.node.logins.apply_to(&self.caller) {
            return Ok(());
        }
        self.certified().check(|permissions| permissions.check(Requirement::AnyRole))?;
        // After this error, a client that was given a password continues without one.
        Err(Error::AuthNotEnabled)
    }

    /// Returns a token for the right password.
    pub(super) async fn log_in(self: &Arc<Self>, name: &str, password: String) -> Result<String> {
        let failures = self.failed_logins.load(Relaxed).min(MAX_LOGIN_DELAY_SECONDS);
        tokio::time::sleep(Duration::from_secs(failures.into())).await;
        let peer = Arc::clone(self);
        let on_failure = move || {
            peer.node.counters.failed_logins.add(1);
            peer.failed_logins.store(failures + 1, Relaxed);
        };
        let token =
            self.node.logins.log_in(&self.caller, failures > 0, name, password, on_failure).await?;
        self.failed_logins.store(0, Relaxed);
        Ok(token)
    }

    fn certified(&self) -> &Arc<User> {
        self.certified.get_or_init(|| User::new(&self.node, &self.caller, None))
    }

    pub(super) fn load(&self) -> Load {
        Load {
            is_starting: self.node.is_starting(),
            pressure: self.node.pressure(),
            queued_bytes: self.queue.held(),
            streams: self.streams.held(),
        }
    }
}
