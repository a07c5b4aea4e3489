//! Tests of `Node`: three nodes in one process, on loopback ports, over real engines.
#![allow(clippy::unwrap_used)]

mod cluster;
mod machine;
mod older_releases;
mod snapshots;

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_consensus::api::{RaftRefusal, Reply};
use quorate_consensus::members::GroupMember;
use quorate_consensus::options::RaftOptions;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::{Frame, Hello, Plane, SnapshotChunk, SnapshotHeader, Whereabouts};
use quorate_proto::{NodeId, PeerId, Role};

use cluster::{CLUSTER, Cluster, Setup, eventually};
use machine::Response;

/// Returns options under which a slow fsync or a scheduling delay causes no election.
fn stable_leaders() -> RaftOptions {
    RaftOptions {
        election_ticks: 20,
        election_stagger_ticks: 10,
        vote_promise_ms: 2_000,
        node_silence_ms: 2_000,
        request_timeout_ms: 60_000,
        ..RaftOptions::default()
    }
}

fn small_logs() -> RaftOptions {
    RaftOptions {
        truncate_entries: 16,
        max_log_entries: 64,
        entry_bytes: 1,
        sleep_after_ticks: 0,
        ..stable_leaders()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_commands_reach_every_replica() {
    let cluster = Cluster::start(stable_leaders(), &[1, 2, 3]).await;
    for group in [1, 2, 3] {
        let leader = cluster.leader(group).await;
        cluster.propose_all(leader, group, 0..10_000).await;
        for node in [1, 2, 3] {
            // A follower's read index makes it wait until it has applied what the leader has.
            assert!(matches!(cluster.read(node, group).await, Response::Reply(Reply::ReadAt(_))));
            assert_eq!(cluster.count(node, group), 10_000, "n{node} r{group}");
        }
    }
    let counters = cluster.node(1).counters();
    assert!(counters.log_syncs.get() < 3 * 10_000, "writes share fsyncs");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resting_nodes_replace_their_connections_and_lose_no_message() {
    let setup = Setup { raft: stable_leaders(), extra_voters: 6, ..Setup::default() };
    let cluster = Cluster::set_up(setup, &[1], 9).await;
    let leader = cluster.leader(1).await;
    cluster.propose_all(leader, 1, 0..10).await;
    // Each node rests with all others but its two watchers.
    let (control, data, replaced) = (9 * 8, 2 * 8, 9 * 6);
    let connections = || cluster.connections.load(Ordering::Relaxed);
    eventually("the pairs rest", || connections() >= control + data + replaced).await;
    let dropped =
        || (1..=9).map(|n| cluster.node(n).counters().messages_dropped.get()).sum::<u64>();
    let before = dropped();
    cluster.propose_all(leader, 1, 10..20).await;
    eventually("all have applied", || (1..=9).all(|node| cluster.count(node, 1) == 20)).await;
    assert_eq!(dropped(), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_recovers_from_its_engine() {
    let mut cluster = Cluster::start(stable_leaders(), &[1]).await;
    let leader = cluster.leader(1).await;
    cluster.propose_all(leader, 1, 0..100).await;
    let follower = 1 + leader % 3;
    cluster.stop_node(follower).await;
    cluster.propose_all(leader, 1, 100..200).await;
    cluster.start_node(follower).await;
    eventually("the follower has caught up", || cluster.count(follower, 1) == 200).await;
    assert_eq!(cluster.node(follower).counters().snapshots_installed.get(), 0);

    // Stop the leader. The other nodes elect a new one, and no acknowledged write is lost.
    cluster.stop_node(leader).await;
    let next = cluster.leader(1).await;
    assert_ne!(next, leader);
    cluster.propose_all(next, 1, 200..300).await;
    cluster.start_node(leader).await;
    eventually("the old leader has caught up", || cluster.count(leader, 1) == 300).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_the_truncated_log_gets_a_snapshot() {
    let mut cluster = Cluster::start(small_logs(), &[1]).await;
    let leader = cluster.leader(1).await;
    cluster.propose_all(leader, 1, 0..10).await;
    let follower = 1 + leader % 3;
    cluster.stop_node(follower).await;
    // Use many small batches: a few large ones would fit in the leader's send queue, and the
    // follower would catch up from it without a snapshot.
    for tens in 1..100 {
        cluster.propose_all(leader, 1, tens * 10..(tens + 1) * 10).await;
    }
    cluster.start_node(follower).await;
    eventually("the follower has caught up", || cluster.count(follower, 1) == 1_000).await;
    let counters = cluster.node(follower).counters();
    eventually("the follower installs a snapshot", || counters.snapshots_installed.get() >= 1)
        .await;
    eventually("the snapshot is counted", || counters.snapshots_received.get() >= 1).await;
    // The follower replicates again: with another node stopped, the quorum depends on it.
    cluster.stop_node(1 + follower % 3).await;
    let leader = cluster.leader(1).await;
    cluster.propose_all(leader, 1, 1_000..1_010).await;
    eventually("the follower keeps replicating", || cluster.count(follower, 1) == 1_010).await;
    let staged = || cluster.engine(follower).staged_files().unwrap();
    eventually("no staged file remains", || staged().is_empty()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_and_refusals_name_the_leader() {
    let cluster = Cluster::start(stable_leaders(), &[1]).await;
    let leader = cluster.leader(1).await;
    let next = 1 + leader % 3;
    cluster.make_leader(1, next).await;
    eventually("the old leader knows its successor", || {
        cluster.view(leader, 1).leader() == Some(PeerId(next))
    })
    .await;
    let refused = cluster.propose(leader, 1, 1).await.unwrap();
    let Response::Reply(Reply::Refused(RaftRefusal::NotLeader { leader: Some(leader_hint) })) =
        refused
    else {
        panic!("unexpected {refused:?}");
    };
    assert_eq!(leader_hint.0, next);
    cluster.propose_all(next, 1, 0..1).await;
    cluster.stop().await;
}

/// Returns a handshake as 0.1.8 sends it on a control stream.
fn valid_hello() -> Hello {
    Hello {
        protocol: 1,
        cluster_id: CLUSTER,
        from_node: 2,
        to_node: 1,
        incarnation: 9,
        plane: Plane::Control.into(),
        lease_ms: 400,
        vote_promise_ms: 600,
        known_version: FLOOR_VERSION,
        newest_protocol: 2,
    }
}

/// Returns a stream of one frame from a process that had the same first run as every other one, and
/// is in a second run that has not ended.
fn stream_of(incarnation: u64, frame: Frame) -> tonic::Request<tokio_stream::Once<Frame>> {
    let mut request = tonic::Request::new(tokio_stream::once(frame));
    let history = [1, 7, 50, 2, incarnation, u64::MAX].map(u64::to_be_bytes).concat();
    let history = tonic::metadata::MetadataValue::from_bytes(&history);
    request.metadata_mut().insert_bin("quorate-runs-bin", history);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_handshake_is_validated_and_announces_an_address() {
    let cluster = Cluster::start(RaftOptions::default(), &[1]).await;
    let good = valid_hello();
    let cases = [
        (Hello { cluster_id: 8, ..good }, "belongs to cluster 7, the caller to cluster 8"),
        (Hello { protocol: 3, ..good }, "newer than ours"),
        (Hello { known_version: FLOOR_VERSION - 1, ..good }, "the release of n2 is older than"),
        (Hello { known_version: 0, lease_ms: 0, vote_promise_ms: 0, ..good }, "is older than"),
        (Hello { to_node: 3, ..good }, "stale address"),
        (Hello { vote_promise_ms: 500, ..good }, "reads could be stale"),
        (Hello { lease_ms: 500, ..good }, "400 and 600 here, 500 and 600 at the caller"),
        (Hello { from_node: 1, ..good }, "two processes use the id"),
    ];
    let address = format!("http://{}", cluster.address(1));
    for (hello, message) in cases {
        let mut client = PeerClient::connect(address.clone()).await.unwrap();
        let frame = Frame { hello: Some(hello), ..Frame::default() };
        let status = client.stream(tokio_stream::iter([frame])).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        assert!(status.message().contains(message), "{}", status.message());
        let header = SnapshotHeader { hello: Some(hello), ..SnapshotHeader::default() };
        let chunk = SnapshotChunk { header: Some(header), ..SnapshotChunk::default() };
        let status = client.snapshot(tokio_stream::iter([chunk])).await.unwrap_err();
        assert!(status.message().contains(message), "{}", status.message());
    }
    let mut client = PeerClient::connect(address).await.unwrap();
    let hello = Some(Hello { from_node: 9, ..good });
    let announce = |address: &str| {
        let at = Some(Whereabouts { address: address.to_owned(), as_of: 6 });
        stream_of(9, Frame { hello, at, ..Frame::default() })
    };
    client.stream(announce("elsewhere:1")).await.unwrap();
    client.stream(announce("nowhere")).await.unwrap();
    assert_eq!(cluster.address(9), "elsewhere:1");
    let status = client.stream(tokio_stream::iter([Frame::default()])).await.unwrap_err();
    assert!(status.message().contains("no Hello handshake"), "{}", status.message());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_ends_before_its_first_heartbeat_is_witnessed() {
    let cluster = Cluster::start(RaftOptions::default(), &[1]).await;
    let client = PeerClient::connect(format!("http://{}", cluster.address(1))).await.unwrap();
    let connect = |incarnation: u64| {
        let hello = Some(Hello { incarnation, ..valid_hello() });
        let request = stream_of(incarnation, Frame { hello, ..Frame::default() });
        let mut client = client.clone();
        async move { client.stream(request).await.map(drop) }
    };
    connect(8).await.unwrap();
    connect(9).await.expect_err("a copy from before the second run was accepted");
    connect(8).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_stops_the_node() {
    let mut cluster = Cluster::start(stable_leaders(), &[1]).await;
    // Only a memory engine fails on demand.
    let leader = 2;
    cluster.make_leader(1, leader).await;
    cluster.propose_all(leader, 1, 0..1).await;
    cluster.fail_next_sync(leader);
    // The command may still commit elsewhere, but this node must not acknowledge it.
    let response = cluster.propose(leader, 1, 1);
    let failed =
        tokio::time::timeout(Duration::from_secs(20), cluster.node(leader).wait_for_failure());
    assert!(failed.await.unwrap().is_fatal());
    assert!(!matches!(response.await, Ok(Response::Applied)));
    // The other nodes continue without it.
    cluster.stop_node(leader).await;
    let next = cluster.leader(1).await;
    cluster.propose_all(next, 1, 2..10).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_moves_to_another_node_under_load() {
    let setup = Setup { raft: small_logs(), ..Setup::default() };
    let mut cluster = Cluster::set_up(setup, &[1], 4).await;
    let leader = cluster.leader(1).await;
    cluster.propose_all(leader, 1, 0..100).await;
    let removed = 1 + leader % 3;
    let kept = 1 + removed % 3;
    let with_roles = |old, new| {
        let roles = [(leader, Role::Voter), (kept, Role::Voter), (removed, old), (4, new)];
        let member = |(peer, role)| GroupMember { peer: PeerId(peer), node: NodeId(peer), role };
        roles.map(member).to_vec()
    };

    cluster.change_members(leader, 1, &with_roles(Role::Voter, Role::Learner)).await;
    cluster.create_peer_on_message(4, 1, 4).await;
    cluster.propose_all(leader, 1, 100..200).await;
    eventually("the learner has caught up", || cluster.count(4, 1) == 200).await;
    eventually("the learner installs a snapshot", || {
        cluster.node(4).counters().snapshots_installed.get() > 0
    })
    .await;
    cluster.change_members(leader, 1, &with_roles(Role::DemotingVoter, Role::IncomingVoter)).await;
    cluster.propose_all(leader, 1, 200..300).await;
    cluster.change_members(leader, 1, &with_roles(Role::Learner, Role::Voter)).await;
    cluster.propose_all(leader, 1, 300..400).await;
    let mut rest = with_roles(Role::Learner, Role::Voter);
    rest.retain(|member| member.peer != PeerId(removed));
    cluster.change_members(leader, 1, &rest).await;
    eventually("the removed replica's data is deleted", || cluster.count(removed, 1) == 0).await;
    eventually("it forgets its leader", || cluster.view(removed, 1).leader().is_none()).await;

    // The new replica is a voter, so the group survives the loss of the old leader.
    cluster.stop_node(leader).await;
    let find_leader = || [4, kept].into_iter().find(|node| cluster.leads(*node, 1));
    eventually("another node leads", || find_leader().is_some()).await;
    let next = cluster.leader(1).await;
    cluster.propose_all(next, 1, 400..500).await;
    eventually("the new replica has caught up", || cluster.count(4, 1) == 500).await;
    cluster.stop().await;
}
