//! Prometheus metrics.
//!
//! A metric that is updated as events happen is a field of a struct declared with
//! [`metrics!`](crate::metrics!). A value that other state already holds is read at each scrape and
//! added to the [`Exposition`], which the `prometheus` crate encodes.
//!
//! There is no global registry, because tests run several servers in one process. Values are plain
//! relaxed atomics, because the `prometheus` crate's histogram takes four atomic operations per
//! observation, one of them a compare-and-swap loop.

mod exposition;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use exposition::{Exposition, Family, SampleValue};

/// Declares a struct of metrics, and a method `write` that adds them all to an [`Exposition`]. Each
/// field has a type that implements [`Metric`], a metric name and a help text.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $vis:vis struct $group:ident {
            $($field:ident: $type:ty = $name:literal, $help:literal;)+
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Default)]
        $vis struct $group {
            $(#[doc = $help] $vis $field: $type,)+
        }

        impl $group {
            /// Adds all metrics to `page`.
            $vis fn write(&self, page: &mut $crate::metrics::Exposition) {
                $($crate::metrics::Metric::write(&self.$field, page, $name, $help);)+
            }
        }
    };
}

/// Log lines that were not written, except audit lines. All servers of a process share its log.
pub static DROPPED_LOG_LINES: Counter = Counter(AtomicU64::new(0));
/// Audit lines that were not written.
pub static DROPPED_AUDIT_LINES: Counter = Counter(AtomicU64::new(0));

/// The storage of one metric family.
pub trait Metric {
    /// Adds the family and its current samples to `page`.
    fn write(&self, page: &mut Exposition, name: &str, help: &str);
}

/// A value that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `amount` to the counter.
    #[inline]
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    /// Sets the counter to a total that is maintained elsewhere.
    pub fn set_total(&self, total: u64) {
        self.0.store(total, Ordering::Relaxed);
    }

    /// Returns the current value.
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Metric for Counter {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        page.counter(name, help, self.get());
    }
}

/// A total time, which is exported in seconds.
#[derive(Debug, Default)]
pub struct TimeCounter {
    nanos: Counter,
}

impl TimeCounter {
    /// Adds `duration` to the total.
    #[inline]
    pub fn add(&self, duration: Duration) {
        self.nanos.add(duration.as_nanos() as u64);
    }
}

impl Metric for TimeCounter {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        page.counter(name, help, self.nanos.get() as f64 / 1e9);
    }
}

/// A count that goes up and down.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    /// Adds one.
    pub fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Subtracts one.
    pub fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Metric for Gauge {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        page.gauge(name, help, self.get());
    }
}

/// Upper bounds of the latency buckets, in microseconds.
const BOUNDS_US: [u64; 22] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 150_000,
    250_000, 500_000, 1_000_000, 1_500_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000,
];

/// Counts durations in fixed buckets, from 10 µs to 30 s.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    buckets: [Counter; BOUNDS_US.len() + 1],
    sum_ns: Counter,
}

impl LatencyHistogram {
    /// Returns each bucket's upper bound in microseconds and its count. The last bound is
    /// `u64::MAX`.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        BOUNDS_US.into_iter().chain([u64::MAX]).zip(self.buckets.iter().map(Counter::get))
    }

    /// Records one duration.
    #[inline]
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let micros = nanos / 1_000;
        self.buckets[BOUNDS_US.partition_point(|bound| *bound < micros)].add(1);
        self.sum_ns.add(nanos);
    }
}

impl Metric for LatencyHistogram {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        page.histogram(name, help, self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_durations_fall_into_separate_buckets() {
        let histogram = LatencyHistogram::default();
        let millis = [100, 150, 250, 500, 1_000, 1_500, 2_500, 5_000, 10_000, 30_000, 30_001];
        for duration in millis.map(Duration::from_millis) {
            histogram.record(duration);
        }
        let used = histogram.buckets.iter().filter(|bucket| bucket.get() > 0).count();
        assert_eq!(used, millis.len());
    }
}
