//! Snapshots between real nodes: limits, broken connections, restarts on either side, damage.

use std::time::{Duration, Instant};

use quorate_consensus::snapshot::{SnapshotOptions, SnapshotProgress};
use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::snapshot_answer::Answer;
use quorate_proto::wire::peer::{
    ConfState, Envelope, Hello, Plane, SnapshotChunk, SnapshotHeader, SnapshotMeta,
};
use quorate_test_support::Proxy;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::cluster::{Cluster, Setup, eventually};
use crate::machine::Padding;

/// Extra bytes stored with the number that each test command writes, so that a few hundred commands
/// fill many chunks.
const PADDING: usize = 16 * 1024;
/// The number of commands, and thus of keys, that each group gets.
const KEY_COUNT: u64 = 512;
/// Approximate size of the snapshot: 8 MiB, or 32 chunks.
const BYTES: u64 = KEY_COUNT * (PADDING as u64 + 32);

async fn start(snapshots: SnapshotOptions, groups: &[u64]) -> Cluster {
    let padding = Padding { bytes: PADDING, is_compressible: false };
    let setup = Setup { raft: crate::small_logs(), snapshots, padding, extra_voters: 0 };
    Cluster::set_up(setup, groups, 3).await
}

/// Returns options under which few chunks are in flight or unsynced when a fault occurs.
fn slow_options() -> SnapshotOptions {
    SnapshotOptions { send_mib_per_sec: 2, checkpoint_mib: 1, ..SnapshotOptions::default() }
}

/// Stops `lagging` and writes until the other nodes have truncated the log that it needs.
async fn make_lag(cluster: &mut Cluster, lagging: u64, groups: &[u64]) {
    for group in groups {
        let leader = cluster.leader(*group).await;
        if leader == lagging {
            let next = 1 + lagging % 3;
            cluster.make_leader(*group, next).await;
        }
        let leader = cluster.leader(*group).await;
        cluster.propose_all(leader, *group, 0..10).await;
    }
    cluster.stop_node(lagging).await;
    for group in groups {
        let leader = cluster.leader(*group).await;
        for first in (10..KEY_COUNT).step_by(50) {
            cluster.propose_all(leader, *group, first..(first + 50).min(KEY_COUNT)).await;
        }
    }
}

/// Returns a cluster with one group, in which `lagging` has just restarted and needs a snapshot.
/// All connections to it pass through a proxy, whose fault `arm` sets before the restart.
async fn catching_up(snapshots: SnapshotOptions, lagging: u64, arm: fn(&Proxy)) -> Cluster {
    let mut cluster = start(snapshots, &[1]).await;
    make_lag(&mut cluster, lagging, &[1]).await;
    cluster.route_through_proxy(lagging);
    arm(cluster.proxy(lagging));
    cluster.start_node(lagging).await;
    cluster
}

/// Keeps the transfer from finishing until the proxy is reset.
fn hold_transfer(proxy: &Proxy) {
    proxy.stall_after(BYTES * 3 / 4);
}

fn receiving(cluster: &Cluster, node: u64) -> Option<SnapshotProgress> {
    cluster.node(node).snapshots().into_iter().find(|snapshot| !snapshot.sending)
}

/// Waits until `bytes` are staged on `node`, and returns the number of chunks received.
async fn await_staged(cluster: &Cluster, node: u64, bytes: u64) -> u64 {
    let has_received = || receiving(cluster, node).is_some_and(|snapshot| snapshot.bytes >= bytes);
    eventually("part of the snapshot has arrived", has_received).await;
    cluster.node(node).counters().snapshot_chunks_received.get()
}

