//! A checked workload that writes and reads while a demo or test injects faults.
//!
//! The load writes to several **key ranges**, each identified by a prefix from the data set. They
//! are spread over the key space so that every region has some. Each range has one sequential
//! writer, so the time that a range goes without an acknowledged write measures how long its region
//! was unavailable. Readers concurrently read the same keys from leaders and followers, and
//! `key_history` checks the results. At the end every key is read back.
//!
//! The load has its own thread and connections, so that the caller's waits do not slow it down.

mod access;
mod key_history;
mod tasks;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use quorate_client::{Dialer, Error, TxnError};
pub use quorate_commands::kv::KvKind;
use quorate_commands::output;

use self::key_history::{KeyHistory, ReadViolation};
pub use self::timeline::{WriteStats, WriteTimeline};

/// Number of keys that a writer cycles through with [`Keys::Same`].
const KEYS: usize = 8;
/// Pause after each operation. Limits the rate, to leave CPU time for the cluster.
pub const PAUSE: Duration = Duration::from_millis(20);
/// The window in which the progress line looks for the longest time without an acknowledged write.
const LOOK_BACK: Duration = Duration::from_secs(10);
/// Maximum number of violations kept with their descriptions.
const MAX_VIOLATIONS: usize = 5;

/// The reason why a load could not produce a result.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The load's thread or runtime could not be started.
    #[error("cannot start the load generator: {0}")]
    Start(#[from] std::io::Error),
    /// The client cannot connect.
    #[error(transparent)]
    Client(#[from] Error),
    /// The keys cannot be read back.
    #[error(transparent)]
    ReadBack(#[from] TxnError),
    /// The load did not finish by the deadline.
    #[error("timed out stopping the load and reading its keys back")]
    TimedOut,
    /// The load's thread panicked.
    #[error("the load generator's thread panicked")]
    Panicked,
}

/// The keys that a writer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A few keys repeatedly, which leaves little data behind.
    Same,
    /// A new key for each write, so that every write is verified at the end.
    New,
}

/// The options of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Number of reader tasks.
    pub readers: u64,
    /// The pace of the writers.
    pub pace: WritePace,
    /// The keys that the writers write.
    pub keys: Keys,
    /// The kind of those keys.
    pub kind: KvKind,
}

/// The schedule of a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePace {
    /// Closed loop: the next write starts this long after each response.
    After(Duration),
    /// Open loop: a write is due at this interval, and its latency counts from when it was due.
    /// This avoids coordinated omission.
    Every(Duration),
}

impl WritePace {
    fn time(self) -> Duration {
        match self {
            Self::After(time) | Self::Every(time) => time,
        }
    }
    /// Returns the delay of a writer's first write. Writers on one schedule are spread over the
    /// interval, or their bursts would sample the latency only once in each.
    fn offset(self, writer: u16, writers: usize) -> Duration {
        match self {
            Self::After(_) => Duration::ZERO,
            Self::Every(time) => time * u32::from(writer) / writers as u32,
        }
    }
    /// Returns when the next write is due, after one that was due at `due` and completed at `now`.
    fn next(self, due: Instant, now: Instant) -> Instant {
        match self {
            Self::After(time) => now + time,
            Self::Every(time) => due + time,
        }
    }
}

/// State shared by all tasks.
struct LoadShared {
    stop: AtomicBool,
    origin: Instant,
    options: LoadOptions,
    ranges: Vec<Bytes>,
    /// Whether each key range is being written. `since_ms` is the time of the last change, in
    /// milliseconds since `origin`.
    is_active: Vec<AtomicBool>,
    since_ms: AtomicU64,
    /// The histories of each range's keys, including keys that are no longer written.
    histories: Vec<Mutex<Vec<KeyHistory>>>,
    timeline: Mutex<WriteTimeline>,
    reads: AtomicU64,
    undetermined: AtomicU64,
    failures: Mutex<BTreeMap<&'static str, u64>>,
    violations: Mutex<Vec<ReadViolation>>,
    violation_count: AtomicU64,
}

/// A running load. Dropping it without [`CheckedLoad::stop`] stops it unchecked.
pub struct CheckedLoad {
    shared: Arc<LoadShared>,
    thread: Option<JoinHandle<Result<LoadTally, LoadError>>>,
}

/// The results of a load.
#[derive(Clone, Debug, Default)]
pub struct LoadTally {
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Acknowledged writes that are missing at the end.
    pub lost: u64,
    /// Successful reads.
    pub reads: u64,
    /// Reads that contradict the write history.
    pub violation_count: u64,
    /// Descriptions of the first few violations.
    pub violations: Vec<String>,
    /// Writes whose outcome is unknown.
    pub undetermined: u64,
    /// Operations that failed, by kind.
    pub failures: BTreeMap<&'static str, u64>,
}

