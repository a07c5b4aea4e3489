//! Measures the p99 write latency during snapshot transfers, compared with before.
//!
//! Runs real processes with one region per key prefix. Writes arrive at a fixed rate (open loop),
//! and latency counts from each write's scheduled time, which avoids coordinated omission. Each
//! round kills one store, overwrites all keys so that the Raft logs are truncated past its last
//! index, waits for compactions and measures a baseline. It then restarts the store, which needs a
//! snapshot of every region, and measures until the last one is installed.
//!
//! ```text
//! cargo run --release -p quorate-tests --example snapshot_impact -- [--rounds N] [--seconds N]
//!     [--mib N] [--rate N] [--store-flag --NAME=VALUE]…
//! ```
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{Client, KvPair};
use quorate_test_support::{Cluster, ClusterShape, TestProcess, key_prefixes};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const VALUE_BYTES: usize = 1024;
/// Number of values per batch when filling.
const BATCH: u64 = 128;
/// Number of concurrent batches.
const FILLERS: u64 = 4;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);

struct Arguments {
    rounds: usize,
    seconds: u64,
    mib: u64,
    rate: u64,
    store_flags: Vec<String>,
}

fn arguments() -> Arguments {
    let (rounds, seconds, mib, rate) = (5, 60, 256, 500);
    let mut parsed = Arguments { rounds, seconds, mib, rate, store_flags: Vec::new() };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let value = words.next().unwrap_or_else(|| panic!("{word} needs a value"));
        let number = || value.parse::<u64>().unwrap_or_else(|_| panic!("bad {word}: {value}"));
        match word.as_str() {
            "--rounds" => parsed.rounds = number() as usize,
            "--seconds" => parsed.seconds = number(),
            "--mib" => parsed.mib = number(),
            "--rate" => parsed.rate = number().max(1),
            "--store-flag" => parsed.store_flags.push(value),
            _ => panic!("unknown argument {word}"),
        }
    }
    parsed
}

fn key(letter: u8, number: u64) -> Bytes {
    Bytes::from(format!("{}/data/{number:08}", char::from(letter)))
}

fn value(random: &mut SmallRng) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    random.fill(&mut value[..]);
    value.into()
}

