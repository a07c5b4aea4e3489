//! Stale reads keep their staleness bound and stay available while stores are killed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::{Client, ReadFrom};
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::RECOVERY_TIMEOUT;

/// The acknowledgement time of each number that the writer wrote.
#[derive(Default)]
struct AcknowledgedWrites(Mutex<BTreeMap<u64, Instant>>);

impl AcknowledgedWrites {
    /// Returns the highest number acknowledged by `then`.
    fn before(&self, then: Instant) -> u64 {
        let written = self.0.lock();
        written.iter().rev().find(|(_, at)| **at <= then).map_or(0, |(number, _)| *number)
    }
}

/// Writes ascending numbers to `k` until stopped.
fn write(
    client: Client,
    written: Arc<AcknowledgedWrites>,
    stop: Arc<AtomicBool>,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        for number in 1u64.. {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            if client.put("k", number.to_string()).await.is_ok() {
                written.0.lock().insert(number, Instant::now());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
}

/// Reads `k` and asserts that it reflects all writes acknowledged at least `bound` ago.
async fn read(
    client: &Client,
    written: &AcknowledgedWrites,
    bound: Duration,
) -> Result<u64, String> {
    let started_at = Instant::now();
    let client = client.with_deadline(Duration::from_secs(3));
    let reader = client.with_consistency(ReadFrom::Stale(bound));
    let value = reader.get("k").await.map_err(|error| error.to_string())?;
    let text = value.map_or(String::new(), |value| String::from_utf8(value.to_vec()).unwrap());
    let number = text.parse().unwrap_or(0);
    let min = started_at.checked_sub(bound).map_or(0, |then| written.before(then));
    assert!(number >= min, "read {number}, but {min} was acknowledged {bound:?} earlier");
    Ok(number)
}

/// Reads often enough to reach every replica, and returns the lowest number read.
///
/// The SDK prefers the fastest replica, which may be the leader. Only every 16th read picks its
/// replica round-robin, so reaching all three takes 48 reads.
async fn read_from_all(
    client: &Client,
    written: &AcknowledgedWrites,
    bound: Duration,
) -> Result<u64, String> {
    let mut lowest = u64::MAX;
    for _ in 0..16 * 3 {
        lowest = lowest.min(read(client, written, bound).await?);
    }
    Ok(lowest)
}

/// Returns the sum of a metric over the running stores.
fn metric(cluster: &Cluster, name: &str) -> u64 {
    let value_in = |page: String| {
        let sample = |line: &str| line.strip_prefix(name)?.trim().parse::<u64>().ok();
        page.lines().find_map(sample).unwrap_or(0)
    };
    let pages = cluster.stores.iter().filter_map(|store| store.page("/metrics").ok());
    pages.map(|page| value_in(page.body)).sum()
}

/// Returns the number of stale reads served without a leader lease.
fn stale_read_count(cluster: &Cluster) -> u64 {
    metric(cluster, "quorate_store_stale_reads_total")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_reads_keep_their_bound_and_survive_quorum_loss() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    let (written, stop) =
        (Arc::new(AcknowledgedWrites::default()), Arc::new(AtomicBool::new(false)));
    let writer = write(cluster.client().await, Arc::clone(&written), Arc::clone(&stop));
    let second = Duration::from_secs(1);
    eventually("followers serve", RECOVERY_TIMEOUT, || async {
        read_from_all(&client, &written, second).await?;
        if stale_read_count(&cluster) > 0 {
            Ok(())
        } else {
            Err("only the leader served".to_owned())
        }
    })
    .await;

    // Kill one of three stores under load. No read may exceed its bound.
    let leader = cluster.leaders().await[&b'k'];
    let leader_index = cluster.store_ids().iter().position(|id| *id == leader).unwrap();
    cluster.stores[(leader_index + 1) % 3].kill();
    let (mut reads, until) = (0, Instant::now() + Duration::from_secs(5));
    while Instant::now() < until || reads < 20 {
        assert!(Instant::now() < until + RECOVERY_TIMEOUT, "only {reads} reads succeeded");
        reads += u32::from(read(&client, &written, second).await.is_ok());
    }
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    let last = written.before(Instant::now());

    // The group becomes quiescent. The two remaining stores' liveness heartbeats keep its follower
    // within the staleness bound.
    eventually("all groups are quiescent", RECOVERY_TIMEOUT * 2, || async {
        let asleep = metric(&cluster, "quorate_store_regions_asleep");
        let all = metric(&cluster, "quorate_store_regions");
        if asleep == all { Ok(()) } else { Err(format!("{asleep} of {all}")) }
    })
    .await;
    let before = stale_read_count(&cluster);
    eventually("a quiescent follower serves stale reads", RECOVERY_TIMEOUT, || async {
        let number = read_from_all(&client, &written, second).await?;
        assert!(number >= last, "read {number} after {last}");
        if stale_read_count(&cluster) > before {
            Ok(())
        } else {
            Err("only the leader served".to_owned())
        }
    })
    .await;

    // Kill another store, so that the quorum is lost. Reads with a long bound still succeed, and
    // those with a short one fail.
    cluster.stores[leader_index].kill();
    let hour = Duration::from_secs(3_600);
    for _ in 0..20 {
        eventually("reads succeed", RECOVERY_TIMEOUT, || async {
            let number = read(&client, &written, hour).await?;
            assert!(number >= last, "read {number} after {last}");
            Ok(())
        })
        .await;
    }
    eventually("a read with a short staleness bound is refused", RECOVERY_TIMEOUT, || async {
        match read(&client, &written, second).await {
            Ok(number) => Err(format!("read {number}")),
            Err(_) => Ok(()),
        }
    })
    .await;
    // The closed timestamp from before the second store died still applies.
    let result = read(&client, &written, Duration::from_secs(60)).await;
    assert!(
        result.is_ok_and(|number| number >= last),
        "a read with a 60 s staleness bound failed or missed the last write"
    );
    let shown = cluster.quorate(&["kv", "get", "k", "--read", "stale:3600000"]).with_code(0);
    assert!(shown.stdout.trim().parse::<u64>().unwrap() >= last, "{}", shown.stdout);
    let scanned = cluster.quorate(&["kv", "scan", "--read", "stale:3600000"]).with_code(0);
    assert!(scanned.stdout.contains('k'), "{}", scanned.stdout);
    let wrong = cluster.quorate(&["kv", "get", "k", "--read", "anybody"]);
    wrong.assert_fails(1, &["leader, follower, learner, stale"]);
}
