//! A deletion of several revisions outlives its etcd gateway although the disk is full.

use quorate_etcd::pb;
use quorate_test_support::{Cluster, TestProcess, eventually};

use super::{Disk, NO_SPACE, start_store_on};
use crate::etcd::large_revisions::{deletion, fill_long_keys, interrupt_deletion};
use crate::etcd::session::{LONG_TTL, Session, TIMEOUT, call, put_request};
use crate::etcd::sizes::LEASE;
use crate::run_cli;

/// Runs `scenario` with a gateway that has too many keys for one deletion.
async fn with_keys(scenario: impl AsyncFnOnce(&Disk, &Cluster, &mut TestProcess, &Session)) {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("disk")) {
        Ok(disk) => disk,
        Err(error) => return crate::skip(format!("cannot mount a tmpfs without root: {error}")),
    };
    let cluster = start_store_on(&disk).await;
    let mut gateway = cluster.start_gateway(1, &["--memory-mib=256"]);
    let session = Session::new(&gateway);
    session.grant(LEASE, LONG_TTL).await;
    fill_long_keys(&session).await;
    scenario(&disk, &cluster, &mut gateway, &session).await;
}

async fn await_refusal(session: &Session) {
    eventually("a put is refused", TIMEOUT, || async {
        match session.kv().put(put_request("a", 0)).await {
            Err(status) if status.message() == NO_SPACE => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn await_deletion(session: &Session) {
    let (key, range_end) = ("k".into(), "l".into());
    let request = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
    eventually("all keys are deleted", TIMEOUT, || async {
        let left = call(async || session.kv().range(request.clone()).await).await.unwrap().count;
        (left == 0).then_some(()).ok_or(format!("{left} are left"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn an_undisturbed_deletion_reports_its_count() {
    with_keys(async |disk, _, _, session| {
        disk.keep_full_during(async {
            await_refusal(session).await;
            let response = session.kv().delete_range(deletion("k", "l")).await.unwrap();
            assert_eq!(response.into_inner().deleted, 1_200);
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_gateway_that_starts_later_finishes_a_deletion() {
    with_keys(async |disk, cluster, gateway, session| {
        disk.keep_full_during(async {
            await_refusal(session).await;
            interrupt_deletion(cluster, gateway, session).await.rollback().unwrap();
            gateway.start();
            await_deletion(session).await;
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn a_reset_finishes_a_deletion() {
    with_keys(async |disk, cluster, gateway, session| {
        disk.keep_full_during(async {
            await_refusal(session).await;
            interrupt_deletion(cluster, gateway, session).await.rollback().unwrap();
        })
        .await;
        disk.free();
        super::put(&cluster.client().await, "has", "space").await;
        run_cli(cluster, "etcd reset --force --timeout 60").with_code(0);
        gateway.start();
        await_deletion(session).await;
    })
    .await;
}
