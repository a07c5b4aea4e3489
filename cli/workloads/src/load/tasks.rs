//! The load generator's tasks: writers, readers, and the final verification.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, Dialer, Isolation, ReadFrom};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::key_history::KeyHistory;
use super::{KEYS, LoadError, LoadShared, LoadTally, PAUSE, WritePace, access, key};

/// Deadline for one operation, including its retries.
const DEADLINE: Duration = Duration::from_secs(20);
/// Number of keys per batch read in the final verification.
const PAGE: usize = 256;

/// Runs the writers and readers until the load is stopped, then verifies all keys.
pub(super) async fn run(
    shared: Arc<LoadShared>,
    dialer: Dialer,
    placement: Vec<String>,
) -> Result<LoadTally, LoadError> {
    let options = ClientOptions { deadline: DEADLINE, ..ClientOptions::default() };
    let client = Client::connect_with(dialer, &placement, options).await?;
    let client = client.with_isolation(Isolation::Snapshot);
    let mut tasks = JoinSet::new();
    for (number, range) in (0u16..).zip(&shared.ranges) {
        tasks.spawn(write(Arc::clone(&shared), client.clone(), number, range.clone()));
    }
    for seed in 0..shared.options.readers {
        tasks.spawn(read(Arc::clone(&shared), client.clone(), seed));
    }
    while tasks.join_next().await.is_some() {}
    verify(&shared, &client).await
}

async fn write(shared: Arc<LoadShared>, client: Client, range: u16, prefix: Bytes) {
    let histories = &shared.histories[usize::from(range)];
    let add_key = |number, generation| {
        let mut histories = histories.lock();
        histories.push(KeyHistory::new(key(&prefix, number, generation)));
        histories.len() - 1
    };
    // The index in `histories` of each key that the writer cycles through.
    let mut current_keys: Vec<usize> = (0..histories.lock().len()).collect();
    let mut generation = 0;
    let mut due = Instant::now() + shared.options.pace.offset(range, shared.ranges.len());
    tokio::time::sleep_until(due.into()).await;
    for turn in 0.. {
        while !shared.is_active[usize::from(range)].load(Ordering::Relaxed) && !shared.stopped() {
            tokio::time::sleep(shared.options.pace.time()).await;
            due = Instant::now();
        }
        if shared.stopped() {
            return;
        }
        let index = current_keys.get(turn % KEYS).copied().unwrap_or_else(|| add_key(turn, 0));
        let (key, (number, value)) = {
            let mut histories = histories.lock();
            (histories[index].key().clone(), histories[index].begin_write())
        };
        let result = access::put(&client, shared.options.kind, key, value).await;
        let (acknowledged_at, took) = (shared.origin.elapsed(), due.elapsed());
        match result {
            Ok(()) => {
                histories.lock()[index].acknowledge(number);
                shared.timeline.lock().record(range, acknowledged_at, took);
            }
            Err(error) => {
                shared.record_failure(&error);
                if !access::is_undetermined(&error) {
                    histories.lock()[index].refuse(number);
                } else {
                    shared.undetermined.fetch_add(1, Ordering::Relaxed);
                    if let Some(slot) = current_keys.get_mut(turn % KEYS) {
                        generation += 1;
                        *slot = add_key(turn % KEYS, generation);
                    }
                }
            }
        }
        due = shared.options.pace.next(due, Instant::now());
        tokio::time::sleep_until(due.into()).await;
        if let WritePace::After(_) = shared.options.pace {
            due = Instant::now();
        }
    }
}

async fn read(shared: Arc<LoadShared>, client: Client, seed: u64) {
    let mut random = SmallRng::seed_from_u64(seed);
    for turn in 0u64.. {
        if shared.stopped() {
            return;
        }
        tokio::time::sleep(PAUSE).await;
        let range = &shared.histories[random.random_range(0..shared.histories.len())];
        let (at, key, floor) = {
            let histories = range.lock();
            let at = random.random_range(0..histories.len().max(1));
            let Some(history) = histories.get(at) else { continue };
            (at, history.key().clone(), history.floor())
        };
        // Leader and follower reads are both linearizable.
        let from = if turn % 3 == 0 { ReadFrom::Follower } else { ReadFrom::Leader };
        match access::get(&client, shared.options.kind, key, from).await {
            Ok(found) => {
                shared.reads.fetch_add(1, Ordering::Relaxed);
                if let Err(violation) = range.lock()[at].check_read(floor, found.as_deref()) {
                    shared.record_violation(violation);
                }
            }
            Err(error) => shared.record_failure(&error),
        }
    }
}

/// Reads every key back.
async fn verify(shared: &LoadShared, client: &Client) -> Result<LoadTally, LoadError> {
    let mut tally = LoadTally::default();
    for range in &shared.histories {
        let keys: Vec<Bytes> = range.lock().iter().map(|history| history.key().clone()).collect();
        for (page, keys) in keys.chunks(PAGE).enumerate() {
            let found = access::batch_get(client, shared.options.kind, keys.to_vec()).await?;
            let mut histories = range.lock();
            for (offset, value) in found.into_iter().enumerate() {
                let history = &mut histories[page * PAGE + offset];
                tally.acknowledged += history.writes();
                tally.lost += history.lost(value.as_deref());
                let floor = history.floor();
                if let Err(violation) = history.check_read(floor, value.as_deref()) {
                    shared.record_violation(violation);
                }
            }
        }
    }
    tally.reads = shared.reads.load(Ordering::Relaxed);
    tally.violation_count = shared.violation_count.load(Ordering::Relaxed);
    tally.violations = shared.violations.lock().iter().map(ToString::to_string).collect();
    tally.undetermined = shared.undetermined.load(Ordering::Relaxed);
    tally.failures = shared.failures.lock().clone();
    Ok(tally)
}