/// Writes every key once.
async fn fill(client: &Client, keys: u64) {
    let mut tasks = tokio::task::JoinSet::new();
    for filler in 0..FILLERS {
        let client = client.clone();
        tasks.spawn(async move {
            let mut random = SmallRng::seed_from_u64(filler);
            for first in (filler * BATCH..keys).step_by((FILLERS * BATCH) as usize) {
                for letter in key_prefixes() {
                    let numbers = first..(first + BATCH).min(keys);
                    let pair = |number| (key(letter, number), value(&mut random));
                    let pairs: Vec<KvPair> = numbers.map(pair).collect();
                    client.batch_put(pairs).await.unwrap();
                }
            }
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.unwrap();
    }
}

/// An open-loop writer that collects latencies in microseconds.
struct Writers {
    stop: Arc<AtomicBool>,
    latencies: Arc<Mutex<Vec<u64>>>,
    failures: Arc<AtomicU64>,
}

impl Writers {
    fn start(client: &Client, rate: u64, keys: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let latencies = Arc::new(Mutex::new(Vec::new()));
        let failures = Arc::new(AtomicU64::new(0));
        let (stopped, recorded, failed) = (stop.clone(), latencies.clone(), failures.clone());
        let client = client.clone();
        tokio::spawn(async move {
            let mut random = SmallRng::seed_from_u64(7);
            let origin = Instant::now();
            let prefixes: Vec<u8> = key_prefixes().collect();
            for number in 0u64.. {
                let due = origin + Duration::from_nanos(number * 1_000_000_000 / rate);
                tokio::time::sleep_until(due.into()).await;
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                let letter = prefixes[random.random_range(0..prefixes.len())];
                let (key, value) = (key(letter, random.random_range(0..keys)), value(&mut random));
                let (client, recorded, failed) = (client.clone(), recorded.clone(), failed.clone());
                tokio::spawn(async move {
                    match client.put(key, value).await {
                        Ok(()) => recorded.lock().push(due.elapsed().as_micros() as u64),
                        Err(_) => drop(failed.fetch_add(1, Ordering::Relaxed)),
                    }
                });
            }
        });
        Self { stop, latencies, failures }
    }

    fn take(&self) -> Window {
        let mut latencies = std::mem::take(&mut *self.latencies.lock());
        latencies.sort_unstable();
        Window(latencies)
    }
}

/// The sorted write latencies of one measurement period, in microseconds.
struct Window(Vec<u64>);

impl Window {
    fn at(&self, quantile: f64) -> u64 {
        let last = self.0.len().saturating_sub(1);
        self.0.get((last as f64 * quantile) as usize).copied().unwrap_or(0)
    }

    fn line(&self) -> String {
        let (count, p50, p99) = (self.0.len(), self.at(0.5), self.at(0.99));
        format!("{count:>6} writes  p50 {p50:>6} µs  p99 {p99:>7} µs  max {:>7} µs", self.at(1.0))
    }
}

/// The sum of a metric's samples.
fn metric(node: &TestProcess, name: &str) -> Option<f64> {
    let page = node.page("/metrics").ok()?.body;
    let samples = page
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
    Some(samples.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
}

/// Returns the seconds that `nodes` spent on Raft log writes, fsynced or not, and the number of
/// their Raft log fsyncs.
fn syncs(nodes: &[TestProcess]) -> (f64, f64) {
    let sum = |name: &str| nodes.iter().filter_map(|node| metric(node, name)).sum::<f64>();
    (sum("quorate_raft_log_write_seconds_total"), sum("quorate_raft_log_syncs_total"))
}

/// Returns the microseconds of Raft log writes per fsync between two results of [`syncs`].
fn mean_sync(from: (f64, f64), to: (f64, f64)) -> f64 {
    (to.0 - from.0) / (to.1 - from.1).max(1.0) * 1e6
}

/// Returns the bytes that the processes have written to disk.
fn disk_bytes_written(nodes: &[TestProcess]) -> u64 {
    let bytes_written = |node: &TestProcess| {
        let text = std::fs::read_to_string(format!("/proc/{}/io", node.pid()?)).ok()?;
        text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<u64>().ok())
    };
    nodes.iter().filter_map(bytes_written).sum()
}

/// Waits for flushes and compactions to finish: until the disk write rate over three seconds is at
/// most 1.5 times `usual` bytes per second.
async fn await_idle_disks(nodes: &[TestProcess], usual: u64) {
    const SPAN: u64 = 3;
    for _ in 0..TRANSFER_TIMEOUT.as_secs() / SPAN {
        let before = disk_bytes_written(nodes);
        tokio::time::sleep(Duration::from_secs(SPAN)).await;
        if disk_bytes_written(nodes) - before <= usual * SPAN * 3 / 2 {
            return;
        }
    }
    panic!("compactions did not finish");
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    let arguments = arguments();
    let mut shape = ClusterShape { placements: 1, ..ClusterShape::default() }
        // Small logs, so that few writes truncate them past the stopped store's last index.
        .store_flag("--raft-max-log-bytes=1048576")
        .store_flag("--raft-max-log-entries=1024")
        .store_flag("--split-region-bytes=1073741824");
    for flag in &arguments.store_flags {
        shape = shape.store_flag(flag);
    }
    let mut cluster = Cluster::start(shape).await;
    // Disable splits by load, because the result depends on the size of the regions.
    cluster.quorate(&["settings", "set", "hot.split_load=0"]).with_code(0);
    cluster.split_and_spread_leaders().await;
    let client = cluster.client().await;
    let regions = key_prefixes().count() as u64;
    let keys = (arguments.mib << 20) / regions / VALUE_BYTES as u64;
    println!("{} MiB in {regions} regions, {} writes/s", arguments.mib, arguments.rate);
    fill(&client, keys).await;
    let writers = Writers::start(&client, arguments.rate, keys);
    let mut ratios = Vec::new();
    let stopped_store = 2;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let (initial, window) = (disk_bytes_written(&cluster.stores[..stopped_store]), 5);
    tokio::time::sleep(Duration::from_secs(window)).await;
    let usual = (disk_bytes_written(&cluster.stores[..stopped_store]) - initial) / window;
    for round in 1..=arguments.rounds {
        cluster.wait_healthy().await;
        cluster.stores[stopped_store].kill();
        fill(&client, keys).await;
        await_idle_disks(&cluster.stores[..stopped_store], usual).await;
        writers.take();
        let initial = syncs(&cluster.stores[..stopped_store]);
        tokio::time::sleep(Duration::from_secs(arguments.seconds)).await;
        let before = writers.take();
        let sync_before = mean_sync(initial, syncs(&cluster.stores[..stopped_store]));

        cluster.stores[stopped_store].start();
        let node = &cluster.stores[stopped_store];
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let installed = || metric(node, "quorate_raft_snapshots_installed_total").unwrap_or(0.0);
        let received = || metric(node, "quorate_raft_snapshot_bytes_received_total").unwrap_or(0.0);
        while received() == 0.0 {
            assert!(Instant::now() < deadline, "timed out waiting for snapshot data");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let started_at = Instant::now();
        let initial = syncs(&cluster.stores[..stopped_store]);
        writers.take();
        while installed() < regions as f64 {
            assert!(Instant::now() < deadline, "only {} of {regions} snapshots done", installed());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let took = started_at.elapsed().as_secs_f64();
        let during = writers.take();
        let sync_during = mean_sync(initial, syncs(&cluster.stores[..stopped_store]));
        let ratio = during.at(0.99) as f64 / before.at(0.99).max(1) as f64;
        ratios.push(ratio);
        let rate = received() / took / f64::from(1 << 20);
        println!("round {round}  before  {}", before.line());
        println!("         during  {}", during.line());
        println!(
            "         {took:.1} s at {rate:.0} MiB/s; a log fsync on the other stores took \
             {sync_before:.0} µs before, {sync_during:.0} µs during; p99 × {ratio:.2}"
        );
    }
    writers.stop.store(true, Ordering::Relaxed);
    ratios.sort_by(f64::total_cmp);
    let failures = writers.failures.load(Ordering::Relaxed);
    println!(
        "p99 during / before: min {:.2}  median {:.2}  max {:.2}  ({failures} writes failed)",
        ratios[0],
        ratios[ratios.len() / 2],
        ratios[ratios.len() - 1]
    );
}
