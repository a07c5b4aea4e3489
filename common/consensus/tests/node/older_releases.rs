//! A node that restarts on a release below the floor is sent nothing that it would accept.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::stream::BoxStream;
use parking_lot::Mutex;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::peer::peer_server::{Peer, PeerServer};
use quorate_proto::wire::peer::{Closed, Frame, Hello, Plane, SnapshotAnswer, SnapshotChunk};
use quorate_server::listen::grpc_server;
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::{Cluster, eventually};
use crate::stable_leaders;

/// A peer service that refuses every stream, and records how it began.
#[derive(Default)]
struct OlderPeer {
    /// The plane, protocol and required version of each stream.
    handshakes: Mutex<BTreeSet<(Plane, u32, u32)>>,
}

impl OlderPeer {
    fn has_seen(&self, plane: Plane) -> bool {
        self.handshakes.lock().iter().any(|(seen, ..)| *seen == plane)
    }
}

#[tonic::async_trait]
impl Peer for OlderPeer {
    type SnapshotStream = BoxStream<'static, Result<SnapshotAnswer, Status>>;

    async fn stream(&self, request: Request<Streaming<Frame>>) -> Result<Response<Closed>, Status> {
        if let Some(first) = request.into_inner().message().await? {
            let hello: Hello = first.hello.unwrap();
            self.handshakes.lock().insert((hello.plane(), hello.protocol, first.required_version));
        }
        Err(Status::failed_precondition("this release is too old"))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(Status::failed_precondition("this release is too old"))
    }
}

/// Releases up to 0.1.6 reject protocol 2, and 0.1.7 rejects the required version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_stream_begins_with_a_handshake_that_older_releases_reject() {
    let mut cluster = Cluster::start(stable_leaders(), &[1]).await;
    cluster.make_leader(1, 1).await;
    cluster.propose_all(1, 1, 0..10).await;
    eventually("node 3 has the entries", || cluster.count(3, 1) == 10).await;

    cluster.stop_node(3).await;
    let older = Arc::new(OlderPeer::default());
    let listener = TcpListener::bind(cluster.address(3)).await.unwrap();
    let server = grpc_server(16).add_service(PeerServer::from_arc(Arc::clone(&older)));
    let server = tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    cluster.propose_all(1, 1, 10..20).await;
    let planes = [Plane::Control, Plane::Data];
    eventually("both planes reconnect", || planes.iter().all(|it| older.has_seen(*it))).await;
    assert_eq!(*older.handshakes.lock(), planes.map(|plane| (plane, 2, FLOOR_VERSION)).into());
    server.abort();
    cluster.stop().await;
}
