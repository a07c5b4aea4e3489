//! Limits that can change at runtime, and are therefore read for each request.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use crate::config::StoreLimitsConfig;

/// The dynamic part of [`StoreLimitsConfig`].
#[derive(Default)]
pub(crate) struct RequestLimits {
    timeout_ms: AtomicU64,
    stale_read_ms: AtomicU64,
    /// Maximum number of keys in a read that runs on a network thread.
    inline_scan_pairs: AtomicU64,
    /// Maximum number of in-flight requests on one batched stream.
    per_stream: AtomicUsize,
}

impl RequestLimits {
    pub(super) fn new(config: &StoreLimitsConfig) -> Self {
        let limits = Self::default();
        limits.set(config);
        limits
    }

    pub(crate) fn set(&self, config: &StoreLimitsConfig) {
        self.timeout_ms.store(config.request_timeout_ms, Relaxed);
        self.stale_read_ms.store(config.stale_read_ms, Relaxed);
        self.inline_scan_pairs.store(config.inline_scan_pairs.into(), Relaxed);
        self.per_stream.store(config.requests_per_stream, Relaxed);
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Relaxed))
    }

    pub(super) fn stale_read_ms(&self) -> u64 {
        self.stale_read_ms.load(Relaxed)
    }

    pub(super) fn inline_scan_pairs(&self) -> u64 {
        self.inline_scan_pairs.load(Relaxed)
    }

    pub(super) fn per_stream(&self) -> usize {
        self.per_stream.load(Relaxed)
    }
}
