//! The current revision changes only with writes, and stays usable however long there are none.

use quorate_client::Timestamp;
use quorate_etcd::pb;
use quorate_test_support::{Cluster, eventually};

use super::session::{LONG_TTL, Session, TIMEOUT, call, next, next_keys, put_request, start};
use crate::{retried, run_cli};

async fn now(cluster: &Cluster) -> Timestamp {
    let placement = cluster.placement().await;
    retried("timestamp", TIMEOUT, || placement.timestamp()).await
}

async fn await_gc_of(cluster: &Cluster, at: Timestamp) {
    let client = cluster.client().await;
    eventually("the safe point advances", TIMEOUT, || async {
        let read = client.snapshot(at).get("__etcd/k/a").await;
        read.err().and_then(|error| error.safe_point()).ok_or_else(String::new)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_change_of_keys_takes_a_revision() {
    let (cluster, _gateway, session) = start().await;
    assert_eq!(session.revision().await, 1);
    let revision = session.put("a", 0).await;
    let second = cluster.start_gateway(2, &[]);
    let other = Session::new(&second);
    other.grant(1, LONG_TTL).await;
    other.grant(2, 2).await;
    assert_eq!(other.keep_alive(&[1]).await[0].header.unwrap().revision, revision);
    other.revoke(1).await;
    other.await_end(2).await;
    let compact = pb::CompactionRequest { revision, physical: false };
    let compacted = call(async || other.kv().compact(compact).await).await.unwrap();
    assert_eq!(compacted.header.unwrap().revision, revision);
    assert_eq!([session.revision().await, other.revision().await], [revision; 2]);
    assert!(session.list_at(revision + 1).await.unwrap_err().message().contains("future"));
    let later = session.put("a", 0).await;
    assert_eq!(other.revision().await, later);

    // The index of each lease still names the key, which was deleted or has left it.
    for lease in 3..9 {
        session.grant(lease, LONG_TTL).await;
        session.put("b", lease).await;
        let released = if lease % 2 == 0 {
            session.put("b", 0).await
        } else {
            let delete = pb::DeleteRangeRequest { key: "b".into(), ..Default::default() };
            let deleted = call(async || session.kv().delete_range(delete.clone()).await).await;
            deleted.unwrap().header.unwrap().revision
        };
        session.revoke(lease).await;
        assert_eq!(other.revision().await, released);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_watches_and_an_idle_revision_outlast_the_retention() {
    let (cluster, mut gateway, session) = start().await;
    run_cli(&cluster, "settings set gc.retention_ms=8000").with_code(0);
    let large = pb::PutRequest { value: vec![7; 1 << 20].into(), ..put_request("a/1", 0) };
    let put = call(async || session.kv().put(large.clone()).await).await.unwrap();
    let created = put.header.unwrap().revision;
    let _from_now = session.watch_keys("a/", "a0", 0).await;
    let mut busy = session.watch_keys("b/", "b0", created + 1).await;
    let seen = session.put("b/1", 0).await;
    assert_eq!(next_keys(&mut busy).await, ["b/1"]);
    await_gc_of(&cluster, now(&cluster).await).await;

    // A client that has just read may use that revision after another's write.
    let idle = session.revision().await;
    session.put("elsewhere", 0).await;
    assert_eq!(session.list_at(idle).await.unwrap().count, 2);

    // GC must not pass the record of the quiet watchers while no gateway renews it.
    run_cli(&cluster, "settings reset gc.retention_ms").with_code(0);
    gateway.kill();
    gateway.start();
    // etcd's Go client resumes the first watch at the revision of its creation.
    let mut from_now = session.watch_keys("a/", "a0", created).await;
    let mut busy = session.watch_keys("b/", "b0", seen + 1).await;
    for key in ["a/2", "b/2"] {
        session.put(key, 0).await;
    }
    assert_eq!(
        [next_keys(&mut from_now).await, next_keys(&mut from_now).await],
        [["a/1"], ["a/2"]]
    );
    assert_eq!(next_keys(&mut busy).await, ["b/2"]);
    // This client has missed an event.
    assert!(next(&mut session.watch_keys("b/", "b0", seen).await).await.unwrap().canceled);
    // A key's own record stands for its last event.
    assert_eq!(next_keys(&mut session.watch_keys("b/1", "", seen).await).await, ["b/1"]);
}
