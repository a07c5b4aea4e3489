//! A node that restarts on an older release is sent no entry that it would misread.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use quorate_consensus::options::LeaseTiming;
use quorate_proto::limits::KNOWN_VERSION;
use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::peer_server::{Peer, PeerServer};
use quorate_proto::wire::peer::{Beat, Closed, Frame, Hello, SnapshotAnswer, SnapshotChunk};
use quorate_server::listen::grpc_server;
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::{Cluster, Setup, eventually};
use crate::{stable_leaders, valid_hello};

/// The peer service of releases up to 0.1.6, which accept only protocol 1. It counts what it gets.
#[derive(Default)]
struct OlderPeer {
    rejected_streams: AtomicU64,
    entries: AtomicU64,
    compressed_frames: AtomicU64,
}

#[tonic::async_trait]
impl Peer for OlderPeer {
    type SnapshotStream = BoxStream<'static, Result<SnapshotAnswer, Status>>;

    async fn stream(&self, request: Request<Streaming<Frame>>) -> Result<Response<Closed>, Status> {
        let mut frames = request.into_inner();
        while let Some(frame) = frames.message().await? {
            if frame.hello.is_some_and(|hello| hello.protocol > 1) {
                self.rejected_streams.fetch_add(1, Relaxed);
                return Err(Status::failed_precondition("the peer protocol is newer than ours"));
            }
            self.compressed_frames.fetch_add(u64::from(!frame.data_sizes.is_empty()), Relaxed);
            let entries = frame.envelopes.iter().map(|it| it.entries.len() as u64).sum();
            self.entries.fetch_add(entries, Relaxed);
        }
        Ok(Response::new(Closed {}))
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(Status::unavailable("this peer takes no snapshots"))
    }
}

/// Sends node 1 the heartbeats of node 3 at a release that supports `known_version`, until refused.
async fn announce(address: String, known_version: u32) -> Status {
    let LeaseTiming { lease_ms, vote_promise_ms } = stable_leaders().lease_timing();
    let hello = Hello { from_node: 3, known_version, lease_ms, vote_promise_ms, ..valid_hello() };
    let beats = stream::iter(1..).then(|sequence| async move {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let beat = Beat { incarnation: 9, sequence, ..Beat::default() };
        Frame { beat: Some(beat), ..Frame::default() }
    });
    let frames = stream::iter([Frame { hello: Some(hello), ..Frame::default() }]).chain(beats);
    let mut client = PeerClient::connect(format!("http://{address}")).await.unwrap();
    client.stream(frames).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_gets_entries_only_once_it_is_known_to_read_them() {
    let setup = Setup { raft: stable_leaders(), ..Setup::default() };
    let mut cluster = Cluster::set_up(setup, &[1], 3).await;
    cluster.allow_compression();
    cluster.make_leader(1, 1).await;
    cluster.propose_all(1, 1, 0..10).await;
    eventually("node 3 has the entries", || cluster.count(3, 1) == 10).await;

    // Node 1 has seen node 3 at this release, and may have messages queued for it.
    cluster.stop_node(3).await;
    let older = Arc::new(OlderPeer::default());
    let listener = TcpListener::bind(cluster.address(3)).await.unwrap();
    let server = grpc_server(16).add_service(PeerServer::from_arc(Arc::clone(&older)));
    let server = tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    cluster.propose_all(1, 1, 10..5_000).await;
    let refusal = announce(cluster.address(1), KNOWN_VERSION - 1).await;
    assert!(refusal.message().contains("too old"), "{refusal}");
    let rejected = older.rejected_streams.load(Relaxed);
    eventually("node 1 has tried again", || older.rejected_streams.load(Relaxed) > rejected + 1)
        .await;
    assert_eq!(older.entries.load(Relaxed), 0);

    // A release that supports the cluster version gets plain entries. A new leader probes its log.
    let heartbeats = tokio::spawn(announce(cluster.address(1), KNOWN_VERSION));
    for _ in 0..100 {
        cluster.make_leader(1, 2).await;
        cluster.make_leader(1, 1).await;
        if older.entries.load(Relaxed) > 0 {
            break;
        }
        cluster.propose_all(1, 1, 0..5_000).await;
    }
    assert!(older.entries.load(Relaxed) > 0);
    assert_eq!(older.compressed_frames.load(Relaxed), 0);
    heartbeats.abort();
    server.abort();
    cluster.stop().await;
}
