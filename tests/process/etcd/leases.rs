//! Leases: renewal, revocation and expiry.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_etcd::{core::layout, pb};
use quorate_test_support::{Cluster, eventually};
use tonic::Code;

use super::session::{
    LONG_TTL, Session, TIMEOUT, await_index_entries, call, next, put_request, split_at, start,
};
use crate::conditions::metric;
use crate::retried;

/// Returns the output of `work`, and the number of Raft commands during it.
async fn with_commands<T>(cluster: &Cluster, work: impl Future<Output = T>) -> (T, u64) {
    let count = || metric(&cluster.stores[0], "quorate_raft_proposals_total ");
    let (before, output) = (count(), work.await);
    (output, count() - before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_a_lease_needs_no_two_phase_commit_across_regions() {
    let (cluster, _gateway, session) = start().await;
    split_at(&cluster, &["a", "z"]).await;
    let grants = async {
        for id in 1..=50 {
            session.grant(id, LONG_TTL).await;
        }
    };
    let commands = with_commands(&cluster, grants).await.1;
    assert!(commands < 2 * 50, "{commands} commands for 50 grants");
    let keys = Vec::from_iter((0..200).map(|number| format!("event/{number:03}")));
    for lease in [1, 2] {
        let puts = async {
            for key in &keys {
                session.put(key, lease).await;
            }
        };
        let start = Instant::now();
        let commands = with_commands(&cluster, puts).await.1;
        // Once a second, the gateway deletes the entries of the keys that have left lease 1.
        let deletions = if lease == 2 { start.elapsed().as_secs() } else { 0 };
        assert!(commands < 200 * 5 / 2 + deletions, "{commands} commands for 200 puts");
    }
    let together = join_all(keys.iter().map(|key| session.put(key, 3)));
    let commands = with_commands(&cluster, together).await.1;
    assert!(commands < 200 * 3 / 2, "{commands} commands for 200 concurrent puts");

    // The keys have left the first two leases, whose index entries may still exist.
    assert_eq!(session.lease(2).await.keys, [""; 0]);
    session.revoke(2).await;
    assert_eq!(session.lease(3).await.keys, keys);
    await_index_entries(&cluster, 200).await;
    session.revoke(3).await;
    assert_eq!(session.list().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_when_every_gateway_says_it_will_despite_restarts() {
    const TTL: i64 = 20;
    let (mut cluster, mut first, session) = start().await;
    session.grant(1, TTL).await;
    let granted_at = Instant::now();
    let await_ttl = async |session: &Session, most| {
        eventually("the lease ages", TIMEOUT, || async {
            let ttl = session.lease(1).await.ttl;
            (ttl <= most).then_some(()).ok_or(format!("{ttl}"))
        })
        .await;
    };
    await_ttl(&session, TTL - 3).await;

    // An outage extends the lease, and a gateway that has not seen it says so too.
    let placement = cluster.placement().await;
    cluster.stores[0].kill();
    first.kill();
    let now_ms = async || retried("timestamp", TIMEOUT, || placement.timestamp()).await.physical_ms;
    let stopped_ms = now_ms().await;
    eventually("the outage lasts", TIMEOUT, || async {
        (now_ms().await > stopped_ms + 2_000).then_some(()).ok_or(String::new())
    })
    .await;
    cluster.stores[0].start();
    let second = cluster.start_gateway(2, &[]);
    let survivor = Session::new(&second);
    let (asked_at, promised) = (Instant::now(), survivor.lease(1).await.ttl);
    let end = asked_at + Duration::from_secs(promised.try_into().unwrap());
    assert!(end > granted_at + Duration::from_secs(TTL as u64), "{promised} s are left");

    // The only gateway that remains starts shortly before the end, and does not wait a whole TTL.
    await_ttl(&survivor, 4).await;
    first.start();
    first.wait_ready(TIMEOUT);
    drop(second);
    let overdue = Cell::new(None);
    eventually("the lease expires", TIMEOUT, || async {
        let (ttl, now_ms) = (session.lease(1).await.ttl, now_ms().await);
        overdue.set((ttl <= 0).then(|| overdue.get().unwrap_or(now_ms)));
        let overdue_ms = overdue.get().map_or(0, |since| now_ms - since);
        assert!(overdue_ms < TTL as u64 * 500, "the lease outlives its TTL by half");
        (ttl == -1).then_some(()).ok_or(format!("{ttl}"))
    })
    .await;
    assert!(Instant::now() >= end, "the lease ended before the time that was promised");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alives_share_commits_and_another_gateway_expires_the_rest() {
    let (cluster, mut first, session) = start().await;
    join_all((1..=100).map(|id| session.grant(id, LONG_TTL + id))).await;
    let ids = Vec::from_iter((0..=100).rev().chain([7, 7]));
    let (responses, commands) = with_commands(&cluster, session.keep_alive(&ids)).await;
    let wanted = ids.iter().map(|&id| (id, if id == 0 { 0 } else { LONG_TTL + id }));
    assert!(responses.iter().map(|it| (it.id, it.ttl)).eq(wanted), "{responses:?}");
    assert!(commands < 50, "{commands} commits");

    session.put("kept", 1).await;
    // On a slow machine, the lease may expire before it has a key or a renewal.
    let renewed_at = loop {
        session.grant(-1, 1).await;
        let put = call(async || session.kv().put(put_request("short", -1)).await).await;
        let sent_at = Instant::now();
        if put.is_ok() && session.keep_alive(&[-1]).await[0].ttl == 2 {
            break sent_at;
        }
    };
    first.kill();
    let second = cluster.start_gateway(2, &[]);
    let session = Session::new(&second);
    session.await_end(-1).await;
    assert!(renewed_at.elapsed() >= Duration::from_secs(2), "the lease expired early");
    assert_eq!(session.list().await.len(), 1);
    assert_eq!(session.lease(1).await.keys, ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_deletes_all_keys_at_one_revision_despite_concurrent_puts() {
    let (cluster, _gateway, session) = start().await;
    cluster.split(&cluster.placement().await, vec!["__etcd/k/many/5".into()]).await;
    session.grant(1, LONG_TTL).await;
    session.fill("many/", 10, 1).await;
    session.put("detached", 1).await;
    let mut watch = session.watch(session.put("detached", 0).await + 1).await;
    let count = Cell::new(0);
    let attach = async || loop {
        let put = put_request(&format!("late/{}", count.replace(count.get() + 1)), 1);
        if let Err(status) = call(async || session.kv().put(put.clone()).await).await {
            break assert_eq!(status.code(), Code::NotFound, "{status}");
        }
    };
    tokio::join!(attach(), attach(), session.revoke(1));
    assert_eq!(Vec::from_iter(session.list().await.into_iter().map(|kv| kv.key)), ["detached"]);
    let revision = loop {
        let events = next(&mut watch).await.unwrap().events;
        if let Some(kv) = events.into_iter().filter_map(|it| it.kv).find(|kv| kv.version == 0) {
            break kv.mod_revision;
        }
    };
    assert!(session.list_at(revision - 1).await.unwrap().count > 1_000);
    assert_eq!(session.list_at(revision).await.unwrap().count, 1);
    let client = cluster.client().await;
    let now = retried("timestamp", TIMEOUT, || client.placement().timestamp()).await;
    assert_eq!(client.snapshot(now).count(layout::indexes()).await.unwrap(), 0);

    // These keys exceed what a small gateway deletes in one transaction.
    let small = cluster.start_gateway(2, &["--memory-mib=256"]);
    session.grant(1, LONG_TTL).await;
    session.fill(&"k".repeat(7_900), 11, 1).await;
    Session::new(&small).revoke(1).await;
    assert_eq!((session.list().await.len(), session.lease(1).await.ttl), (1, -1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_revocation_outlasts_the_deadline_of_its_client() {
    let (_cluster, _gateway, session) = start().await;
    session.grant(1, LONG_TTL).await;
    session.fill("many/", 50, 1).await;
    // A call with so short a deadline may end before it reaches the gateway.
    eventually("the lease ends", TIMEOUT, || async {
        let mut leases = session.leases();
        let revoked = leases.lease_revoke(pb::LeaseRevokeRequest { id: 1 });
        let result = tokio::time::timeout(Duration::from_millis(5), revoked).await;
        (session.lease(1).await.ttl == -1).then_some(()).ok_or(format!("{result:?}"))
    })
    .await;
    assert_eq!(session.list().await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_revocations_spare_a_later_lease_with_the_same_id() {
    let (_cluster, _gateway, session) = start().await;
    session.grant(1, LONG_TTL).await;
    session.fill("many/", 30, 1).await;
    let revoke =
        |_| async { session.leases().lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await };
    let request = pb::LeaseGrantRequest { id: 1, ttl: LONG_TTL };
    // Without a pause, the grant follows the first revocation while the others still wait.
    let grant = async { while session.leases().lease_grant(request).await.is_err() {} };
    let granted = tokio::time::timeout(TIMEOUT, grant);
    tokio::join!(join_all((0..30).map(revoke)), granted).1.unwrap();
    assert_eq!((session.lease(1).await.granted_ttl, session.list().await), (LONG_TTL, vec![]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_deletes_outdated_index_entries_before_it_stops() {
    let (cluster, gateway, session) = start().await;
    session.grant(1, LONG_TTL).await;
    session.put("a", 1).await;
    session.put("a", 0).await;
    gateway.terminate();
    await_index_entries(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leases_expire_together() {
    let (_cluster, _gateway, session) = start().await;
    session.grant(1, LONG_TTL).await;
    join_all((2..300).map(|id| session.grant(id, 2))).await;
    eventually("only the long lease remains", TIMEOUT, || async {
        let listed = call(async || session.leases().lease_leases(pb::LeaseLeasesRequest {}).await);
        let leases = listed.await.unwrap().leases;
        (leases == [pb::LeaseStatus { id: 1 }]).then_some(()).ok_or(format!("{leases:?}"))
    })
    .await;
}
