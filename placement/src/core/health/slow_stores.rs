//! Marks stores whose fsyncs are much slower than their peers', or that keep having
//! [`faults`](super::faults), and ends each mark after a wait that doubles with every relapse.
//!
//! Every store reports the results of its disk probe (periodic test fsyncs) once a second; their
//! mean latency is a *sample*. The *baseline* is the latency that a majority of the stores has
//! stayed within for the last few seconds. A sample is an *outlier* if it is far above the
//! baseline, so there is none while half of the stores or more are slow. A sample is judged only
//! after a delay, when the other stores have reported the same period: a stall that all of them
//! share then yields no outlier, not even at its start or end.
//!
//! A store counts as slow once the scores of its recent outliers add up to a threshold, and
//! recovers after a longer run of good samples. A disk that hangs completes no fsync and yields no
//! outlier: elections and the `disk-stalled` status condition handle that.
//! `docs/design/health.md#slow-stores` gives the reasons.
//!
//! Only the list of slow stores is replicated. A new placement leader starts all counts from zero.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::DiskLatencyReport;
use quorate_proto::{StoreId, phrase};

use super::faults::Verdict;
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::policy::SlowStoreSettings;
use crate::core::cluster::slow_stores::{SlowCause, SlowStore, SlowStores};

/// The kind of the status condition that marks a slow store, and of the event that reports that it
/// became slow.
pub const STORE_SLOW: &str = "store-slow";
/// The event that reports that a store no longer counts as slow.
pub const STORE_SLOW_ENDED: &str = "store-slow-ended";
/// Like [`STORE_SLOW`], for a store that keeps failing.
pub const STORE_FAILING: &str = "store-failing";
/// The event that reports that a store no longer counts as failing.
pub const STORE_FAILING_ENDED: &str = "store-failing-ended";

/// The interval at which stores report, and so the time that one sample stands for.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which a sample is judged.
const EVALUATE_AFTER: Duration = Duration::from_millis(1_500);
/// The period that the baseline covers. It extends at least one report interval before and after
/// the sample that is being judged.
const BASELINE_WINDOW: Duration = Duration::from_secs(4);
/// Maximum number of samples per store. Beyond it, the oldest is dropped.
const MAX_SAMPLES: usize = 8;
/// Longer fsyncs count as this long, which keeps the arithmetic from overflowing.
const MAX_LATENCY: Duration = Duration::from_secs(3_600);
/// The period over which outlier scores are summed. It is long enough to include several stalls of
/// a disk that stalls intermittently.
const SCORE_WINDOW: Duration = Duration::from_secs(30);
/// The score at which a store is slow. An outlier scores 1, and a severe one 2.
const SLOW_SCORE: usize = 10;
/// An outlier is severe if its latency is at least this multiple of
/// [`SlowStoreSettings::min_fsync`].
const SEVERE_FACTOR: u32 = 5;
/// The time that one bad sample deducts from a slow store's progress towards recovery. A store that
/// stalls every few seconds never recovers, but occasional noise only delays the recovery.
const RECOVERY_PENALTY: Duration = Duration::from_secs(10);
/// A marked store with this much progress towards its recovery is *recovering*.
const RECOVERING_AFTER: Duration = Duration::from_secs(2);
/// A store that becomes slow within this time after a recovery has relapsed.
const RELAPSE_WINDOW: Duration = Duration::from_secs(15 * 60);
/// Each relapse doubles the recovery time, up to this many times.
const MAX_DOUBLINGS: u32 = 5;
/// Writes are replicated, so an overload slows down at least this many disks.
const OVERLOADED_DISKS: usize = 3;

/// The detector's state. Its size is linear in the number of stores.
#[derive(Debug)]
pub struct SlowStoreDetector {
    slow: SlowStores,
    histories: BTreeMap<StoreId, History>,
    /// Samples up to this time have been judged.
    evaluated_until: Instant,
}

/// The recent measurements of one store.
#[derive(Debug, Default)]
struct History {
    samples: VecDeque<Sample>,
    /// While the store is not slow: its outliers within [`SCORE_WINDOW`].
    outliers: Vec<(Instant, Duration)>,
    /// While the store is slow: the time of its good samples, less the penalties.
    healthy_time: Duration,
    /// The time of its last recovery, and its number of relapses at that time.
    recovered: Option<(Instant, u32)>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    /// The mean duration of the completed fsyncs, if there were any.
    mean: Option<Duration>,
    /// The age of the fsync that was still running.
    running_fsync_age: Duration,
}

impl SlowStoreDetector {
    /// Creates the detector for a new placement leader, from the replicated list of slow stores.
    pub fn new(slow: SlowStores) -> Self {
        Self { slow, histories: BTreeMap::new(), evaluated_until: Instant::default() }
    }

    /// Returns the slow stores.
    pub fn slow(&self) -> &SlowStores {
        &self.slow
    }

