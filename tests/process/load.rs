//! A workload that reads and writes while a test injects faults.
//!
//! Keys start with one of twelve one-letter prefixes ([`key_prefixes`]), each in its own region
//! after [`Cluster::split_and_spread_leaders`]. For each
//! prefix, the CLI's load generator (`CheckedLoad`) writes new keys sequentially, so gaps between
//! acknowledgements measure the region's unavailability. Other tasks contend on two keys per prefix
//! with puts of unique values, deletes, and leader and follower reads. Their operations form the
//! history for the linearizability check.
//!
//! Every task pauses briefly after each operation, which bounds the rate and the history's size.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, Error, ReadFrom};
use quorate_test_support::{eventually, key_prefixes};
use quorate_tests::linearize::history::Recorder;
use quorate_tests::linearize::kv::KeyedInput;
use quorate_tests::linearize::register::{KvInput, KvOutput};
use quorate_workloads::load::{self, Keys, WritePace};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use crate::load_report::LoadReport;

/// Number of contended keys per prefix.
const HOT_KEYS: u32 = 2;
/// An operation that takes longer than this has hung: the client's deadline is 10 s.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for reading back all writes.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the workload's key number `number` under the prefix `letter`.
pub(crate) fn prefixed_key(letter: u8, number: usize) -> Bytes {
    load::key(&[letter], number, 0)
}

/// The intensity of a workload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadOptions {
    /// Number of tasks on the contended keys.
    pub(crate) contenders: u64,
    /// Pause after each operation.
    pub(crate) pause: Duration,
}

impl Default for LoadOptions {
    fn default() -> LoadOptions {
        LoadOptions { contenders: 6, pause: Duration::from_millis(4) }
    }
}

struct TestLoadShared {
    stop: AtomicBool,
    pause: Duration,
    recorder: Recorder<KeyedInput, KvOutput>,
}

/// A running workload.
pub(crate) struct TestLoad {
    writers: load::CheckedLoad,
    shared: Arc<TestLoadShared>,
    tasks: JoinSet<()>,
}

impl TestLoad {
    /// Starts the workload, assigning `clients` to tasks round-robin.
    ///
    /// # Panics
    /// If its thread cannot be spawned.
    pub(crate) fn start(clients: &[Client], options: LoadOptions) -> TestLoad {
        let prefixes: Vec<Bytes> =
            key_prefixes().map(|letter| Bytes::copy_from_slice(&[letter])).collect();
        let writer_options = load::LoadOptions {
            readers: 0,
            pace: WritePace::After(options.pause),
            keys: Keys::New,
            kind: load::KvKind::Raw,
        };
        let placement = clients[0].placement().endpoints();
        let dialer = clients[0].placement().dialer().clone();
        let writers = load::CheckedLoad::start_with(dialer, placement, &prefixes, writer_options);
        let writers = writers.unwrap_or_else(|error| panic!("{error}"));
        let origin = Instant::now();
        let shared = Arc::new(TestLoadShared {
            stop: AtomicBool::new(false),
            pause: options.pause,
            recorder: Recorder::new(move || nanos(origin.elapsed())),
        });
        let mut tasks = JoinSet::new();
        for (number, client) in (0..options.contenders).zip(clients.iter().cycle().cloned()) {
            tasks.spawn(contend(Arc::clone(&shared), client, number));
        }
        TestLoad { writers, shared, tasks }
    }

    /// Returns the time since the start.
    pub(crate) fn elapsed(&self) -> Duration {
        self.writers.elapsed()
    }

    /// Waits until each prefix in `prefixes` has had `more` further writes acknowledged.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub(crate) async fn wait_for_progress(&self, prefixes: &[u8], more: usize, timeout: Duration) {
        let since = self.elapsed();
        let all: Vec<u8> = key_prefixes().collect();
        eventually("writes make progress", timeout, || async {
            let behind =
                self.writers.stalled_ranges(since, more).into_iter().map(|index| all[index]);
            let behind: String =
                behind.filter(|letter| prefixes.contains(letter)).map(char::from).collect();
            if behind.is_empty() {
                Ok(())
            } else {
                Err(format!("no progress on prefixes {behind:?}"))
            }
        })
        .await;
    }

    /// Stops the workload and returns its results.
    ///
    /// # Panics
    /// If a workload task panicked, or the written keys cannot be read back.
    pub(crate) async fn stop(mut self) -> LoadReport {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(result) = self.tasks.join_next().await {
            result.unwrap_or_else(|error| panic!("a workload task failed: {error}"));
        }
        let duration = self.elapsed();
        let timeline = self.writers.with_timeline(Clone::clone);
        let tally = self.writers.stop(Instant::now() + READ_BACK_TIMEOUT).await;
        let tally = tally.unwrap_or_else(|error| panic!("cannot read the keys back: {error}"));
        LoadReport { history: self.shared.recorder.history(), tally, timeline, duration }
    }
}

async fn contend(shared: Arc<TestLoadShared>, client: Client, number: u64) {
    let mut random = SmallRng::seed_from_u64(number);
    let all: Vec<u8> = key_prefixes().collect();
    for turn in 0u64.. {
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let letter = char::from(all[random.random_range(0..all.len())]);
        let key = format!("{letter}/hot/{}", random.random_range(0..HOT_KEYS));
        let input = match random.random_range(0..10) {
            0..5 => KvInput::Get,
            5..9 => KvInput::Put(format!("{number}.{turn}").into_bytes()),
            _ => KvInput::Delete,
        };
        let pending = shared.recorder.invoke(number, KeyedInput::new(key.clone(), input.clone()));
        let response = match input {
            KvInput::Get => {
                let from = if turn % 3 == 0 { ReadFrom::Follower } else { ReadFrom::Leader };
                let reader = client.with_consistency(from);
                let value = assert_completes("get", &key.clone().into(), reader.get(key)).await;
                value.map(|value| KvOutput::Value(value.map(|value| value.to_vec())))
            }
            KvInput::Put(value) => {
                let put =
                    assert_completes("put", &key.clone().into(), client.put(key, value)).await;
                put.map(|()| KvOutput::Done)
            }
            KvInput::Delete => {
                let delete =
                    assert_completes("delete", &key.clone().into(), client.delete(key)).await;
                delete.map(|()| KvOutput::Done)
            }
            KvInput::Cas { .. } => unreachable!("this load has no compare-and-set"),
        };
        match response {
            Ok(output) => pending.ok(output),
            Err(error) => {
                let is_expected = !matches!(
                    error,
                    Error::InvalidArgument(_) | Error::WrongCluster { .. } | Error::Partial { .. }
                );
                assert!(is_expected, "unexpected error in the workload: {error}");
                // A definite error promises that nothing was applied; the checker verifies that.
                if error.is_undetermined() { pending.unknown() } else { pending.fail() }
            }
        }
        tokio::time::sleep(shared.pause).await;
    }
}

/// Awaits an operation, and panics if it takes longer than `HANG_TIMEOUT`.
async fn assert_completes<T>(
    what: &str,
    key: &Bytes,
    operation: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(HANG_TIMEOUT, operation).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("a {what} of {key:?} has not ended after {HANG_TIMEOUT:?}"),
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
