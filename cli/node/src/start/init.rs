//! The service that `quorate init` calls: founds a cluster on a node that waits for one.
//!
//! The node first checks its `join` addresses, and founds nothing if one of them has a cluster or
//! is about to found one. Addresses that do not respond for a few seconds are ignored.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::Dialer;
use quorate_commands::init::{CHECK_TIMEOUT, RETRY_MS, send};
use quorate_placement::core::driver::node_start::NodeState;
use quorate_proto::access::Requirement;
use quorate_server::listen::Caller;
use quorate_wire::placement::node_init_server::NodeInit;
use quorate_wire::placement::{InitRequest, InitResponse};
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status};

use super::context::NodeContext;

async fn call(dialer: &Dialer, address: &str, check_for: u64) -> Result<(), Status> {
    send(dialer.dial(address).await.map_err(Status::unavailable)?, address, check_for).await
}

/// Repeats a check until the other node agrees or objects. One failure proves nothing: a node that
/// has just decided to found a cluster closes its port until its placement member listens.
async fn until_verdict<F>(mut check: impl FnMut() -> F) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>>,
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
    /// Notified once the node is in the state [`NodeState::Founding`].
    pub(super) accepted: Notify,
}

impl InitService {
    pub(super) fn new(node: &Arc<NodeContext>) -> Self {
        let (deciding, accepted) = Default::default();
        Self { node: Arc::clone(node), deciding, accepted }
    }

    fn check_new(&self) -> Result<(), Status> {
        match self.node.is_new() {
            true => Ok(()),
            false => Err(Status::already_exists(format!("{} has a cluster", self.node.address()))),
        }
    }

    async fn found(&self) -> Result<(), Status> {
        let dialer = &self.node.store.security.dialer();
        let mut checks = Vec::new();
        for address in &self.node.addresses.join {
            checks.push(until_verdict(move || call(dialer, address, self.node.id)));
        }
        if let Ok(Err(objection)) = timeout(CHECK_TIMEOUT, try_join_all(checks)).await {
            return Err(objection);
        }
        self.check_new()?;
        self.node.dir.set_state(NodeState::Founding).map_err(|it| Status::internal(it.message))?;
        self.accepted.notify_one();
        Ok(())
    }
}

#[tonic::async_trait]
impl NodeInit for InitService {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        // A `join` address may be another name for this node, and placement calls back with its id.
        let check_for = request.get_ref().check_for;
        if check_for == self.node.id {
            return Ok(Response::new(InitResponse {}));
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
        if check_for == 0 {
            self.found().await?;
        }
        Ok(Response::new(InitResponse {}))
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
