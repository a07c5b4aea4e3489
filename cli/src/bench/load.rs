//! One run: from rest, until every operation that was sent is answered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::pace::{Timetable, Until};
use super::usage::{Usage, Watched};
use super::workload::BenchClient;
use crate::exit::{CliFailure, CliResult};

/// Longest latency that is told apart, in microseconds: a day, as an open loop can be far behind.
const MAX_MICROS: u64 = 86_400_000_000;
/// After an error a client waits this long, so that a dead system is not hammered.
const AFTER_ERROR: Duration = Duration::from_millis(20);

/// What happened in a run. Times in histograms are microseconds.
#[derive(Clone)]
pub(super) struct BenchResult {
    /// Its length.
    pub(super) elapsed: Duration,
    /// Latencies of reads, from when they were due.
    pub(super) reads: Histogram<u64>,
    /// The same of writes.
    pub(super) writes: Histogram<u64>,
    /// Of an open loop: the times of both from when they were sent.
    pub(super) service: Histogram<u64>,
    /// Of an open loop: operations that were due and never sent.
    pub(super) unsent: u64,
    /// Reads that found nothing.
    pub(super) misses: u64,
    /// Operations that failed.
    pub(super) errors: u64,
    /// What the first of them said.
    pub(super) first_error: Option<String>,
    /// What the processes used.
    pub(super) usage: Usage,
    /// Changes that watchers got, where there are watchers.
    pub(super) deliveries: Option<u64>,
}

impl BenchResult {
    pub(super) fn empty() -> CliResult<Self> {
        let histogram = Histogram::new_with_bounds(1, MAX_MICROS, 3)
            .map_err(|error| CliFailure::error(format!("no histogram: {error}")))?;
        Ok(Self {
            elapsed: Duration::ZERO,
            reads: histogram.clone(),
            writes: histogram.clone(),
            service: histogram,
            unsent: 0,
            misses: 0,
            errors: 0,
            first_error: None,
            usage: Usage::default(),
            deliveries: None,
        })
    }
}

/// Runs all clients and measures; `rate` and `grace` as in [`Timetable::start`].
///
/// # Errors
/// There is no histogram.
pub(super) async fn run(
    clients: &mut Vec<BenchClient>,
    until: Until,
    rate: Option<u32>,
    grace: Duration,
    watched: &Watched,
) -> CliResult<BenchResult> {
    let tally = Arc::new(Mutex::new(BenchResult::empty()?));
    let before = watched.read();
    let table = Timetable::start(until, rate, grace);
    let work = |client| work(client, table.clone(), tally.clone(), rate.is_some());
    let running: JoinSet<_> = clients.drain(..).map(work).collect();
    tokio::select! {
        ended = running.join_all() => *clients = ended,
        () = show(&table, until) => {}
    }
    let (elapsed, usage) = (table.begun.elapsed(), watched.read().since(&before));
    Ok(BenchResult { elapsed, usage, unsent: table.unsent(), ..tally.lock().clone() })
}

/// Shows the progress until it is dropped.
async fn show(table: &Timetable, until: Until) {
    let bar = ProgressBar::new(100).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template("[{bar:30}] {msg}") {
        bar.set_style(style.progress_chars("=> "));
    }
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (sent, seconds) = (table.sent() as f64, table.begun.elapsed().as_secs_f64());
        let done = match until {
            Until::Elapsed(time) => seconds / time.as_secs_f64(),
            Until::Operations(count) => sent / count as f64,
        };
        bar.set_position((done * 100.0) as u64);
        bar.set_message(format!("{} op/s", crate::output::count(sent / seconds)));
    }
}

async fn work(
    mut client: BenchClient,
    table: Arc<Timetable>,
    tally: Arc<Mutex<BenchResult>>,
    open: bool,
) -> BenchClient {
    let micros = |since: Instant| (since.elapsed().as_micros() as u64).max(1);
    while let Some(due) = table.next().await {
        let reads = client.draw.below(100) < usize::from(client.reads_percent);
        let sent = open.then(Instant::now);
        let answer = if reads { client.read().await } else { client.write().await };
        match answer {
            Ok(found) => {
                let mut tally = tally.lock();
                if let Some(sent) = sent {
                    tally.service.saturating_record(micros(sent));
                }
                let side = if reads { &mut tally.reads } else { &mut tally.writes };
                side.saturating_record(micros(due));
                tally.misses += u64::from(!found);
            }
            Err(words) => {
                tally.lock().errors += 1;
                tally.lock().first_error.get_or_insert(words);
                tokio::time::sleep(AFTER_ERROR).await;
            }
        }
    }
    client
}
