//! The Lock and Election services, across two gateways.

use futures::StreamExt as _;
use quorate_etcd::pb::{self, election_client::ElectionClient, lock_client::LockClient};
use quorate_test_support::{TestProcess, eventually};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, Response, Status};

use super::channel;
use super::session::{LONG_TTL, Session, TIMEOUT, start};

/// Runs a call in the background, and repeats it while the cluster is unavailable. Its error is the
/// text of a refusal, which has the code `Unknown` in these services.
fn spawn<T: Send + 'static, F: Future<Output = Result<Response<T>, Status>> + Send>(
    gateway: &TestProcess,
    call: impl FnOnce(tonic::transport::Channel) -> F + Clone + Send + 'static,
) -> JoinHandle<Result<T, String>> {
    let channel = channel(gateway);
    let attempts = async move {
        loop {
            let attempt = call.clone()(channel.clone());
            match attempt.await {
                Ok(response) => return Ok(response.into_inner()),
                Err(it) if it.code() == Code::Unknown => return Err(it.message().to_owned()),
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
            }
        }
    };
    tokio::spawn(async { timeout(TIMEOUT, attempts).await.unwrap() })
}

async fn wait_for_keys(session: &Session, wanted: &[&str]) {
    eventually("the queue has the expected keys", TIMEOUT, || async {
        let keys = Vec::from_iter(session.list().await.into_iter().map(|kv| kv.key));
        (keys == wanted).then_some(()).ok_or(format!("{keys:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_leadership_pass_to_the_oldest_live_contender() {
    let (cluster, first, session) = start().await;
    let second = cluster.start_gateway(2, &[]);
    for id in 10..14 {
        session.grant(id, LONG_TTL).await;
    }
    locks(&session, [&first, &second]).await;
    elections(&session, [&first, &second]).await;
}

async fn locks(session: &Session, gateways: [&TestProcess; 2]) {
    let lock = |lease: i64| {
        let request = pb::LockRequest { name: "l".into(), lease };
        spawn(gateways[lease as usize % 2], |it| async { LockClient::new(it).lock(request).await })
    };
    let unlock = |key| {
        let request = pb::UnlockRequest { key };
        spawn(gateways[0], |it| async { LockClient::new(it).unlock(request).await })
    };
    assert_eq!(lock(99).await.unwrap().unwrap_err(), "etcdserver: requested lease not found");
    let held = lock(10).await.unwrap().unwrap();
    let (cancelled, expired) = (lock(11), lock(12));
    wait_for_keys(session, &["l/a", "l/b", "l/c"]).await;
    let last = lock(13);
    wait_for_keys(session, &["l/a", "l/b", "l/c", "l/d"]).await;
    assert_eq!(lock(10).await.unwrap().unwrap().key, held.key);
    cancelled.abort();
    session.revoke(12).await;
    assert_eq!(expired.await.unwrap().unwrap_err(), "mutex: session is expired");
    wait_for_keys(session, &["l/a", "l/d"]).await;
    assert!(!last.is_finished());
    unlock(held.key).await.unwrap().unwrap();
    let won = last.await.unwrap().unwrap();
    assert_eq!(session.list_at(won.header.unwrap().revision).await.unwrap().count, 1);
    unlock(won.key).await.unwrap().unwrap();
}

async fn elections(session: &Session, [first, second]: [&TestProcess; 2]) {
    let name = || pb::LeaderRequest { name: "e".into() };
    let leader =
        || spawn(first, move |it| async move { ElectionClient::new(it).leader(name()).await });
    let campaign = |gateway, lease, value: &'static str| {
        let request = pb::CampaignRequest { name: name().name, lease, value: value.into() };
        spawn(gateway, |it| async { ElectionClient::new(it).campaign(request).await })
    };
    assert_eq!(leader().await.unwrap().unwrap_err(), "election: no leader");
    let values =
        spawn(second, move |it| async move { ElectionClient::new(it).observe(name()).await });
    let mut values = values.await.unwrap().unwrap().map(|it| it.unwrap().kv.unwrap().value);
    let mut last = None;
    // A repeated request repeats a value.
    let mut observe = async || loop {
        let value = timeout(TIMEOUT, values.next()).await.unwrap().unwrap();
        if last.replace(value.clone()) != Some(value.clone()) {
            break value;
        }
    };
    let elected = campaign(first, 10, "one").await.unwrap().unwrap().leader;
    assert_eq!(observe().await, "one");
    let successor = campaign(second, 11, "three");
    wait_for_keys(session, &["e/a", "e/b"]).await;
    let proclaim = || {
        let request = pb::ProclaimRequest { leader: elected.clone(), value: "two".into() };
        spawn(second, |it| async { ElectionClient::new(it).proclaim(request).await })
    };
    proclaim().await.unwrap().unwrap();
    assert_eq!(observe().await, "two");
    assert!(!successor.is_finished());
    let request = pb::ResignRequest { leader: elected.clone() };
    spawn(first, |it| async { ElectionClient::new(it).resign(request).await })
        .await
        .unwrap()
        .unwrap();
    successor.await.unwrap().unwrap();
    assert_eq!(observe().await, "three");
    assert_eq!(proclaim().await.unwrap().unwrap_err(), "election: not leader");
    assert_eq!(leader().await.unwrap().unwrap().kv.unwrap().key, "e/b");
}
