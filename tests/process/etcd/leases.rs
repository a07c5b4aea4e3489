//! Leases: renewal, revocation and expiry.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::{TryStreamExt as _, future::join_all, stream};
use quorate_etcd::pb;
use quorate_test_support::eventually;
use tonic::{Code, Response};

use super::session::{LONG_TTL, Session, TIMEOUT, call, next, put_request, start};

async fn keep_alive(session: &Session, ids: &[i64]) -> Vec<pb::LeaseKeepAliveResponse> {
    let responses = call(async || {
        let requests = Vec::from_iter(ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }));
        let responses = session.leases().lease_keep_alive(stream::iter(requests)).await?;
        responses.into_inner().try_collect().await.map(Response::new)
    });
    responses.await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alives_share_commits_and_another_gateway_expires_the_rest() {
    let (cluster, mut first, session) = start().await;
    join_all((1..=100).map(|id| session.grant(id, LONG_TTL + id))).await;
    let ids = Vec::from_iter((0..=100).rev().chain([7, 7]));
    let mut responses = keep_alive(&session, &ids).await;
    let wanted = ids.iter().map(|&id| (id, if id == 0 { 0 } else { LONG_TTL + id }));
    assert!(responses.iter().map(|it| (it.id, it.ttl)).eq(wanted), "{responses:?}");
    responses.dedup_by_key(|it| it.header);
    assert!(responses.len() < 50, "{} commits", responses.len());

    session.put("kept", 1).await;
    // On a slow machine, the lease may expire before it has a key or a renewal.
    let renewed_at = loop {
        session.grant(-1, 1).await;
        let put = call(async || session.kv().put(put_request("short", -1)).await).await;
        let sent_at = Instant::now();
        if put.is_ok() && keep_alive(&session, &[-1]).await[0].ttl == 2 {
            break sent_at;
        }
    };
    first.kill();
    let second = cluster.start_gateway(2, &[]);
    let session = Session::new(&second);
    eventually("the lease expires", TIMEOUT, || async {
        (session.lease(-1).await.ttl == -1).then_some(()).ok_or(String::new())
    })
    .await;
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

    // These keys exceed what a small gateway deletes in one transaction.
    let small = cluster.start_gateway(2, &["--memory-mib=256"]);
    session.grant(1, LONG_TTL).await;
    session.fill(&"k".repeat(7_900), 11, 1).await;
    Session::new(&small).revoke(1).await;
    assert_eq!((session.list().await.len(), session.lease(1).await.ttl), (1, -1));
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
