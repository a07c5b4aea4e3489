//! The service that `quorate init` calls: founds a cluster on a node that waits for one.
//!
//! The node first checks its `join` addresses, and those that their own lists name. It founds
//! nothing if one of them has a cluster, is about to found one, or does not answer. Only a caller
//! that has checked a list of its own may waive the answers of silent nodes.
//!
//! The other nodes look for the cluster only at their `join` addresses. So a node also founds nothing
//! unless one of those lists leads back to it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_commands::init::{CHECK_TIMEOUT, RETRY_MS, ask_name, is_objection};
use quorate_placement::core::driver::node_start::NodeState;
use quorate_proto::access::Requirement;
use quorate_proto::wire::placement::node_init_server::NodeInit;
use quorate_proto::wire::placement::{InitRequest, InitResponse};
use quorate_server::listen::Caller;
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use super::addresses::is_alias;
use super::context::NodeContext;

/// The number of addresses beyond which the lists of other nodes are not followed.
const MAX_CHECKED: usize = 256;

/// Repeats a check until the other node agrees or objects, or `deadline` has passed. One failure
/// proves nothing: a node that has just decided to found a cluster closes its port until its
/// placement member listens.
async fn until_verdict<T, F>(deadline: Instant, mut check: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    loop {
        match check().await {
            Err(status) if !is_objection(&status) && Instant::now() < deadline => {}
            verdict => return verdict,
        }
        sleep(Duration::from_millis(RETRY_MS.start)).await;
    }
}

/// Returns whether `socket` stands for the node whose advertised address resolves to `own`, which
/// need not listen there. The package's `join` names a node by a loopback address, and so does
/// Debian's `/etc/hosts`.
fn is_own(socket: SocketAddr, own: &[SocketAddr]) -> bool {
    let is_public = |own: &SocketAddr| !own.ip().is_loopback() && own.port() == socket.port();
    own.contains(&socket) || (socket.ip().is_loopback() && own.iter().any(is_public))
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

    /// Asks the other nodes for objections, and repeats failed calls until `deadline`. Returns those
    /// that have not answered, each with the reason.
    async fn check_others(&self, deadline: Instant) -> Result<Vec<String>, Status> {
        let (dialer, id) = (&self.node.store.security.dialer(), self.node.id);
        let own = timeout(CHECK_TIMEOUT, dialer.resolve(self.node.address())).await;
        let own = &own.ok().and_then(Result::ok).map(|(sockets, _)| sockets).unwrap_or_default();
        let check = move |address: String| async move {
            let ask = || ask_name(dialer, &address, id, move |socket| is_own(socket, own));
            let verdict = until_verdict(deadline, ask).await;
            (address, verdict)
        };
        let mut asked = BTreeSet::from_iter(self.node.addresses.join.clone());
        let mut checks = FuturesUnordered::from_iter(asked.clone().into_iter().map(check));
        let mut silent = Vec::new();
        while let Some((responder, verdict)) = checks.next().await {
            let answers = match verdict {
                Ok(answers) => answers,
                Err(status) if is_objection(&status) => return Err(status),
                Err(status) => {
                    silent.push(format!("{responder} ({})", status.message()));
                    continue;
                }
            };
            for address in answers.into_iter().flat_map(|answer| answer.join) {
                if address == self.node.address() {
                    self.is_listed.store(true, Ordering::Relaxed);
                } else if asked.len() < MAX_CHECKED && asked.insert(address.clone()) {
                    checks.push(check(address));
                }
            }
        }
        silent.sort_unstable();
        Ok(silent)
    }

    /// Checks that no other node objects, and that they would find a cluster on this one. Returns
    /// those that have not answered.
    async fn check_founder(&self) -> Result<Vec<String>, Status> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let mut silent = self.check_others(deadline).await?;
        // A load balancer that stands for several nodes may have led to another one.
        while !self.is_listed() && Instant::now() < deadline {
            sleep(Duration::from_millis(RETRY_MS.start)).await;
            silent = self.check_others(deadline).await?;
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

    /// Founds a cluster.
    async fn found(&self, ignores_silent: bool) -> Result<(), Status> {
        let silent = self.check_founder().await?.join(", ");
        if !silent.is_empty() && !ignores_silent {
            return Err(Status::unavailable(format!(
                "no answer from {silent}, which may hold a cluster; start all nodes in --join"
            )));
        }
        self.check_new()?;
        self.node.dir.set_state(NodeState::Founding).map_err(|it| Status::internal(it.message))?;
        if !silent.is_empty() {
            tracing::info!(silent, "founding a cluster without the nodes that --wait-for omits");
        }
        self.accepted.notify_one();
        Ok(())
    }
}

#[tonic::async_trait]
impl NodeInit for InitService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        // A `join` address may be another name for this node, and placement calls back with its id.
        let InitRequest { check_for, asks_join, ignores_silent } = *request.get_ref();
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
        let mut silent = Vec::new();
        if check_for == 0 {
            self.found(ignores_silent).await?;
        } else if asks_join {
            silent = self.check_others(Instant::now()).await?;
        }
        let join = self.node.addresses.join.clone();
        let address = self.node.address().to_owned();
        Ok(Response::new(InitResponse { join, address, silent, has_asked_join: asks_join }))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_node_that_is_starting_its_member_is_asked_again() {
        let mut codes = [Code::Cancelled, Code::Unavailable, Code::AlreadyExists].into_iter();
        let check =
            || std::future::ready(codes.next().map_or(Ok(()), |it| Err(Status::new(it, ""))));
        let verdict = until_verdict(Instant::now() + Duration::from_secs(600), check).await;
        assert_eq!(verdict.map_err(|it| it.code()), Err(Code::AlreadyExists));
    }

    #[test]
    fn a_loopback_address_stands_for_a_node_only_if_it_has_another_kind() {
        for (socket, own, expected) in [
            ("127.0.1.1:1", "192.0.2.1:1", true),
            ("192.0.2.1:1", "192.0.2.1:1", true),
            ("127.0.0.1:2", "192.0.2.1:1", false),
            ("127.0.0.2:1", "127.0.0.1:1", false),
        ] {
            assert_eq!(is_own(socket.parse().unwrap(), &[own.parse().unwrap()]), expected);
        }
    }
}
