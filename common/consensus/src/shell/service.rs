//! The gRPC service that receives Raft messages and snapshots from other nodes.

use std::sync::Arc;

use quorate_proto::wire::peer::peer_server::Peer;
use quorate_proto::wire::peer::{Closed, Frame, Hello, SnapshotAnswer, SnapshotChunk};
use quorate_proto::{NodeId, old_encodings};
use quorate_server::listen::{self, Caller};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::AddressResolver;
use super::compression::decompress_frame;
use super::heartbeats::Heartbeats;
use super::links::NodeIdentity;
use super::mailbox::Mailboxes;
use super::snapshot_receiver::SnapshotReceiver;
use super::versions::{PROTOCOL, Sender, VersionCheck};
use super::witness::Witness;
use crate::options::LeaseTiming;

/// Number of responses in one snapshot RPC: the resume position and the result.
const MAX_RESPONSES: usize = 2;

/// The gRPC service for the other nodes of the cluster.
pub struct PeerService<T> {
    pub(super) identity: NodeIdentity,
    pub(super) addresses: Arc<dyn AddressResolver>,
    pub(super) mailboxes: Arc<Mailboxes<T>>,
    pub(super) receiver: Arc<SnapshotReceiver>,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) versions: VersionCheck,
    pub(super) witness: Arc<Witness>,
}

/// Marks the connection as a peer's, so that it does not count against the limit on client
/// connections.
fn mark_peer_connection(caller: Option<Caller>) {
    if let Some(caller) = caller {
        caller.mark_as_peer();
    }
}

impl<T> PeerService<T> {
    /// Validates the handshake and returns its sender.
    fn check_hello(&self, hello: Option<Hello>) -> Result<Sender, Status> {
        let identity = &self.identity;
        let hello = hello
            .ok_or_else(|| Status::invalid_argument("the first frame has no Hello handshake"))?;
        if hello.protocol > PROTOCOL {
            return Err(Status::failed_precondition(format!(
                "peer protocol {} is newer than ours, {PROTOCOL}; upgrade the receiver",
                hello.protocol
            )));
        }
        if hello.cluster_id != identity.cluster_id {
            return Err(Status::failed_precondition(format!(
                "this process belongs to cluster {}, the caller to cluster {}; check the caller's \
                 data directory and addresses",
                identity.cluster_id, hello.cluster_id
            )));
        }
        if hello.to_node != identity.node.0 {
            return Err(Status::failed_precondition(format!(
                "this is {}, not n{}; the caller has a stale address",
                identity.node, hello.to_node
            )));
        }
        if hello.from_node == 0 || hello.from_node == identity.node.0 {
            return Err(Status::failed_precondition(format!(
                "two processes use the id {}; stop one and give it a data directory of its own",
                identity.node
            )));
        }
        let sender = Sender { node: NodeId(hello.from_node), known_version: hello.known_version };
        // This comes first, because a release that is too old may omit the remaining fields.
        self.versions.check_sender(sender)?;
        let theirs =
            LeaseTiming { lease_ms: hello.lease_ms, vote_promise_ms: hello.vote_promise_ms };
        identity.lease_timing.check_compatible(theirs).map_err(Status::failed_precondition)?;
        Ok(sender)
    }

    fn check_fence(&self, from: NodeId) -> Result<(), Status> {
        match self.addresses.is_fenced(from) {
            true => {
                Err(Status::failed_precondition(format!("{from} was removed from this cluster")))
            }
            false => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl<T: Send + 'static> Peer for PeerService<T> {
    async fn stream(&self, request: Request<Streaming<Frame>>) -> Result<Response<Closed>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let (metadata, _, mut frames) = request.into_parts();
        let Some(first) = frames.message().await? else {
            return Ok(Response::new(Closed {}));
        };
        let sender = self.check_hello(first.hello)?;
        let from = sender.node;
        // Reject a peer that runs on an older copy of its data directory.
        let run = self.witness.admit(from, &metadata)?;
        mark_peer_connection(caller);
        self.versions.admit(sender, first.required_version).await?;
        if let Some(at) = first.at.filter(|at| listen::check_dialable(&at.address).is_ok()) {
            self.addresses.learn_address(from, at);
        }
        // Record the run before its first message, because it may end before its first heartbeat.
        self.witness.observe(from, run, 0);
        while let Some(mut frame) = frames.message().await? {
            self.check_fence(from)?;
            self.versions.admit(sender, frame.required_version).await?;
            decompress_frame(&mut frame).map_err(Status::invalid_argument)?;
            // Snapshot messages are accepted only through the snapshot RPC, after their data.
            frame.envelopes.retain(|envelope| envelope.snapshot.is_none());
            frame.envelopes.iter_mut().for_each(old_encodings::decode_envelope);
            if let Some(mut heartbeat) = frame.beat {
                old_encodings::decode_beat(&mut heartbeat);
                self.witness.observe(from, run, heartbeat.sync_number);
                if self.heartbeats.on_heartbeat(from, &heartbeat) {
                    self.mailboxes.deliver_heartbeat(from, heartbeat.incarnation);
                }
                self.receiver.on_heartbeat(from);
            }
            if !frame.envelopes.is_empty() {
                self.mailboxes.deliver_frame(from, frame.envelopes);
            }
        }
        Ok(Response::new(Closed {}))
    }

    type SnapshotStream = ReceiverStream<Result<SnapshotAnswer, Status>>;

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let mut chunks = request.into_inner();
        let Some(first) = chunks.message().await? else {
            return Err(Status::invalid_argument("the snapshot stream has no chunks"));
        };
        let header = first
            .header
            .ok_or_else(|| Status::invalid_argument("the snapshot stream has no header"))?;
        let sender = self.check_hello(header.hello)?;
        let from = sender.node;
        self.check_fence(from)?;
        self.versions.admit(sender, header.required_version).await?;
        mark_peer_connection(caller);
        let (responses, stream) = mpsc::channel(MAX_RESPONSES);
        // Use a separate task: this one is dropped when the connection breaks, but the received
        // data must still be saved.
        tokio::spawn(Arc::clone(&self.receiver).receive(from, header, chunks, responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
