//! The service that `quorate init` calls: founds a cluster on a node that waits for one.
//!
//! The node first checks its `join` addresses, and founds nothing if one of them has a cluster or
//! is about to found one. It does not wait for addresses that are silent for a few seconds, but
//! names them in its response. A caller that must not take that risk asks them itself first.
//!
//! The other nodes look for the cluster only at their `join` addresses. A node that its own list does
//! not name therefore follows their lists, and founds nothing unless one leads back to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_client::Dialer;
use quorate_commands::init::{CHECK_TIMEOUT, RETRY_MS, send};
use quorate_commands::settings::node_addresses::is_on_loopback;
use quorate_placement::core::driver::node_start::NodeState;
use quorate_proto::access::Requirement;
use quorate_server::listen::Caller;
use quorate_wire::placement::node_init_server::NodeInit;
use quorate_wire::placement::{InitRequest, InitResponse};
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Request, Response, Status};

use super::addresses::is_alias;
use super::context::NodeContext;

/// The number of addresses beyond which the lists of other nodes are not followed.
const MAX_CHECKED: usize = 256;

async fn call(dialer: &Dialer, address: &str, check_for: u64) -> Result<InitResponse, Status> {
    send(dialer.dial(address).await.map_err(Status::unavailable)?, address, check_for).await
}

/// Repeats a check until the other node agrees or objects. One failure proves nothing: a node that
/// has just decided to found a cluster closes its port until its placement member listens.
async fn until_verdict<T, F>(mut check: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    loop {
        match check().await {
            Err(status) if !matches!(status.code(), Code::AlreadyExists | Code::Aborted) => {}
            verdict => return verdict,
        }
        sleep(Duration::from_millis(RETRY_MS.start)).await;
    }
}

/// Implements the `NodeInit` gRPC service.
pub(super) struct InitService {
    node: Arc<NodeContext>,
    /// Held while the node decides.
    deciding: Mutex<()>,
    /// Whether a `join` address is known to lead to this node.
    is_listed: AtomicBool,
    /// Notified once the node is in the state [`NodeState::Founding`].
    pub(super) accepted: Notify,
}

impl InitService {
    pub(super) fn new(node: &Arc<NodeContext>) -> Self {
        let (deciding, accepted) = Default::default();
        let is_listed = AtomicBool::new(node.addresses.is_listed);
        Self { node: Arc::clone(node), deciding, is_listed, accepted }
    }

    fn check_new(&self) -> Result<(), Status> {
        match self.node.is_new() {
            true => Ok(()),
            false => Err(Status::already_exists(format!("{} has a cluster", self.node.address()))),
        }
    }

    fn is_listed(&self) -> bool {
        self.is_listed.load(Ordering::Relaxed)
    }

    /// Asks the other nodes for objections. Returns those that have not responded before `deadline`.
    async fn check_others(&self, deadline: Instant) -> Result<BTreeSet<String>, Status> {
        let (dialer, id) = (&self.node.store.security.dialer(), self.node.id);
        let check = move |address: String| async move {
            let verdict = until_verdict(|| call(dialer, &address, id)).await;
            (address, verdict)
        };
        let mut asked = BTreeSet::from_iter(self.node.addresses.join.clone());
        let mut silent = asked.clone();
        let mut checks = FuturesUnordered::from_iter(asked.clone().into_iter().map(check));
        while let Ok(Some((responder, verdict))) = timeout_at(deadline, checks.next()).await {
            silent.remove(&responder);
            for address in verdict?.join {
                if !self.is_listed() && asked.len() < MAX_CHECKED && asked.insert(address.clone()) {
                    silent.insert(address.clone());
                    checks.push(check(address));
                }
            }
        }
        Ok(silent)
    }

    /// Checks that no other node objects, and that they would find a cluster on this one. Returns
    /// the addresses that have not responded.
    async fn check_founder(&self) -> Result<BTreeSet<String>, Status> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let silent = self.check_others(deadline).await?;
        // A name or a load balancer that stands for several nodes may have led to another one.
        while !self.is_listed() && Instant::now() < deadline {
            sleep(Duration::from_millis(RETRY_MS.start)).await;
            self.check_others(deadline).await?;
        }
        let node = Arc::clone(&self.node);
        let has_alias = move || node.addresses.join.iter().any(|it| is_alias(it, node.address()));
        let (own, join) = (self.node.address(), &self.node.addresses.join);
        if self.is_listed() || join.is_empty() || spawn_blocking(has_alias).await.unwrap_or(false) {
            return Ok(silent);
        }
        // An address that is still silent may yet lead here, so the command tries again.
        if !silent.is_empty() {
            return Err(Status::unavailable(format!(
                "--join does not list {own}, and not all nodes that it lists have answered; start \
                 them, or add this node to the --join of all nodes, including its own"
            )));
        }
        let message = format!(
            "--join does not list {own}, so the other nodes would not find a cluster there; add it \
             to their --join, or run `quorate init --placement {}`",
            join[0]
        );
        Err(Status::failed_precondition(message))
    }

    /// Founds a cluster. Returns the addresses of the other nodes that could not be checked.
    async fn found(&self) -> Result<Vec<String>, Status> {
        let mut silent = Vec::from_iter(self.check_founder().await?);
        // The package's `join` names this node by a loopback address, on which it may not listen.
        silent.retain(|it| !(is_on_loopback(it) && is_alias(it, self.node.address())));
        self.check_new()?;
        self.node.dir.set_state(NodeState::Founding).map_err(|it| Status::internal(it.message))?;
        if !silent.is_empty() {
            let silent = silent.join(",");
            tracing::warn!(silent, "founding a cluster without an answer from all nodes in --join");
        }
        self.accepted.notify_one();
        Ok(silent)
    }
}

#[tonic::async_trait]
impl NodeInit for InitService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        // A `join` address may be another name for this node, and placement calls back with its id.
        let check_for = request.get_ref().check_for;
        if check_for == self.node.id {
            self.is_listed.store(true, Ordering::Relaxed);
            return Ok(Response::new(InitResponse::default()));
        }
        self.check_new()?;
        if Caller::of(request.extensions())?.permissions().check(Requirement::Node).is_err() {
            return Err(Status::permission_denied(
                "founding a cluster needs a node's certificate: pass one as --tls-cert and --tls-key",
            ));
        }
        let _deciding = self.deciding.try_lock().map_err(|_| {
            Status::aborted(format!("{} handles another `quorate init`", self.node.address()))
        })?;
        let silent = if check_for == 0 { self.found().await? } else { Vec::new() };
        let join = self.node.addresses.join.clone();
        let address = self.node.address().to_owned();
        Ok(Response::new(InitResponse { join, address, silent }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_is_starting_its_member_is_asked_again() {
        let mut codes = [Code::Cancelled, Code::Unavailable, Code::AlreadyExists].into_iter();
        let check =
            || std::future::ready(codes.next().map_or(Ok(()), |it| Err(Status::new(it, ""))));
        assert_eq!(until_verdict(check).await.map_err(|it| it.code()), Err(Code::AlreadyExists));
    }
}
