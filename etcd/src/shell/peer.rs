//! The state of one connection: its users, and its shares of the gateway's budgets.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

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
    /// Whether its last login has failed. Nothing counts the failures of a name, which would let
    /// anyone lock it out.
    has_failed_login: AtomicBool,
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
            node,
            caller,
            is_surplus,
            watchers: OnceLock::new(),
            unsent: Unsent::new(),
            has_failed_login: AtomicBool::new(false),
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
        let peer = Arc::clone(self);
        let on_failure = move || {
            peer.node.counters.failed_logins.add(1);
            peer.has_failed_login.store(true, Relaxed);
        };
        let logins = &self.node.logins;
        let token =
            logins.log_in(&self.caller, self.login_group(), name, password, on_failure).await?;
        self.has_failed_login.store(false, Relaxed);
        Ok(token)
    }

    /// Returns the share of memory for this connection's logins.
    pub(super) fn login_memory(&self) -> Budget {
        self.node.login_memory.share_of(Some(&self.login_group()))
    }

    /// Names the connections whose logins have one share of the memory and of the turns.
    ///
    /// A stranger can open many connections, so shares go by address. Behind a proxy, guessers have
    /// the same address as other clients, so the connections that have failed form a group of their
    /// own.
    fn login_group(&self) -> String {
        format!("{} {}", self.caller.client_address().ip(), self.has_failed_login.load(Relaxed))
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
