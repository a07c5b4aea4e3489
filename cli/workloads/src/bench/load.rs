//! Executes one benchmark run: starts the clients and waits until all their operations complete.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use quorate_commands::exit::{CliFailure, CliResult};
use tokio::task::JoinSet;

use super::pace::{Schedule, StopCondition};
use super::usage::{MonitoredProcesses, Usage};
use super::workload::BenchClient;

/// Maximum recorded latency in microseconds: a day, because an open loop can fall far behind.
const MAX_MICROS: u64 = 86_400_000_000;
/// Client backoff after an error, so that a dead system is not hammered.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// The measurements of a run. Histograms are in microseconds.
#[derive(Clone)]
pub(super) struct BenchResult {
    /// Duration of the run.
    pub(super) elapsed: Duration,
    /// Read latencies, measured from when each operation was due.
    pub(super) reads: Histogram<u64>,
    /// Write latencies, measured in the same way.
    pub(super) writes: Histogram<u64>,
    /// Open loop only: service times of reads and writes, measured from when each was sent.
    pub(super) service_times: Histogram<u64>,
    /// Open loop only: operations that were due but never sent.
    pub(super) unsent: u64,
    /// Reads that found nothing.
    pub(super) misses: u64,
    /// Operations that failed.
    pub(super) errors: u64,
    /// The message of the first error.
    pub(super) first_error: Option<String>,
    /// Resource usage of the processes.
    pub(super) usage: Usage,
    /// Changes delivered to watchers, if there are any watchers.
    pub(super) deliveries: Option<u64>,
    /// With change feeds: the time from the start of each write to its delivery.
    pub(super) delivery_latencies: Option<Histogram<u64>>,
}

/// Returns an empty histogram of microseconds.
pub(super) fn latency_histogram() -> CliResult<Histogram<u64>> {
    Histogram::new_with_bounds(1, MAX_MICROS, 3)
        .map_err(|error| CliFailure::error(format!("cannot create a histogram: {error}")))
}

impl BenchResult {
    pub(super) fn empty() -> CliResult<Self> {
        let histogram = latency_histogram()?;
        Ok(Self {
            elapsed: Duration::ZERO,
            reads: histogram.clone(),
            writes: histogram.clone(),
            service_times: histogram,
            unsent: 0,
            misses: 0,
            errors: 0,
            first_error: None,
            usage: Usage::default(),
            deliveries: None,
            delivery_latencies: None,
        })
    }
}

/// Runs all clients and returns the measurements. `rate` (operations per second) selects an open
/// loop, which gets `grace` to catch up at the end; see [`Schedule::start`].
///
/// # Errors
/// The histograms cannot be created.
pub(super) async fn run(
    clients: &mut Vec<BenchClient>,
    until: StopCondition,
    rate: Option<u32>,
    grace: Duration,
    monitored: &MonitoredProcesses,
) -> CliResult<BenchResult> {
    let tally = Arc::new(Mutex::new(BenchResult::empty()?));
    let before = monitored.read();
    let schedule = Schedule::start(until, rate, grace);
    let work = |client| work(client, schedule.clone(), tally.clone(), rate.is_some());
    let running: JoinSet<_> = clients.drain(..).map(work).collect();
    tokio::select! {
        finished_clients = running.join_all() => *clients = finished_clients,
        () = show_progress(&schedule, until) => {}
    }
    let (elapsed, usage) = (schedule.started_at.elapsed(), monitored.read().since(&before));
    Ok(BenchResult { elapsed, usage, unsent: schedule.unsent(), ..tally.lock().clone() })
}

/// Shows a progress bar until this future is dropped.
async fn show_progress(schedule: &Schedule, until: StopCondition) {
    let bar = ProgressBar::new(100).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template("[{bar:30}] {msg}") {
        bar.set_style(style.progress_chars("=> "));
    }
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (sent, seconds) = (schedule.sent() as f64, schedule.started_at.elapsed().as_secs_f64());
        let fraction_done = match until {
            StopCondition::Elapsed(time) => seconds / time.as_secs_f64(),
            StopCondition::Operations(count) => sent / count as f64,
        };
        bar.set_position((fraction_done * 100.0) as u64);
        bar.set_message(format!("{} op/s", quorate_commands::output::count(sent / seconds)));
    }
}

async fn work(
    mut client: BenchClient,
    schedule: Arc<Schedule>,
    tally: Arc<Mutex<BenchResult>>,
    is_open_loop: bool,
) -> BenchClient {
    let micros = |since: Instant| (since.elapsed().as_micros() as u64).max(1);
    while let Some(due) = schedule.next().await {
        let is_read = client.generator.random_below(100) < usize::from(client.reads_percent);
        let sent = is_open_loop.then(Instant::now);
        let result = if is_read { client.read().await } else { client.write().await };
        match result {
            Ok(found) => {
                let mut tally = tally.lock();
                if let Some(sent) = sent {
                    tally.service_times.saturating_record(micros(sent));
                }
                let latencies = if is_read { &mut tally.reads } else { &mut tally.writes };
                latencies.saturating_record(micros(due));
                tally.misses += u64::from(!found);
            }
            Err(message) => {
                tally.lock().errors += 1;
                tally.lock().first_error.get_or_insert(message);
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
        }
    }
    client
}