    /// Records a store's report.
    pub fn record_report(&mut self, report: &DiskLatencyReport, now: Instant) {
        let latency = |micros: &u64| Duration::from_micros(*micros).min(MAX_LATENCY);
        let (mean, running) =
            (mean(report.fsync_us.iter().map(latency)), latency(&report.running_us));
        // A probe that fails says nothing about latency.
        if mean.is_none() && running.is_zero() {
            return;
        }
        let samples = &mut self.histories.entry(StoreId(report.store_id)).or_default().samples;
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(Sample { at: now, mean, running_fsync_age: running });
    }

    /// Judges the samples that are due, and returns an event for each store that became slow or
    /// recovered. `stores` are those to compare. Call it once a second.
    pub fn scan(
        &mut self,
        stores: &BTreeSet<StoreId>,
        is_overloaded: bool,
        settings: SlowStoreSettings,
        now: Instant,
        now_ms: u64,
    ) -> Vec<PendingEvent> {
        for history in self.histories.values_mut() {
            history.samples.retain(|sample| now.since(sample.at) <= BASELINE_WINDOW);
            history.outliers.retain(|(at, _)| now.since(*at) <= SCORE_WINDOW);
        }
        // If overload has also filled the other disks' queues, the longest queue is merely that of
        // the store with the most writes.
        let is_congested =
            |it: &Duration| is_overloaded && *it >= settings.min_fsync * SEVERE_FACTOR;
        let baseline = self.baseline(stores, is_overloaded).filter(|it| !is_congested(it));
        let is_outlier = |latency: Duration| {
            latency >= settings.min_fsync
                && baseline.is_some_and(|baseline| latency >= baseline * settings.ratio)
        };
        let evaluated_until = self.evaluated_until;
        let mut events = Vec::new();
        for (id, history) in self.histories.iter_mut().filter(|(id, _)| stores.contains(id)) {
            let is_due =
                |it: &&Sample| it.at > evaluated_until && now.since(it.at) >= EVALUATE_AFTER;
            let due: Vec<Sample> = history.samples.iter().filter(is_due).copied().collect();
            for sample in due {
                self.evaluated_until = self.evaluated_until.max(sample.at);
                let Some(latency) = sample.mean else { continue };
                if let Some(slow) = self.slow.get(id).copied() {
                    let SlowCause::Disk { fsync_latency, .. } = slow.cause else { continue };
                    // The 50 % margin adds hysteresis. The store must also have become faster
                    // itself, so that it does not recover merely because the others stall too.
                    let is_good = !is_outlier(latency + latency / 2)
                        && latency < settings.min_fsync.max(fsync_latency / 2);
                    if history.count_towards_recovery(is_good, slow.relapses, settings, now) {
                        self.slow.remove(id);
                        events.push(ended_event(*id, &slow, "its fsyncs are fast again", now_ms));
                    }
                } else if is_outlier(latency)
                    && let Some(peers_fsync) = baseline
                    && let Some(fsync) = history.count_outlier(latency, settings, now)
                {
                    let slow = SlowStore {
                        cause: SlowCause::Disk { fsync_latency: fsync, peers_fsync },
                        relapses: history.relapses(now),
                    };
                    self.slow.insert(*id, slow);
                    let text =
                        phrase![*id, format!(" {slow}, so its leaders move away; check the disk")];
                    let event = PendingEvent::new(Severity::Warning, STORE_SLOW, text, now_ms);
                    events.push(event.with_node(*id));
                }
            }
        }
        events
    }

    /// Marks the stores that keep failing, and counts the others' time towards their recovery.
    /// Returns an event for each change. Call it once a second.
    pub fn apply_verdicts(
        &mut self,
        verdicts: BTreeMap<StoreId, Verdict>,
        settings: SlowStoreSettings,
        now: Instant,
        now_ms: u64,
    ) -> Vec<PendingEvent> {
        let mut events = Vec::new();
        let mut unmarked = verdicts.keys().filter(|id| !self.slow.contains_key(id)).count();
        let majority = verdicts.len() / 2 + 1;
        for (id, verdict) in verdicts {
            let history = self.histories.entry(id).or_default();
            match (self.slow.get(&id).copied(), verdict) {
                (None, Verdict::Failing(fault)) if unmarked > majority => {
                    let cause = SlowCause::Failing(fault);
                    let slow = SlowStore { cause, relapses: history.relapses(now) };
                    self.slow.insert(id, slow);
                    unmarked -= 1;
                    let text = phrase![id, " ", self.describe(id, &slow, settings)];
                    let event = PendingEvent::new(Severity::Warning, STORE_FAILING, text, now_ms);
                    events.push(event.with_node(id));
                }
                (Some(slow), Verdict::Failing(_) | Verdict::Faulty) if slow.is_failing() => {
                    history.healthy_time = Duration::ZERO;
                }
                (Some(slow), Verdict::Working) if slow.is_failing() => {
                    if history.count_towards_recovery(true, slow.relapses, settings, now) {
                        self.slow.remove(&id);
                        events.push(ended_event(id, &slow, "its faults have stopped", now_ms));
                    }
                }
                (_, Verdict::Failing(_) | Verdict::Faulty | Verdict::Absent | Verdict::Working) => {
                }
            }
        }
        events
    }