impl CheckedLoad {
    /// Starts a load on the key ranges with these prefixes, given the placement addresses.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        placement: Vec<String>,
        ranges: &[Bytes],
        options: LoadOptions,
    ) -> Result<Self, LoadError> {
        Self::start_with(Dialer::default(), placement, ranges, options)
    }

    /// Like [`Self::start`], with a given dialer.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_with(
        dialer: Dialer,
        placement: Vec<String>,
        ranges: &[Bytes],
        options: LoadOptions,
    ) -> Result<Self, LoadError> {
        let keys = match options.keys {
            Keys::Same => KEYS,
            Keys::New => 0,
        };
        let histories = ranges.iter().map(|range| {
            Mutex::new((0..keys).map(|number| KeyHistory::new(key(range, number, 0))).collect())
        });
        let shared = Arc::new(LoadShared {
            stop: AtomicBool::new(false),
            origin: Instant::now(),
            options,
            ranges: ranges.to_vec(),
            is_active: ranges.iter().map(|_| AtomicBool::new(true)).collect(),
            since_ms: AtomicU64::new(0),
            histories: histories.collect(),
            timeline: Mutex::new(WriteTimeline::new(ranges.len())),
            reads: AtomicU64::new(0),
            undetermined: AtomicU64::new(0),
            failures: Mutex::default(),
            violations: Mutex::default(),
            violation_count: AtomicU64::new(0),
        });
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("load".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(tasks::run(thread_shared, dialer, placement))
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.shared.origin.elapsed()
    }

    /// Restricts writes to the key ranges with these indexes. All ranges are still read.
    pub fn restrict_writes(&self, ranges: &BTreeSet<usize>) {
        for (range, busy) in self.shared.is_active.iter().enumerate() {
            busy.store(ranges.contains(&range), Ordering::Relaxed);
        }
        let now = u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.shared.since_ms.store(now, Ordering::Relaxed);
    }

    /// Returns the indexes of the key ranges being written.
    pub fn active_ranges(&self) -> BTreeSet<usize> {
        let busy = self.shared.is_active.iter().enumerate();
        busy.filter(|(_, busy)| busy.load(Ordering::Relaxed)).map(|(range, _)| range).collect()
    }

    /// Returns the prefixes of all key ranges, in order.
    pub fn ranges(&self) -> &[Bytes] {
        &self.shared.ranges
    }

    /// Calls `inspect` with the timeline of the writes acknowledged so far.
    pub fn with_timeline<T>(&self, inspect: impl FnOnce(&WriteTimeline) -> T) -> T {
        inspect(&self.shared.timeline.lock())
    }

    /// Returns the active key ranges with fewer than `min_writes` acknowledged writes after
    /// `since`.
    pub fn stalled_ranges(&self, since: Duration, min_writes: usize) -> Vec<usize> {
        let written = self.with_timeline(|timeline| timeline.writes_after(since));
        self.active_ranges().into_iter().filter(|range| written[*range] < min_writes).collect()
    }

    /// Returns a one-line progress summary. The rate and p99 cover the last second.
    pub fn progress_line(&self) -> String {
        let now = self.elapsed();
        let second_ago = now.saturating_sub(Duration::from_secs(1));
        let busy = self.active_ranges();
        let since = Duration::from_millis(self.shared.since_ms.load(Ordering::Relaxed));
        let from = since.max(now.saturating_sub(LOOK_BACK));
        let (stats, gap) = self.with_timeline(|timeline| {
            let gap = timeline.longest_gap_of(|range| busy.contains(&range), from, now).0;
            (timeline.stats(second_ago, now), gap)
        });
        let violated = self.shared.violation_count.load(Ordering::Relaxed);
        format!(
            "load {} writes/s, p99 {}, {} reads, longest write gap {}, {violated} wrong reads",
            output::count(stats.rate),
            output::format_duration(stats.p99),
            output::count(self.shared.reads.load(Ordering::Relaxed) as f64),
            output::format_duration(gap),
        )
    }

    /// Stops the load, reads every key back, and returns the results.
    ///
    /// # Errors
    /// The keys cannot be read back, or not by `deadline`.
    pub async fn stop(mut self, deadline: Instant) -> Result<LoadTally, LoadError> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            if Instant::now() >= deadline {
                return Err(LoadError::TimedOut);
            }
            tokio::time::sleep(PAUSE).await;
        }
        let joined = self.thread.take().map(JoinHandle::join);
        match joined {
            Some(Ok(tally)) => tally,
            Some(Err(_)) | None => Err(LoadError::Panicked),
        }
    }
}

impl Drop for CheckedLoad {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns a key under a range's prefix. After a write with an unknown outcome, the writer abandons
/// the key and continues with the next `generation`.
pub fn key(range: &[u8], number: usize, generation: u64) -> Bytes {
    let mut key = BytesMut::from(range);
    key.put_slice(format!("/load/{number:07}.{generation}").as_bytes());
    key.freeze()
}

impl LoadShared {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
    fn record_failure(&self, error: &TxnError) {
        *self.failures.lock().entry(access::failure_kind(error)).or_default() += 1;
    }
    fn record_violation(&self, violation: ReadViolation) {
        self.violation_count.fetch_add(1, Ordering::Relaxed);
        let mut violations = self.violations.lock();
        if violations.len() < MAX_VIOLATIONS {
            violations.push(violation);
        }
    }
}
