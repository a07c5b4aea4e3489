//! Data of layout 1 is upgraded before it is served. [`released`](crate::released) opens such data
//! as release 0.1.4 wrote it.

use prost::encoding::uint64;
use quorate_client::{Client, Versioned};
use quorate_etcd::core::layout;
use quorate_etcd::core::revision::Spacing;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually};

use super::session::{LONG_TTL, Session, TIMEOUT, next_keys, start};
use crate::run_cli;

/// The fields of the epoch record that have its format, and the timestamp of its first revision.
const FORMAT_TAG: u32 = 1;
const ORIGIN_TAG: u32 = 6;
/// The time in which gateways that still serve layout 1 notice the upgrade.
const NOTICE_MS: u64 = 3_000;

async fn read(client: &Client, key: bytes::Bytes) -> Versioned {
    client.begin().await.unwrap().get_versioned(key).await.unwrap().unwrap()
}

/// Returns the epoch record, and its format, which is the value of its first field.
async fn epoch(client: &Client) -> (Versioned, u8) {
    let row = read(client, layout::epoch_key()).await;
    let format = row.value[1];
    (row, format)
}

/// Gives the record of a first epoch the format of layout 1. No gateway may be running.
pub(crate) async fn mark_as_layout_1(client: &Client) {
    let (row, _) = epoch(client).await;
    let mut record = Vec::new();
    uint64::encode(FORMAT_TAG, &1, &mut record);
    record.extend_from_slice(&row.value[record.len()..]);
    uint64::encode(ORIGIN_TAG, &row.commit_ts.as_u64(), &mut record);
    let aligned = client.with_aligned_commits(Spacing::Default.shift()).unwrap();
    let txn = aligned.begin().await.unwrap();
    txn.put(layout::epoch_key(), record).unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_finish_an_interrupted_upgrade_and_keep_revisions_leases_and_history() {
    let (cluster, mut first, session) = start().await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    session.grant(1, LONG_TTL).await;
    session.keep_alive(&[1]).await;
    let oldest = session.put("plain", 0).await;
    session.put("leased", 1).await;
    let before = session.list().await;
    first.kill();
    mark_as_layout_1(&client).await;
    run_cli(&cluster, "backup create repo").with_code(0);

    // Two gateways race for the upgrade, and both crash once it is recorded.
    let placement = format!("--placement={}", cluster.placement_addresses()[0]);
    let mut gateways = [first, TestProcess::gateway(cluster.home(), 2, vec![placement])];
    gateways.iter_mut().for_each(TestProcess::start);
    let upgraded_at = eventually("the record has layout 2", TIMEOUT, || async {
        let (row, format) = epoch(&client).await;
        (format == 2).then_some(row.commit_ts).ok_or(format!("format {format}"))
    })
    .await;
    gateways.iter_mut().for_each(TestProcess::kill);
    gateways.iter_mut().for_each(TestProcess::start);

    let second = Session::new(&gateways[1]);
    let steady = second.revision().await;
    let written = session.put("new", 0).await;
    let written_at = read(&client, layout::data_key(b"new")).await.commit_ts;
    // In layout 1, a client could have seen every revision until the upgrade was noticed.
    let steady_at = written_at.as_u64() - (((written - steady) as u64) << Spacing::Default.shift());
    assert!(steady_at >> 18 >= upgraded_at.physical_ms + NOTICE_MS);
    assert_eq!(epoch(&client).await.0.commit_ts, upgraded_at, "the record was written again");

    assert_eq!(second.list_at(steady).await.unwrap().kvs, before);
    assert_eq!(second.list_at(oldest).await.unwrap().count, 1);
    assert_eq!(second.lease(1).await.keys, ["leased"]);
    let mut watch = second.watch(oldest).await;
    session.revoke(1).await;
    let mut keys = Vec::new();
    while keys.len() < 4 {
        keys.extend(next_keys(&mut watch).await);
    }
    assert_eq!(keys, ["plain", "leased", "new", "leased"]);
    drop(gateways);

    // A backup of layout 1, restored where no gateway has run, gets layout 2 from its reset.
    let target = Cluster::start(ClusterShape::small()).await;
    std::os::unix::fs::symlink(cluster.home().join("repo"), target.home().join("repo")).unwrap();
    run_cli(&target, "backup restore repo latest").with_code(0);
    run_cli(&target, "etcd reset --timeout 60").with_code(0);
    assert_eq!(epoch(&target.client().await).await.1, 2);
    let gateway = target.start_gateway(1, &[]);
    let restored = Session::new(&gateway);
    assert_eq!(restored.list().await, before);
    assert_eq!(restored.lease(1).await.keys, ["leased"]);
}
