//! Writes and reads that go on while a demo or a test does things to the cluster, and are checked.
//!
//! The load works at **places**: keys of the data set, spread over the key space, so that every
//! region has some. Each place has one writer, which writes keys right behind the place's own, one
//! after the other; how long a place goes without an acknowledged write tells how long its region
//! could not be written. Readers read all those keys meanwhile, from leaders and from followers.
//! [`account`] says what they may find; in the end every key is read back.
//!
//! It runs on a thread and connections of its own: what others wait for does not slow it down.

mod account;
mod tasks;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_client::{Dialer, Error};

use self::account::{AccountViolation, KeyAccount};
pub use self::timeline::{Figures, WriteTimeline};

/// Keys that a writer writes in turn, unless each write has one of its own.
const KEYS: usize = 8;
/// Pause after each operation: bounds the rate, so that the machine has room for the cluster.
pub const PAUSE: Duration = Duration::from_millis(20);
/// How far back a line about the load looks for gaps.
const LOOK_BACK: Duration = Duration::from_secs(10);
/// Violations that are kept with their words.
const MAX_WORDS: usize = 5;

/// Why a load gives no judgement.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// There is no thread for it.
    #[error("the load cannot be started: {0}")]
    Start(#[from] std::io::Error),
    /// What it wrote cannot be read back.
    #[error(transparent)]
    Client(#[from] Error),
    /// Not until the moment that was given.
    #[error("not done in time: the load ends and reads back what it wrote")]
    Late,
    /// A fault of the load.
    #[error("the load ended on its own")]
    Broken,
}

/// What a writer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// The same few again and again: little is left behind.
    Same,
    /// A new one for each write: each is looked for in the end.
    New,
}

/// How hard a load works.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Tasks that read.
    pub readers: u64,
    /// When writers write.
    pub pace: WritePace,
    /// What they write.
    pub keys: Keys,
}

/// When a writer writes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePace {
    /// So long after each answer.
    After(Duration),
    /// One write is due in every such time, answered or not, and its latency counts from when it
    /// was due: those that had to wait for a slow one are slow too, and none is left out.
    Every(Duration),
}

impl WritePace {
    fn time(self) -> Duration {
        match self {
            Self::After(time) | Self::Every(time) => time,
        }
    }
    /// When the write after one that was due then, and was answered now, is due.
    fn next(self, due: Instant, now: Instant) -> Instant {
        match self {
            Self::After(time) => now + time,
            Self::Every(time) => due + time,
        }
    }
}

/// What all tasks share.
struct LoadShared {
    stop: AtomicBool,
    origin: Instant,
    options: LoadOptions,
    places: Vec<Bytes>,
    /// Places that are written now, and since when just these, in milliseconds after `origin`.
    busy: Vec<AtomicBool>,
    since_ms: AtomicU64,
    /// Slots of each place; those closed come first.
    slots: Vec<Mutex<Vec<KeyAccount>>>,
    timeline: Mutex<WriteTimeline>,
    reads: AtomicU64,
    undetermined: AtomicU64,
    failures: Mutex<BTreeMap<&'static str, u64>>,
    violations: Mutex<Vec<AccountViolation>>,
    violated: AtomicU64,
}

/// A load that runs. Dropped without [`CheckedLoad::stop`], it ends without a judgement.
pub struct CheckedLoad {
    shared: Arc<LoadShared>,
    thread: Option<JoinHandle<Result<LoadTally, LoadError>>>,
}

/// What came of a load.
#[derive(Clone, Debug, Default)]
pub struct LoadTally {
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Of those: gone in the end.
    pub lost: u64,
    /// Reads that were answered.
    pub reads: u64,
    /// Answers that contradict the account.
    pub violated: u64,
    /// The first of them in words.
    pub words: Vec<String>,
    /// Writes of which nobody can say whether they were applied.
    pub undetermined: u64,
    /// Operations that failed, by kind.
    pub failures: BTreeMap<&'static str, u64>,
}

