//! A data directory that was restored from an older copy is refused, even if no Raft leader remains
//! to detect the lost entries.
//!
//! A *witness* is a process that has seen the restored process in a later state than the copy.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_test_support::{Cluster, ClusterShape, TestProcess, copy_dir, eventually, until};

use crate::conditions::{TIMEOUT, await_event};
use crate::membership::{pause_balance, region_of};
use crate::{retried, run_cli};

const REFUSAL: [&str; 2] = ["older copy", "an empty one and --join"];

fn stop(process: &mut TestProcess) {
    process.terminate();
    assert_eq!(process.wait_for_exit(TIMEOUT).code(), Some(0), "{}", process.log_text());
}

/// Copies the directory of a process between a crash and a restart.
pub(crate) fn copy(process: &mut TestProcess) -> PathBuf {
    process.kill();
    let copy = process.data.with_extension("copy");
    copy_dir(&process.data, &copy);
    process.start();
    copy
}

fn restore(process: &mut TestProcess, copy: &Path) {
    fs::remove_dir_all(&process.data).unwrap();
    copy_dir(copy, &process.data);
    process.start();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_and_a_member_on_older_copies_stop_and_stay_stopped() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 3, ..ClusterShape::default() }).await;
    let copies = [copy(&mut cluster.stores[0]), copy(&mut cluster.placements[0])];
    // Only the first two stores and placement members acknowledge the writes.
    cluster.stores[2].kill();
    cluster.placements[2].kill();
    let client = cluster.client().await;
    retried("a put", TIMEOUT, || client.put("key", "value")).await;
    until("a settings change succeeds", TIMEOUT, || {
        let output = run_cli(&cluster, "settings set merge.min_age_ms=7000000");
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });

    // Restart the witnesses, so that no leader remains and detection relies on persisted state.
    for (processes, copy) in [&mut cluster.stores, &mut cluster.placements].into_iter().zip(&copies)
    {
        let [stale, witness, _] = &mut processes[..] else { panic!("expected 3 processes") };
        stale.kill();
        stop(witness);
        witness.start();
        restore(stale, copy);
        stale.assert_exits_with_error(TIMEOUT, &REFUSAL);
        // The refusal must persist while the witness is down. Otherwise the stale process would
        // elect the third one, which lacks the writes too.
        witness.kill();
        stale.start();
        stale.assert_exits_with_error(TIMEOUT, &REFUSAL);
        processes[1..].iter_mut().for_each(TestProcess::start);
    }
    let found = retried("a read", TIMEOUT, || client.get("key")).await;
    assert_eq!(found.as_deref(), Some(&b"value"[..]));

    for stale in [&mut cluster.stores[0], &mut cluster.placements[0]] {
        fs::write(stale.data.join("ACCEPT_STALE"), "").unwrap();
        stale.start();
    }
    cluster.wait_healthy().await;
    assert!(!cluster.stores[0].data.join("ACCEPT_STALE").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_writes_an_older_copy_has_undone_is_reported_and_rebuilt() {
    let shape = ClusterShape { placements: 1, stores: 3, ..ClusterShape::default() };
    let mut cluster = Cluster::start(shape).await;
    cluster.quorate(&["settings", "set", "schedule.paused=balance-leader,hot-region"]).with_code(0);
    let client = cluster.client().await;
    cluster.stores[2].kill();
    let copy = copy(&mut cluster.stores[1]);
    for _ in 0..12 {
        retried("a put", TIMEOUT, || client.put("undone", "value")).await;
    }
    cluster.stores[0].kill();
    cluster.stores[1].kill();

    // The other two write a longer history. Divergence is detected only if the two histories differ
    // in their terms, which accepting the copy must ensure.
    fs::remove_dir_all(&cluster.stores[1].data).unwrap();
    copy_dir(&copy, &cluster.stores[1].data);
    fs::write(cluster.stores[1].data.join("ACCEPT_STALE"), "").unwrap();
    cluster.stores[1..].iter_mut().for_each(TestProcess::start);
    for _ in 0..30 {
        retried("a put", TIMEOUT, || client.put("key", "old")).await;
    }
    cluster.stores[1..].iter_mut().for_each(TestProcess::kill);

    // The second store stays down, so nothing commits until the first store's diverged replica is
    // rebuilt and accepts entries again.
    cluster.stores[0].start();
    cluster.stores[2].start();
    await_event(&cluster, "log-diverged", &["acknowledged writes may be lost"]).await;
    retried("a put", TIMEOUT, || client.put("key", "new")).await;
    assert_eq!(retried("a read", TIMEOUT, || client.get("undone")).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_refuses_an_older_copy_before_it_votes_and_replaces_its_replicas() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    // The spare store shares no region with the others, so it is not a witness.
    let spare = cluster.join_store(&[]);
    let stale = cluster.store_ids()[1];
    let client = cluster.client().await;
    retried("a put", TIMEOUT, || client.put("key", "old")).await;

    // Only the first two stores acknowledge the new value, so the first is the second's only witness.
    cluster.stores[2].kill();
    cluster.stores[1].kill();
    let copy = cluster.stores[1].data.with_extension("copy");
    copy_dir(&cluster.stores[1].data, &copy);
    let log_offset = cluster.stores[1].log_text().len();
    cluster.stores[1].start();
    retried("a put", TIMEOUT, || client.put("key", "new")).await;
    until("placement records the store's restart", TIMEOUT, || {
        let log = cluster.stores[1].log_text().split_off(log_offset);
        if log.contains("placement recorded this store start") { Ok(()) } else { Err(log) }
    });
    cluster.stores[0].kill();
    cluster.stores[1].kill();

    // The copy and the third store would form a majority that lacks the new value.
    cluster.stores[2].start();
    let log_offset = cluster.stores[1].log_text().len();
    restore(&mut cluster.stores[1], &copy);
    cluster.stores[1].assert_exits_with_error(TIMEOUT, &["older copy", "the placement member at"]);
    await_event(&cluster, "data-lost", &[&format!("{stale} was started on an older copy")]).await;
    let log = cluster.stores[1].log_text().split_off(log_offset);
    assert!(!log.contains("serving store="), "{log}");

    cluster.stores[0].start();
    let found = retried("a read", TIMEOUT, || client.get("key")).await;
    assert_eq!(found.as_deref(), Some(&b"new"[..]));
    eventually("the spare store replaces the refused one", TIMEOUT, || async {
        let region = region_of(&placement, b'k').await;
        let is_replaced = region.peer_on(stale).is_none() && region.peer_on(spare).is_some();
        if is_replaced { Ok(()) } else { Err(format!("{region:?}")) }
    })
    .await;
}