    /// Returns whether a marked store's trouble has stopped for now.
    pub fn is_recovering(&self, store: StoreId) -> bool {
        self.histories.get(&store).is_some_and(|it| it.healthy_time >= RECOVERING_AFTER)
    }

    /// Discards a store's outliers so far, because its own work explains them.
    pub fn excuse(&mut self, store: StoreId) {
        if let Some(history) = self.histories.get_mut(&store) {
            history.outliers.clear();
        }
    }

    /// Describes a marked store. The text follows the store's name.
    pub fn describe(&self, id: StoreId, slow: &SlowStore, settings: SlowStoreSettings) -> String {
        if !slow.is_failing() {
            return slow.to_string();
        }
        let healthy_time = self.histories.get(&id).map_or(Duration::ZERO, |it| it.healthy_time);
        let seconds = recovery_time(slow.relapses, settings).saturating_sub(healthy_time).as_secs();
        format!("{slow}, and may lead again after {seconds} s without a fault")
    }

    /// Forgets the stores for which `reason` returns `Some`. Returns an event for each slow one.
    pub fn forget(
        &mut self,
        reason: impl Fn(StoreId) -> Option<&'static str>,
        now_ms: u64,
    ) -> Vec<PendingEvent> {
        let events = self
            .slow
            .iter()
            .filter_map(|(id, slow)| Some(ended_event(*id, slow, reason(*id)?, now_ms)));
        let events = events.collect();
        self.slow.retain(|id, _| reason(*id).is_none());
        self.histories.retain(|id, _| reason(*id).is_none());
        events
    }

    /// Returns the latency that a majority of `stores` has stayed within. Slow stores and those
    /// without samples are not part of that majority, so only a minority can become slow. During
    /// an overload, a store must also be slower than the other stores that bear it.
    fn baseline(&self, stores: &BTreeSet<StoreId>, is_overloaded: bool) -> Option<Duration> {
        let worst = |id: &StoreId| {
            let samples = self.histories.get(id)?.samples.iter();
            samples
                .map(|sample| sample.mean.unwrap_or_default().max(sample.running_fsync_age))
                .max()
        };
        let others = stores.iter().filter(|id| !self.slow.contains_key(id));
        let mut latencies: Vec<Duration> = others.filter_map(worst).collect();
        latencies.sort_unstable();
        let loaded =
            if is_overloaded { latencies.len().saturating_sub(OVERLOADED_DISKS) } else { 0 };
        latencies.get(loaded.max(stores.len() / 2)).copied()
    }
}

impl History {
    /// Records an outlier. If the store is slow now, returns the mean latency of its outliers.
    fn count_outlier(
        &mut self,
        latency: Duration,
        settings: SlowStoreSettings,
        now: Instant,
    ) -> Option<Duration> {
        self.outliers.push((now, latency));
        let severe = self.outliers.iter().filter(|it| it.1 >= settings.min_fsync * SEVERE_FACTOR);
        if self.outliers.len() + severe.count() < SLOW_SCORE {
            return None;
        }
        mean(self.outliers.drain(..).map(|(_, latency)| latency))
    }

    /// Records a sample of a slow store. Returns whether the store has recovered.
    fn count_towards_recovery(
        &mut self,
        is_good: bool,
        relapses: u32,
        settings: SlowStoreSettings,
        now: Instant,
    ) -> bool {
        self.healthy_time = match is_good {
            true => self.healthy_time + REPORT_INTERVAL,
            false => self.healthy_time.saturating_sub(RECOVERY_PENALTY),
        };
        let has_recovered = self.healthy_time >= recovery_time(relapses, settings);
        if has_recovered {
            (self.healthy_time, self.recovered) = (Duration::ZERO, Some((now, relapses)));
        }
        has_recovered
    }

    /// Returns the number of consecutive relapses of a store that becomes slow now.
    fn relapses(&self, now: Instant) -> u32 {
        let recent = self.recovered.filter(|(at, _)| now.since(*at) < RELAPSE_WINDOW);
        recent.map_or(0, |(_, relapses)| relapses.saturating_add(1))
    }
}

fn recovery_time(relapses: u32, settings: SlowStoreSettings) -> Duration {
    settings.recovery * (1 << relapses.min(MAX_DOUBLINGS))
}

fn ended_event(store: StoreId, slow: &SlowStore, reason: &str, now_ms: u64) -> PendingEvent {
    let (kind, what) = match slow.cause {
        SlowCause::Disk { .. } => (STORE_SLOW_ENDED, "slow"),
        SlowCause::Failing(_) => (STORE_FAILING_ENDED, "failing"),
    };
    let text = phrase![store, format!(" no longer counts as {what}: {reason}")];
    PendingEvent::new(Severity::Info, kind, text, now_ms).with_node(store)
}

fn mean(latencies: impl ExactSizeIterator<Item = Duration>) -> Option<Duration> {
    let count = u32::try_from(latencies.len()).ok()?;
    latencies.sum::<Duration>().checked_div(count)
}