async fn await_caught_up(cluster: &Cluster, node: u64, group: u64) {
    let has_all_keys = || cluster.count(node, group) as u64 == KEY_COUNT;
    eventually("the snapshot is installed", has_all_keys).await;
    cluster.assert_replicas_equal(group).await;
    // The counter is updated just after the data becomes visible.
    let is_install_counted = || cluster.node(node).counters().snapshots_installed.get() >= 1;
    eventually("the replica caught up by a snapshot, not by the log", is_install_counted).await;
    let has_no_staged_files = || {
        let engine = cluster.engine(node);
        engine.staged_files().unwrap().is_empty() && engine.unfinished_files().unwrap().is_empty()
    };
    eventually("no staged file remains", has_no_staged_files).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_after_a_cut_connection() {
    // Node 1 is on RocksDB, node 3 in memory.
    for lagging in [1, 3] {
        let cluster =
            catching_up(slow_options(), lagging, |proxy| proxy.cut_after(BYTES / 2)).await;
        let leader = cluster.leader(1).await;
        await_caught_up(&cluster, lagging, 1).await;
        assert_eq!(cluster.proxy(lagging).fault_counts().0, 1, "expected one cut connection");
        let counters = cluster.node(leader).counters();
        // The receiver may install the snapshot before the sender has read its response.
        eventually("the delivery is counted", || counters.snapshots_sent.get() > 0).await;
        assert!(counters.snapshots_broken.get() >= 1);
        assert!(counters.snapshots_resumed.get() >= 1);
        assert_eq!(counters.snapshots_sent.get(), 1);
        // A restart from the beginning would have sent 50% more.
        let (chunks, all) = (counters.snapshot_chunks_sent.get(), BYTES / (256 * 1024));
        assert!(chunks < all + all / 4, "{chunks} chunks were sent of {all}");
        let received = cluster.node(lagging).counters().snapshot_chunks_received.get();
        assert!(received <= all + 1, "{received} chunks were staged of {all}");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_after_a_receiver_restart() {
    for (lagging, killed) in [(1, false), (3, false), (3, true)] {
        let mut cluster = catching_up(slow_options(), lagging, hold_transfer).await;
        let before = await_staged(&cluster, lagging, BYTES / 2).await;
        if killed {
            cluster.kill_node(lagging).await;
        } else {
            cluster.stop_node(lagging).await;
        }
        cluster.proxy(lagging).set_stalled(true);
        cluster.start_node(lagging).await;
        let found = receiving(&cluster, lagging).expect("the staged chunks should survive");
        assert!(found.bytes >= BYTES / 4, "{found:?}");
        cluster.proxy(lagging).reset();
        let leader = cluster.leader(1).await;
        await_caught_up(&cluster, lagging, 1).await;
        let counters = cluster.node(leader).counters();
        assert!(counters.snapshots_resumed.get() >= 1);
        let (chunks, all) = (counters.snapshot_chunks_sent.get(), BYTES / (256 * 1024));
        // After a kill, the data since the last checkpoint is resent: up to 1 MiB, plus the chunks
        // in flight.
        assert!(chunks < all + before, "{chunks} chunks were sent of {all}, {before} pre-restart");
        let after = cluster.node(lagging).counters().snapshot_chunks_received.get();
        assert!(after < all, "{after} chunks of {all} after the restart");
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_sender_starts_a_new_transfer() {
    let mut cluster = catching_up(slow_options(), 3, hold_transfer).await;
    let before = await_staged(&cluster, 3, BYTES / 2).await;
    let old = cluster.engine(3).unfinished_files().unwrap();
    let leader = cluster.leader(1).await;
    cluster.stop_node(leader).await;
    cluster.proxy(3).reset();
    cluster.start_node(leader).await;
    await_caught_up(&cluster, 3, 1).await;
    // The new transfer has another id, and the old one's file is removed.
    let after = cluster.node(3).counters().snapshot_chunks_received.get() - before;
    assert!(after >= BYTES / (256 * 1024), "{after} chunks after the restart, {before} before");
    assert!(old.iter().all(|(name, _)| cluster.engine(3).resume_stage(name).unwrap().is_none()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_damaged_in_transit_is_resent() {
    let cluster = catching_up(slow_options(), 1, |proxy| proxy.flip_after(BYTES / 3)).await;
    await_caught_up(&cluster, 1, 1).await;
    assert_eq!(cluster.proxy(1).fault_counts().1, 1, "expected one flipped byte");
    let leader = cluster.leader(1).await;
    assert!(
        cluster.node(leader).counters().snapshots_broken.get() >= 1,
        "the corruption was not detected"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrency_and_bandwidth_limits_are_enforced() {
    let limits = SnapshotOptions {
        sending: 2,
        receiving: 1,
        send_mib_per_sec: 8,
        ..SnapshotOptions::default()
    };
    let groups = [1, 2, 3];
    let mut cluster = start(limits, &groups).await;
    make_lag(&mut cluster, 3, &groups).await;
    // Make one node the sender of all snapshots.
    for group in groups {
        cluster.make_leader(group, 2).await;
    }
    let started_at = Instant::now();
    cluster.start_node(3).await;
    let (mut max_sent, mut max_received) = (0, 0);
    let done = || {
        let count = |node: u64, sending: bool| {
            let all = cluster.node(node).snapshots();
            all.iter().filter(|it| it.running && it.sending == sending).count()
        };
        max_sent = max_sent.max(count(2, true));
        max_received = max_received.max(count(3, false));
        groups.iter().all(|group| cluster.count(3, *group) as u64 == KEY_COUNT)
    };
    eventually("all snapshots are installed", done).await;
    let took = started_at.elapsed();
    assert!(max_sent <= 2 && max_received == 1, "{max_sent} sent, {max_received} received");
    let counters = cluster.node(2).counters();
    // The sender counts a delivery slightly after the receiver has it.
    eventually("all snapshots are delivered", || counters.snapshots_sent.get() == 3).await;
    assert!(counters.snapshots_postponed.get() >= 1, "no transfer was postponed");
    // The transfer may beat the rate limit slightly: the limiter allows a burst of 100 ms, and each
    // chunk delays only the next one, so the last chunk adds no delay.
    let bytes = counters.snapshot_bytes_sent.get();
    let min = Duration::from_secs_f64(bytes as f64 / f64::from(8 << 20));
    assert!(took + Duration::from_millis(250) >= min, "{bytes} bytes in {took:?}");
    for group in groups {
        cluster.assert_replicas_equal(group).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_transfer_is_removed() {
    let options = SnapshotOptions { resume_secs: 1, ..slow_options() };
    let mut cluster = catching_up(options, 3, hold_transfer).await;
    await_staged(&cluster, 3, BYTES / 3).await;
    // Stop all possible senders.
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    eventually("the abandoned transfer is removed", || receiving(&cluster, 3).is_none()).await;
    eventually("the transfer's file is deleted", || {
        cluster.engine(3).unfinished_files().unwrap().is_empty()
    })
    .await;
    assert_eq!(cluster.node(3).counters().snapshots_abandoned.get(), 1);
    cluster.stop().await;
}

/// A sender that the test drives chunk by chunk.
struct Sender {
    chunks: mpsc::Sender<SnapshotChunk>,
    responses: Streaming<quorate_proto::wire::peer::SnapshotAnswer>,
}

impl Sender {
    async fn call(cluster: &Cluster, to: u64) -> Self {
        let hello = Hello { to_node: to, plane: Plane::Bulk.into(), ..crate::valid_hello() };
        let conf = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
        // The snapshot is older than the applied index, so it is received but then discarded.
        let meta = SnapshotMeta {
            id: "by-hand".to_owned(),
            index: 5,
            term: 5,
            conf: Some(conf),
            state: "numbers".into(),
        };
        let message = Envelope {
            group: 1,
            from_peer: 2,
            to_peer: to,
            kind: 7,
            term: 6,
            snapshot: Some(Box::new(meta)),
            ..Envelope::default()
        };
        let header = SnapshotHeader {
            required_version: 0,
            hello: Some(hello),
            message: Some(message),
            total_bytes: 100,
            is_needed: false,
        };
        let (chunks, receiver) = mpsc::channel(16);
        chunks
            .send(SnapshotChunk { header: Some(header), ..SnapshotChunk::default() })
            .await
            .unwrap();
        let mut client =
            PeerClient::connect(format!("http://{}", cluster.address(to))).await.unwrap();
        let responses = client.snapshot(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        Self { chunks, responses }
    }

    async fn response(&mut self) -> Result<Answer, Status> {
        self.responses.message().await.map(|response| response.unwrap().answer.unwrap())
    }

    /// Starts an RPC and asserts that the receiver asks to resume at `sequence`.
    async fn resume(cluster: &Cluster, to: u64, sequence: u64) -> Self {
        let mut sender = Self::call(cluster, to).await;
        let response = sender.response().await.unwrap();
        let Answer::GoOn(go_on) = response else { panic!("unexpected {response:?}") };
        assert_eq!(go_on.next_sequence, sequence);
        sender
    }
}

/// Returns a chunk with one record.
fn chunk(sequence: u64) -> SnapshotChunk {
    let mut data = [8, 0, 0, 0, 1, 0, 0, 0].to_vec();
    data.extend_from_slice(&(1_000 + sequence).to_be_bytes());
    data.push(7);
    let crc = crc32fast::hash(&data);
    SnapshotChunk { sequence, data: data.into(), crc, ..SnapshotChunk::default() }
}

fn digest(chunks: u64) -> u32 {
    (0..chunks).fold(0, |digest: u32, sequence| {
        let crc = chunk(sequence).crc;
        crc32fast::hash(&[digest.to_le_bytes(), crc.to_le_bytes()].concat())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_chunk_is_refused_and_what_came_before_is_kept() {
    let cluster = start(SnapshotOptions::default(), &[1]).await;
    let mut sender = Sender::resume(&cluster, 1, 0).await;
    for sequence in 0..3 {
        sender.chunks.send(chunk(sequence)).await.unwrap();
    }
    let damaged = SnapshotChunk { crc: 1, ..chunk(3) };
    sender.chunks.send(damaged).await.unwrap();
    let status = sender.response().await.unwrap_err();
    assert!(status.message().contains("chunk 3 is damaged"), "{}", status.message());

    // A skipped chunk and a repeated chunk are rejected too.
    for wrong in [4, 2] {
        let mut sender = Sender::resume(&cluster, 1, 3).await;
        sender.chunks.send(chunk(wrong)).await.unwrap();
        let status = sender.response().await.unwrap_err();
        assert!(status.message().contains("out of order"), "{}", status.message());
    }

    // The final digest must cover the chunks of all RPCs.
    let mut sender = Sender::resume(&cluster, 1, 3).await;
    sender.chunks.send(chunk(3)).await.unwrap();
    let end = SnapshotChunk { last: true, records: 5, digest: digest(5) ^ 1, ..chunk(4) };
    sender.chunks.send(end).await.unwrap();
    let Answer::Result(result) = sender.response().await.unwrap() else { panic!("no result") };
    assert!(!result.accepted && result.reason.contains("count mismatch"), "{result:?}");

    // That failure is final. A new RPC starts from the beginning, and succeeds.
    let mut sender = Sender::resume(&cluster, 1, 0).await;
    for sequence in 0..4 {
        sender.chunks.send(chunk(sequence)).await.unwrap();
    }
    let end = SnapshotChunk { last: true, records: 5, digest: digest(5), ..chunk(4) };
    sender.chunks.send(end).await.unwrap();
    let Answer::Result(result) = sender.response().await.unwrap() else { panic!("no result") };
    assert!(result.accepted, "{result:?}");
    // Repeat the RPC, as if the response had been lost.
    let mut sender = Sender::call(&cluster, 1).await;
    let Answer::Result(result) = sender.response().await.unwrap() else { panic!("no result") };
    assert!(result.accepted, "{result:?}");
    // The group discards the outdated snapshot.
    eventually("the outdated snapshot is discarded", || {
        cluster.engine(1).staged_files().unwrap().is_empty()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_link_does_not_break_the_transfer() {
    let mut cluster = start(SnapshotOptions::default(), &[1]).await;
    cluster.route_through_proxy(3);
    make_lag(&mut cluster, 3, &[1]).await;
    // Keepalive pings wait for seconds behind the chunks in the socket buffers.
    cluster.proxy(3).limit_rate(640 * 1024);
    cluster.start_node(3).await;
    await_caught_up(&cluster, 3, 1).await;
    assert_eq!([1, 2].map(|node| cluster.node(node).counters().snapshots_resumed.get()), [0, 0]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_sender_does_not_keep_its_slot() {
    let mut cluster = start(SnapshotOptions::default(), &[1]).await;
    // The call is made in node 2's name and stays open, as it would after a power loss.
    cluster.stop_node(2).await;
    let mut sender = Sender::resume(&cluster, 3, 0).await;
    let status = sender.response().await.unwrap_err();
    assert_eq!(status.message(), "the sender is unreachable");
    assert!(receiving(&cluster, 3).is_none_or(|snapshot| !snapshot.running));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_compressed() {
    let padding = Padding { bytes: PADDING, is_compressible: true };
    let setup = Setup { raft: crate::small_logs(), padding, ..Setup::default() };
    let mut cluster = Cluster::set_up(setup, &[1], 3).await;
    make_lag(&mut cluster, 3, &[1]).await;
    cluster.route_through_proxy(3);
    cluster.start_node(3).await;
    await_caught_up(&cluster, 3, 1).await;
    assert!((cluster.proxy(3).forwarded_bytes() as u64) < BYTES / 4);
    cluster.stop().await;
}
