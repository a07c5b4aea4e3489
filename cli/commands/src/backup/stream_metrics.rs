//! The Prometheus metrics of `backup stream`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::{Router, routing::get};
use parking_lot::Mutex;
use quorate_proto::Tso;
use quorate_server::metrics::Exposition;
use tokio::net::TcpListener;

use crate::exit::{CliFailure, CliResult};

/// The metric values of a running `backup stream` (continuous backup).
pub(super) struct StreamMetrics {
    /// How far the stored change log is behind the cluster, and when that was measured. The
    /// exported lag keeps growing while the stream is stuck.
    lag: (Duration, Instant),
    pub(super) has_base: bool,
    pub(super) written_bytes: u64,
    pub(super) last_gap_ms: u64,
}

impl StreamMetrics {
    /// Creates the metrics, and serves them in the background if there is an address.
    pub(super) async fn serve(address: Option<&str>) -> CliResult<Arc<Mutex<Self>>> {
        let lag = (Duration::ZERO, Instant::now());
        let metrics =
            Arc::new(Mutex::new(Self { lag, has_base: false, written_bytes: 0, last_gap_ms: 0 }));
        if let Some(address) = address {
            let listener = TcpListener::bind(address).await.map_err(|error| {
                CliFailure::error(format!("cannot serve metrics on {address:?}: {error}"))
            })?;
            let shared = Arc::clone(&metrics);
            let page = get(move || std::future::ready(shared.lock().page()));
            tokio::spawn(
                axum::serve(listener, Router::new().route("/metrics", page)).into_future(),
            );
        }
        Ok(metrics)
    }

    /// Records the lag between `until`, the end of the stored log, and `now`, which was placement's
    /// time at `instant`.
    pub(super) fn set_lag(&mut self, until: Tso, now: Tso, instant: Instant) {
        self.lag =
            (Duration::from_millis(now.physical_ms().saturating_sub(until.physical_ms())), instant);
    }

    fn page(&self) -> String {
        let mut page = Exposition::default();
        page.gauge(
            "quorate_backup_lag_seconds",
            "Time since the end of the stored change log.",
            (self.lag.0 + self.lag.1.elapsed()).as_secs_f64(),
        );
        page.gauge(
            "quorate_backup_has_base",
            "1 if the change log has a full backup to restore from.",
            u8::from(self.has_base),
        );
        page.gauge(
            "quorate_backup_last_gap_timestamp_seconds",
            "When this process last started a new window after a gap, or 0.",
            self.last_gap_ms / 1_000,
        );
        page.counter(
            "quorate_backup_log_bytes_total",
            "Bytes of log segments written.",
            self.written_bytes,
        );
        page.finish()
    }
}
