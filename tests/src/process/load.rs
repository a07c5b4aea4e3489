//! Clients that write and read while a test hurts the cluster.
//!
//! Keys begin with one of twelve [`letters`], each of which has a region of its own after
//! [`Cluster::spread`](super::Cluster::spread). For each letter, the load of the demos writes new keys,
//! one after the other, so that the gaps between acknowledgements tell how long the region could not be
//! written. Beside it, tasks contend for two keys a letter with puts of unique values, deletes, and gets
//! from leaders and followers; all of that goes into the history.
//!
//! Every task pauses shortly after each operation, which bounds the rate and the history.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_cli::load::{self, Keys, WritePace};
use quorate_client::{Client, Error, ReadOptions};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::accounts::Accounts;
use super::eventually;
use crate::linearize::history::Recorder;
use crate::linearize::kv::KeyedInput;
use crate::linearize::register::{KvInput, KvOutput};

/// Contended keys of a letter.
const HOT_KEYS: u32 = 2;
/// No operation of a client may take longer, whatever happens: its deadline is 10 s.
const NEVER_LONGER: Duration = Duration::from_secs(20);
/// How long it may take to read back what was written.
const READ_BACK: Duration = Duration::from_secs(120);

/// First bytes of the keys that a load uses.
pub fn letters() -> impl Iterator<Item = u8> + Clone {
    b'a'..=b'l'
}

/// Where to split so that each letter has a region.
pub fn split_keys() -> Vec<Bytes> {
    letters().skip(1).map(|letter| Bytes::copy_from_slice(&[letter])).collect()
}

/// The key that the load writes with that number.
pub fn letter_key(letter: u8, number: usize) -> Bytes {
    load::key(&[letter], number, 0)
}

/// How hard a load works.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Tasks that contend.
    pub contenders: u64,
    /// Pause after each operation.
    pub pause: Duration,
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

/// A load that runs.
pub struct TestLoad {
    writers: load::CheckedLoad,
    shared: Arc<TestLoadShared>,
    tasks: JoinSet<()>,
}

impl TestLoad {
    /// Starts on these clients, in turn.
    ///
    /// # Panics
    /// When there is no thread for it.
    pub fn start(clients: &[Client], options: LoadOptions) -> TestLoad {
        let places: Vec<Bytes> =
            letters().map(|letter| Bytes::copy_from_slice(&[letter])).collect();
        let writing = load::LoadOptions {
            readers: 0,
            pace: WritePace::After(options.pause),
            keys: Keys::New,
        };
        let placement = clients[0].placement().endpoints();
        let dialer = clients[0].placement().dialer().clone();
        let writers = load::CheckedLoad::start_with(dialer, placement, &places, writing);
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

    /// Since the start.
    pub fn elapsed(&self) -> Duration {
        self.writers.elapsed()
    }

    /// Waits until each of these letters has `more` acknowledged writes than now.
    ///
    /// # Panics
    /// When that takes longer than `patience`.
    pub async fn progress(&self, of: &[u8], more: usize, patience: Duration) {
        let since = self.elapsed();
        let all: Vec<u8> = letters().collect();
        eventually("writes go on", patience, || async {
            let behind = self.writers.silent(since, more).into_iter().map(|place| all[place]);
            let behind: String =
                behind.filter(|letter| of.contains(letter)).map(char::from).collect();
            if behind.is_empty() { Ok(()) } else { Err(format!("letters {behind:?} wait")) }
        })
        .await;
    }

    /// Ends the load and hands over what it wrote down.
    ///
    /// # Panics
    /// When a task of it panicked, or what was written cannot be read back.
    pub async fn stop(mut self) -> Accounts {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap_or_else(|error| panic!("a client of the load: {error}"));
        }
        let lasted = self.elapsed();
        let timeline = self.writers.with_timeline(Clone::clone);
        let tally = self.writers.stop(Instant::now() + READ_BACK).await;
        let tally = tally.unwrap_or_else(|error| panic!("reading back: {error}"));
        Accounts { history: self.shared.recorder.history(), tally, timeline, lasted }
    }
}

async fn contend(shared: Arc<TestLoadShared>, client: Client, number: u64) {
    let mut random = SmallRng::seed_from_u64(number);
    let all: Vec<u8> = letters().collect();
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
        let answer = match input {
            KvInput::Get => {
                let from =
                    if turn % 3 == 0 { ReadOptions::follower() } else { ReadOptions::default() };
                let value = ends("get", &key.clone().into(), client.get_with(key, from)).await;
                value.map(|value| KvOutput::Value(value.map(|value| value.to_vec())))
            }
            KvInput::Put(value) => {
                let put = ends("put", &key.clone().into(), client.put(key, value)).await;
                put.map(|()| KvOutput::Done)
            }
            KvInput::Delete => {
                let delete = ends("delete", &key.clone().into(), client.delete(key)).await;
                delete.map(|()| KvOutput::Done)
            }
            KvInput::Cas { .. } => unreachable!("this load has no compare-and-set"),
        };
        match answer {
            Ok(output) => pending.ok(output),
            Err(error) => {
                let faults_explain_it = !matches!(
                    error,
                    Error::InvalidArgument(_) | Error::WrongCluster { .. } | Error::Partial { .. }
                );
                assert!(faults_explain_it, "the load met what no fault explains: {error}");
                // A refusal promises that nothing was applied: the history holds it to that.
                if error.is_undetermined() { pending.unknown() } else { pending.fail() }
            }
        }
        tokio::time::sleep(shared.pause).await;
    }
}

/// The outcome of an operation, which must come: with or without an answer of the cluster.
async fn ends<T>(
    what: &str,
    key: &Bytes,
    operation: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(NEVER_LONGER, operation).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("a {what} of {key:?} has not ended after {NEVER_LONGER:?}"),
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
