//! A damaged SST file disables only the affected replicas, which are rebuilt in place.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use quorate_client::change_feed::FeedOptions;
use quorate_test_support::{Cluster, ClusterShape, TestProcess, preload, until};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use crate::conditions::{TIMEOUT, await_event, metric};
use crate::retried;
use crate::transactions::change_feed::catch_up;

const KEYS_PER_REGION: usize = 600;

/// Source of a preloaded library that prolongs the scrub thread's sleep while a marker file exists.
const SCRUB_GATE: &str = r#"
#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_nanosleep(clockid_t id, int flags, const struct timespec *span, struct timespec *left) {
    char thread[17] = "";
    if (syscall(SYS_clock_nanosleep, id, flags, span, left) != 0) return errno;
    prctl(PR_GET_NAME, thread);
    while (strcmp(thread, "scrub") == 0 && access(getenv("SCRUB_HELD"), F_OK) == 0)
        poll(NULL, 0, 10);
    return 0;
}

int nanosleep(const struct timespec *span, struct timespec *left) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, span, left) == 0 ? 0 : -1;
}
"#;

/// Returns the pairs of both regions. The values of the second are large enough for blob files.
fn pairs() -> Vec<(Bytes, Bytes)> {
    let mut rng = SmallRng::seed_from_u64(1);
    let keys =
        ["a", "b"].map(|prefix| (0..KEYS_PER_REGION).map(move |n| format!("{prefix}{n:04}")));
    let pair = |key: String| {
        let mut value = vec![0; if key.starts_with('a') { 1_000 } else { 1_100 }];
        rng.fill_bytes(&mut value);
        (key.into(), value.into())
    };
    keys.into_iter().flatten().map(pair).collect()
}

/// Starts a cluster with default settings and two regions of data.
async fn start_with_data(stores: usize) -> Cluster {
    let shape = ClusterShape { placements: 1, stores, ..ClusterShape::default() };
    let cluster = Cluster::start(shape).await;
    cluster.quorate(&["settings", "set", "schedule.paused=balance-leader,hot-region"]).with_code(0);
    cluster.client().await.batch_put(pairs()).await.unwrap();
    cluster.quorate(&["region", "split", "b"]).with_code(0);
    // Otherwise a store that a test stops could lack the data, and catch up by a snapshot that is
    // unrelated to the damage.
    until("all replicas have the data", TIMEOUT, || {
        let output = cluster.quorate(&["region", "check", "all"]);
        if output.code == 0 { Ok(()) } else { Err(output.stdout + &output.stderr) }
    });
    cluster
}

fn stop(store: &mut TestProcess) {
    store.terminate();
    assert!(store.wait_for_exit(TIMEOUT).success());
}

/// Flips the first bit of `value` in place, in every file of a column family that has it.
fn flip_bit(dir: &Path, family: &str, value: &[u8]) -> usize {
    let find = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).position(|it| it == part);
    let mut flipped = 0;
    for entry in std::fs::read_dir(dir.join("db")).unwrap() {
        let path = entry.unwrap().path();
        let Ok(bytes) = std::fs::read(&path) else { continue };
        let is_sst = path.extension().is_some_and(|it| it == "sst");
        let is_blob = path.extension().is_some_and(|it| it == "blob");
        let is_of_family = (is_blob && family == "data")
            || (is_sst && find(&bytes, format!("name{family}").as_bytes()).is_some());
        if let Some(at) = find(&bytes, value).filter(|_| is_of_family)
            && let Ok(file) = OpenOptions::new().write(true).open(&path)
        {
            file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
            flipped += 1;
        }
    }
    flipped
}

/// Restarts a store after damaging the block or blob that holds the value of `pairs()[pair]`.
fn damage(store: &mut TestProcess, pair: usize) {
    let value = &pairs()[pair].1[100..132];
    stop(store);
    // At startup, the store flushes the replayed WAL to SST files.
    until("the pair is in a file", TIMEOUT, || {
        store.start();
        store.wait_ready(TIMEOUT);
        stop(store);
        (flip_bit(&store.data, "data", value) > 0).then_some(()).ok_or("not yet".to_owned())
    });
    store.start();
    store.wait_ready(TIMEOUT);
}

