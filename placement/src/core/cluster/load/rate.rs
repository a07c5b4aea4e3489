//! Read and write rates, and their moving averages.
//!
//! After a period `dt` with a count of `d`, an average becomes `rate + (d/dt − rate)·gain`, where
//! `gain = 1 − e^(−dt/τ)`. Until it has been measured for about τ, it is the plain mean of all
//! periods instead, so that a new placement leader knows the load within seconds.
//!
//! Each rate has a long and a short average. The *sustained* rate is the long one, unless the
//! short one is clearly lower. It rises slowly and falls quickly, so that a burst moves no data.

use std::time::Duration;

use crate::core::cluster::heat::{KeyTraffic, TrafficMetric};

/// The time constant τ of the long average.
pub const TIME_CONSTANT: Duration = Duration::from_secs(10);
/// The time constant of the short average.
const SHORT_TIME_CONSTANT: Duration = Duration::from_secs(2);
/// Number of written bytes that cost as much as one additional written key.
pub const BYTES_PER_WRITE: f64 = 1024.0;
/// Number of key reads that cost as much as one write. A read is not replicated, synced or applied.
pub const READS_PER_WRITE: f64 = 8.0;
/// Number of bytes read that cost as much as one additional key read.
pub const BYTES_PER_READ: f64 = 1024.0;
/// Less [work](RegionLoad::work) than this counts as no sustained load.
const IDLE_WORK: f64 = 1.0;
/// An average with less work than this is dropped after a period without traffic.
const NEGLIGIBLE_WORK: f64 = 0.05;

/// A region's read and write rates.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RegionLoad {
    /// Bytes written per second.
    pub written_bytes: f64,
    /// Keys written per second.
    pub written_keys: f64,
    /// Keys read per second.
    pub read_keys: f64,
    /// Bytes read per second.
    pub read_bytes: f64,
}

impl RegionLoad {
    /// Returns the write load per second. Each written key counts as one write, and every
    /// [`BYTES_PER_WRITE`] bytes count as one more.
    pub fn writes(&self) -> f64 {
        self.written_keys + self.written_bytes / BYTES_PER_WRITE
    }

    /// Returns the read load, in writes per second.
    pub fn reads(&self) -> f64 {
        (self.read_keys + self.read_bytes / BYTES_PER_READ) / READS_PER_WRITE
    }

    /// Returns the combined read and write load, in writes per second.
    pub fn work(&self) -> f64 {
        self.work_on(1)
    }

    /// Returns the work of this many replicas together, each of which applies every write.
    pub fn work_on(&self, replicas: usize) -> f64 {
        self.writes() * replicas as f64 + self.reads()
    }

    /// Returns the standard deviation of the long average of `work`, if it consists of requests like
    /// these that arrive independently.
    pub fn deviation_of(&self, work: f64) -> f64 {
        self.deviation_over(work, TIME_CONSTANT)
    }

    fn deviation_over(&self, work: f64, time_constant: Duration) -> f64 {
        let per_write =
            if self.written_keys > 0.0 { self.writes() / self.written_keys } else { 1.0 };
        let per_read = if self.read_keys > 0.0 { self.reads() / self.read_keys } else { 1.0 };
        let squares = self.writes() * per_write + self.reads() * per_read;
        let per_request = squares / self.work().max(f64::MIN_POSITIVE);
        (work * per_request / (2.0 * time_constant.as_secs_f64())).sqrt()
    }

    /// Returns these rates plus `other` times `factor`.
    pub(super) fn plus(&self, other: &Self, factor: f64) -> Self {
        Self {
            written_bytes: self.written_bytes + other.written_bytes * factor,
            written_keys: self.written_keys + other.written_keys * factor,
            read_keys: self.read_keys + other.read_keys * factor,
            read_bytes: self.read_bytes + other.read_bytes * factor,
        }
    }
}

/// One period of measurement, and its weight in the averages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) period: Duration,
    long_gain: f64,
    short_gain: f64,
}

impl Step {
    /// Creates the step for averages that have been measured for `age` before this period.
    pub(super) fn new(period: Duration, age: Duration) -> Self {
        // Reports that were held up arrive together.
        let period = period.max(Duration::from_millis(1));
        let gain = |time_constant: Duration| {
            let steady = 1.0 - (-period.div_duration_f64(time_constant)).exp();
            steady.max(period.div_duration_f64(age + period))
        };
        Self { period, long_gain: gain(TIME_CONSTANT), short_gain: gain(SHORT_TIME_CONSTANT) }
    }
}

/// The moving averages of the traffic that one replica serves.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Average {
    long: RegionLoad,
    short: RegionLoad,
}

impl Average {
    /// Adds a period's traffic. Returns `None` if there is none and the average has died away.
    pub(super) fn after(&self, counts: KeyTraffic, step: &Step) -> Option<Self> {
        let rate = |metric| counts.of(metric) as f64 / step.period.as_secs_f64();
        let measured = RegionLoad {
            written_bytes: rate(TrafficMetric::WrittenBytes),
            written_keys: rate(TrafficMetric::WrittenKeys),
            read_keys: rate(TrafficMetric::ReadKeys),
            read_bytes: counts.read_bytes() as f64 / step.period.as_secs_f64(),
        };
        let approach = |old: &RegionLoad, gain| old.plus(&measured.plus(old, -1.0), gain);
        let long = approach(&self.long, step.long_gain);
        let short = approach(&self.short, step.short_gain);
        (measured.work() > 0.0 || long.work() >= NEGLIGIBLE_WORK).then_some(Self { long, short })
    }

    /// Returns the rates that have lasted and still last.
    pub(super) fn sustained(&self) -> RegionLoad {
        let short = self.short.work();
        let noise = 0.1 * short + 3.0 * self.short.deviation_over(short, SHORT_TIME_CONSTANT);
        let work = self.long.work().min(short + noise);
        match work < IDLE_WORK {
            true => RegionLoad::default(),
            false => RegionLoad::default().plus(&self.long, work / self.long.work()),
        }
    }

    /// Returns the higher of the two averages, which rises quickly and falls slowly.
    pub(super) fn peak(&self) -> RegionLoad {
        if self.short.work() > self.long.work() { self.short } else { self.long }
    }
}
