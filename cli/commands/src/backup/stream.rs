//! `backup stream`: runs a continuous backup until a signal stops it, and serves its metrics.

use std::sync::Arc;
use std::time::Duration;

use axum::{Router, routing::get};
use parking_lot::Mutex;
use quorate_backup::stream::{StreamJob, StreamOptions};
use quorate_backup::stream_metrics::StreamMetrics;
use quorate_server::metrics::Exposition;
use tokio::net::TcpListener;

use super::create::BackupSourceArgs;
use crate::exit::{CliFailure, CliResult};
use crate::terminal;

/// Arguments of `backup stream`.
#[derive(Debug, clap::Args)]
pub struct BackupStreamArgs {
    /// Write the changes at least this often, from 100ms to 1min
    #[arg(long, value_name = "DURATION", default_value = "10s",
          value_parser = |text: &str| parse_between(text, "100ms", "1min"))]
    interval: Duration,
    /// How long a stopped or lagging stream holds back GC, from 2min to 7d
    #[arg(long, value_name = "DURATION", default_value = "20min",
          value_parser = |text: &str| parse_between(text, "2min", "7d"))]
    gc_hold: Duration,
    /// After a gap, start a new window with a new full backup instead of failing
    // The unit and the chart pass this flag, and their users may pass it again.
    #[arg(long, overrides_with = "new_window")]
    new_window: bool,
    /// Serve Prometheus metrics over HTTP on this address
    #[arg(long, value_name = "HOST:PORT")]
    metrics_listen: Option<String>,
    #[command(flatten)]
    source: BackupSourceArgs,
}

pub(super) async fn stream(args: &BackupStreamArgs) -> CliResult {
    let metrics = Arc::default();
    if let Some(address) = &args.metrics_listen {
        serve_metrics(address, Arc::clone(&metrics)).await?;
    }
    let backups = args.source.open(false).await?;
    let client = args.source.connection.client().await?;
    let BackupStreamArgs { interval, gc_hold, new_window, .. } = *args;
    let options = StreamOptions { interval, gc_hold, new_window };
    let job = StreamJob::new(backups, client, options, metrics);
    Ok(job.run_until(terminal::exit_signal()?).await?)
}

/// Serves `/metrics` in the background.
async fn serve_metrics(address: &str, metrics: Arc<Mutex<StreamMetrics>>) -> CliResult {
    let listener = TcpListener::bind(address).await.map_err(|error| {
        CliFailure::error(format!("cannot serve metrics on {address:?}: {error}"))
    })?;
    let route = get(move || std::future::ready(page(&metrics.lock())));
    tokio::spawn(axum::serve(listener, Router::new().route("/metrics", route)).into_future());
    Ok(())
}

fn page(metrics: &StreamMetrics) -> String {
    let mut page = Exposition::default();
    page.gauge(
        "quorate_backup_lag_seconds",
        "Time since the end of the stored change log.",
        metrics.lag().as_secs_f64(),
    );
    page.gauge(
        "quorate_backup_has_base",
        "1 if the change log has a full backup to restore from.",
        u8::from(metrics.has_base),
    );
    page.gauge(
        "quorate_backup_last_gap_timestamp_seconds",
        "When this process last started a new window after a gap, or 0.",
        metrics.last_gap_ms / 1_000,
    );
    page.counter(
        "quorate_backup_log_bytes_total",
        "Bytes of log segments written.",
        metrics.written_bytes,
    );
    page.finish()
}

fn parse_between(text: &str, min: &str, max: &str) -> Result<Duration, String> {
    let [value, lowest, highest] = [text, min, max].map(crate::duration::parse);
    value
        .filter(|_| (lowest..=highest).contains(&value))
        .ok_or_else(|| format!("expected a duration from {min} to {max}"))
}