impl CheckedLoad {
    /// Starts at these places, on a cluster with these placement members.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        placement: Vec<String>,
        places: &[Bytes],
        options: LoadOptions,
    ) -> Result<Self, LoadError> {
        Self::start_with(Dialer::default(), placement, places, options)
    }

    /// [`Self::start`] through a dialer.
    ///
    /// # Errors
    /// As there.
    pub fn start_with(
        dialer: Dialer,
        placement: Vec<String>,
        places: &[Bytes],
        options: LoadOptions,
    ) -> Result<Self, LoadError> {
        let keys = match options.keys {
            Keys::Same => KEYS,
            Keys::New => 0,
        };
        let slots = places.iter().map(|place| {
            Mutex::new((0..keys).map(|number| KeyAccount::new(key(place, number, 0))).collect())
        });
        let shared = Arc::new(LoadShared {
            stop: AtomicBool::new(false),
            origin: Instant::now(),
            options,
            places: places.to_vec(),
            busy: places.iter().map(|_| AtomicBool::new(true)).collect(),
            since_ms: AtomicU64::new(0),
            slots: slots.collect(),
            timeline: Mutex::new(WriteTimeline::new(places.len())),
            reads: AtomicU64::new(0),
            undetermined: AtomicU64::new(0),
            failures: Mutex::default(),
            violations: Mutex::default(),
            violated: AtomicU64::new(0),
        });
        let work = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("load".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(tasks::run(work, dialer, placement))
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Since the start.
    pub fn elapsed(&self) -> Duration {
        self.shared.origin.elapsed()
    }

    /// From now on only these places are written; the others rest. All are read.
    pub fn focus(&self, places: &BTreeSet<usize>) {
        for (place, busy) in self.shared.busy.iter().enumerate() {
            busy.store(places.contains(&place), Ordering::Relaxed);
        }
        let now = u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.shared.since_ms.store(now, Ordering::Relaxed);
    }

    /// The places that are written.
    pub fn busy(&self) -> BTreeSet<usize> {
        let busy = self.shared.busy.iter().enumerate();
        busy.filter(|(_, busy)| busy.load(Ordering::Relaxed)).map(|(place, _)| place).collect()
    }

    /// Keys of all places, in order.
    pub fn places(&self) -> &[Bytes] {
        &self.shared.places
    }

    /// What was acknowledged so far, for a look at it.
    pub fn with_timeline<T>(&self, look: impl FnOnce(&WriteTimeline) -> T) -> T {
        look(&self.shared.timeline.lock())
    }

    /// Places that are written and have fewer than so many acknowledged writes since a moment.
    pub fn silent(&self, since: Duration, enough: usize) -> Vec<usize> {
        let written = self.with_timeline(|timeline| timeline.writes_after(since));
        self.busy().into_iter().filter(|place| written[*place] < enough).collect()
    }

    /// One line of how it goes: over the last second.
    pub fn line(&self) -> String {
        let now = self.elapsed();
        let second = now.saturating_sub(Duration::from_secs(1));
        let busy = self.busy();
        let since = Duration::from_millis(self.shared.since_ms.load(Ordering::Relaxed));
        let from = since.max(now.saturating_sub(LOOK_BACK));
        let (figures, gap) = self.with_timeline(|timeline| {
            let gap = timeline.longest_gap_of(|place| busy.contains(&place), from, now).0;
            (timeline.figures(second, now), gap)
        });
        let violated = self.shared.violated.load(Ordering::Relaxed);
        format!(
            "load {} writes/s, p99 {}, {} reads, longest gap of a place {}, {violated} wrong answers",
            crate::output::count(figures.rate),
            crate::output::time(figures.p99),
            crate::output::count(self.shared.reads.load(Ordering::Relaxed) as f64),
            crate::output::time(gap),
        )
    }

    /// Ends it, reads every key back, and judges.
    ///
    /// # Errors
    /// The keys cannot be read, or not until `deadline`.
    pub async fn stop(mut self, deadline: Instant) -> Result<LoadTally, LoadError> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            if Instant::now() >= deadline {
                return Err(LoadError::Late);
            }
            tokio::time::sleep(PAUSE).await;
        }
        let joined = self.thread.take().map(JoinHandle::join);
        match joined {
            Some(Ok(tally)) => tally,
            Some(Err(_)) | None => Err(LoadError::Broken),
        }
    }
}

impl Drop for CheckedLoad {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// The key of a slot: right behind its place. A new generation takes the place of one that is closed.
pub fn key(place: &[u8], number: usize, generation: u64) -> Bytes {
    let mut key = BytesMut::from(place);
    key.put_slice(format!("/load/{number:07}.{generation}").as_bytes());
    key.freeze()
}

impl LoadShared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
    fn failed(&self, error: &Error) {
        *self.failures.lock().entry(error.kind()).or_default() += 1;
    }
    fn violation(&self, violation: AccountViolation) {
        self.violated.fetch_add(1, Ordering::Relaxed);
        let mut violations = self.violations.lock();
        if violations.len() < MAX_WORDS {
            violations.push(violation);
        }
    }
}