/// Moves the leaders of both regions to a store and reads every pair.
async fn read_all_from(cluster: &Cluster, store: usize) {
    let id = cluster.store_ids()[store].to_string();
    for key in ["a", "b"] {
        until("the store leads", TIMEOUT, || {
            let shown = cluster.quorate(&["region", "show", "--key", key, "-o", "json"]).stdout;
            let region: serde_json::Value = serde_json::from_str(&shown).map_err(|_| &shown)?;
            if region["leader"] == id {
                return Ok(());
            }
            let name = region["region"].as_str().unwrap();
            Err(cluster.quorate(&["region", "transfer-leader", name, &id]).stderr)
        });
    }
    let client = cluster.client().await;
    for (key, value) in pairs() {
        assert!(client.get(key.clone()).await.unwrap() == Some(value), "{key:?} is wrong");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_stores_with_damaged_blocks_rebuild_their_replicas() {
    let mut cluster = start_with_data(3).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    damage(&mut cluster.stores[1], KEYS_PER_REGION * 3 / 2);
    let pids: Vec<_> = cluster.stores.iter().map(TestProcess::pid).collect();

    // No client reads the damaged blocks: the scrub or a compaction finds them.
    for (id, kind) in cluster.store_ids().iter().zip([".sst", "blob"]) {
        await_event(&cluster, "damage-found", &[&format!("{id} "), kind]).await;
        await_event(&cluster, "data-damaged-ended", &[&format!("{id} ")]).await;
    }
    until("the scrub has run", TIMEOUT, || {
        let bytes = metric(&cluster.stores[0], "quorate_scrub_bytes_total");
        (bytes > 0).then_some(()).ok_or("no bytes verified".to_owned())
    });
    cluster.wait_healthy().await;
    for store in 0..2 {
        read_all_from(&cluster, store).await;
        // A rebuild request repeated during the transfer, or a leader change, can cause a second
        // snapshot.
        assert!(metric(&cluster.stores[store], "quorate_raft_snapshots_received_total") >= 1);
    }
    assert_eq!(pids, cluster.stores.iter().map(TestProcess::pid).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_reads_a_damaged_block_hands_over_and_no_read_fails() {
    let mut cluster = start_with_data(3).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    read_all_from(&cluster, 0).await;
    await_event(&cluster, "data-damaged-ended", &[]).await;
    read_all_from(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_reports_its_damage_and_serves_the_other_keys() {
    let mut cluster = start_with_data(1).await;
    damage(&mut cluster.stores[0], KEYS_PER_REGION / 2);
    let damaged = format!("a{:04}", KEYS_PER_REGION / 2);
    let read = cluster.quorate(&["kv", "get", &damaged, "--timeout", "3"]);
    assert!(read.code > 1 && read.stdout.is_empty(), "{read:?}");
    await_event(&cluster, "data-damaged", &["no other voter"]).await;
    let (key, value) = pairs().remove(0);
    assert!(cluster.client().await.get(key).await.unwrap() == Some(value));
    until("the status names the damage", TIMEOUT, || {
        let output = cluster.quorate(&["status"]);
        if output.code == 2 && output.stdout.contains("no other voter") {
            Ok(())
        } else {
            Err(output.stdout)
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_placement_leader_is_rebuilt_and_a_damaged_applied_log_loses_no_data() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 3, ..ClusterShape::default() }).await;
    // The log is kept for a store that is down.
    stop(&mut cluster.stores[2]);
    let client = cluster.client().await;
    for (key, value) in pairs().into_iter().take(20) {
        retried("a put", TIMEOUT, || client.put(key.clone(), value.clone())).await;
    }

    // No scrub may begin until the damage is done and the damaged member leads.
    let scrub_gate = tempfile::NamedTempFile::new().unwrap();
    if cfg!(target_os = "linux") {
        let library = preload::build(cluster.home(), "scrub-gate", SCRUB_GATE).unwrap();
        for process in [&mut cluster.placements[0], &mut cluster.stores[0]] {
            process.preload(&library);
            process.set_variable("SCRUB_HELD", scrub_gate.path());
        }
    }

    // At startup, the member flushes its state to an SST file, which begins with a data block.
    let member = &mut cluster.placements[0];
    stop(member);
    member.start();
    member.wait_ready(TIMEOUT);
    until("the state is in an SST file", TIMEOUT, || {
        (flip_bit(&member.data, "data", b"cluster") > 0).then_some(()).ok_or("not yet".to_owned())
    });
    // Damage the Raft log while the store runs. The block also holds the term and the vote, which
    // only a running store can rewrite from memory.
    let store = &mut cluster.stores[0];
    stop(store);
    store.start();
    store.wait_ready(TIMEOUT);
    until("the log is in an SST file", TIMEOUT, || {
        let flipped = flip_bit(&store.data, "raft", &pairs()[10].1[100..132]);
        (flipped > 0).then_some(()).ok_or("not yet".to_owned())
    });
    let _ = cluster.quorate(&["placement", "transfer-leader", "1"]);
    drop(scrub_gate);

    await_event(&cluster, "data-damaged", &["placement-1 ", "waits for a snapshot"]).await;
    await_event(&cluster, "data-damaged-ended", &["placement-1 "]).await;
    assert_ne!(cluster.placement_leader().await, 0);
    let dir = cluster.stores[0].data.file_name().unwrap().to_str().unwrap();
    await_event(&cluster, "damage-found", &[dir, ".sst", "replaced it without loss"]).await;
    for process in [&mut cluster.placements[0], &mut cluster.stores[0]] {
        stop(process);
        process.start();
    }
    cluster.stores[2].start();
    cluster.wait_healthy().await;
    until("all replicas agree", TIMEOUT, || {
        let output = cluster.quorate(&["region", "check", "all"]);
        if output.code == 0 { Ok(()) } else { Err(output.stdout + &output.stderr) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_commit_log_stops_neither_the_store_nor_a_feed() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let started = client.placement().timestamp().await.unwrap();
    let txn = client.begin().await.unwrap();
    (0..100).for_each(|number| txn.put(format!("k{number:03}"), "value").unwrap());
    txn.commit().await.unwrap();
    let store = &mut cluster.stores[0];
    // At startup, the store flushes the replayed WAL to SST files.
    until("the commit log is in a file", TIMEOUT, || {
        stop(store);
        let flipped = flip_bit(&store.data, "meta", b"k099");
        store.start();
        store.wait_ready(TIMEOUT);
        (flipped > 0).then_some(()).ok_or("not yet".to_owned())
    });
    await_event(&cluster, "damage-found", &[".sst", "replaced it without loss"]).await;
    cluster.wait_healthy().await;
    let mut feed = client.change_feed(.., FeedOptions::default().after(started)).await.unwrap();
    let commits = catch_up(&client, &mut feed).await;
    assert_eq!(commits.iter().map(|it| it.changes.len()).sum::<usize>(), 100);
}
