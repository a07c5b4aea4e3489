//! Measures the fsync latency of the data disk, and reports it to placement, which moves leaders
//! away from a store that is much slower than its peers.
//!
//! A thread overwrites and fsyncs one block of a file at a fixed rate. Unlike the latency of Raft
//! log writes, the result does not depend on the size of a store's batches, and exists on an idle
//! store too. A failed probe yields no measurement; only a failed write of the Raft log stops the
//! store. A completed probe also shows that a disk with a long log write is busy, and not hung.

use std::fs::{self, File};
use std::io::{self, Seek as _, Write as _};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_consensus::worker::DiskLoad;
use quorate_proto::wire::placement::DiskLatencyReport;
use tokio::time::MissedTickBehavior;

use super::driver::AgentDriver;
use crate::error::StoreError;
use crate::shell::in_flight::budget::InFlight;
use crate::shell::process::metrics::StoreMetrics;
use crate::shell::service::Readers;

/// The file in the data directory that the probe writes. It is never read.
const PROBE_FILE: &str = "PROBE";
/// The size of that file: one block.
const PROBE_BYTES: usize = 4_096;
/// Interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of measurements in one report. Beyond it, the oldest is dropped.
const MAX_MEASUREMENTS: usize = 6;

/// The probe's results since the last report.
#[derive(Default)]
struct Measurements {
    completed: Vec<Duration>,
    /// The start of the probe that is running.
    running_since: Option<Instant>,
}

/// Starts probing the disk and reporting the results until the store stops.
pub(crate) fn start(driver: &AgentDriver) -> Result<(), StoreError> {
    let measurements = Arc::new(Mutex::new(Measurements::default()));
    let (path, shared) = (driver.joiner.dir.join(PROBE_FILE), Arc::downgrade(&measurements));
    let (metrics, budget) = (Arc::clone(&driver.metrics), Arc::clone(driver.handler.budget()));
    let load = Arc::clone(driver.node.disk_load());
    let readers = Arc::clone(&driver.handler.readers);
    std::thread::Builder::new()
        .name("disk-probe".to_owned())
        .spawn(move || probe_loop(&path, &shared, &metrics, &budget, &readers, &load))
        .map_err(|error| StoreError::System { what: "start the disk probe", error })?;

    let placement = Arc::clone(&driver.placement);
    let (cluster_id, store_id) = (driver.identity.cluster_id, driver.identity.store.0);
    driver.fatal.spawn(async move {
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let client = placement.client().await;
            let report = DiskLatencyReport { cluster_id, store_id, ..measurements.lock().take() };
            if let Err(error) = client.report_disk_latency(report).await {
                tracing::debug!(%error, "failed to report the disk latency");
            }
        }
    });
    Ok(())
}

impl Measurements {
    /// Moves the measurements into a report.
    fn take(&mut self) -> DiskLatencyReport {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        DiskLatencyReport {
            fsync_us: self.completed.drain(..).map(micros).collect(),
            running_us: self.running_since.map_or(0, |since| micros(clock::now().since(since))),
            ..DiskLatencyReport::default()
        }
    }
}

/// Probes the disk until `shared` is dropped.
fn probe_loop(
    path: &Path,
    shared: &Weak<Mutex<Measurements>>,
    metrics: &StoreMetrics,
    budget: &InFlight,
    readers: &Readers,
    load: &DiskLoad,
) {
    let (mut file, mut was_failing) = (None, false);
    loop {
        // All stores probe at the same wall clock times, so that a brief stall of shared storage
        // affects all of them or none.
        let phase = clock::wall_clock().as_nanos() % PROBE_INTERVAL.as_nanos();
        std::thread::sleep(PROBE_INTERVAL - Duration::from_nanos(phase as u64));
        let Some(shared) = shared.upgrade() else { return };
        shared.lock().running_since = Some(clock::now());
        let result = probe(path, &mut file);
        if let (Err(error), false) = (&result, was_failing) {
            tracing::warn!(%error, path = %path.display(), "cannot measure the disk latency");
        }
        was_failing = result.is_err();
        let mut measurements = shared.lock();
        measurements.running_since = None;
        if let Ok(latency) = result {
            load.record_probe(latency, clock::now());
            budget.writes.lock().set_fixed_cost(load.fixed_cost());
            readers.on_fsync(latency);
            metrics.disk_probes.add(1);
            metrics.disk_probe.record(latency);
            if measurements.completed.len() == MAX_MEASUREMENTS {
                measurements.completed.remove(0);
            }
            measurements.completed.push(latency);
        }
    }
}

/// Writes and fsyncs the file, which it opens if needed. Returns how long the disk took.
fn probe(path: &Path, file: &mut Option<File>) -> io::Result<Duration> {
    let file = match file {
        Some(file) => file,
        None => file.insert(File::create(path)?),
    };
    let (waited_before, started_at) = (cpu_wait(), clock::now());
    file.rewind()?;
    // Some storage layers skip a write that changes nothing.
    let mut block = [0; PROBE_BYTES];
    block[..8].copy_from_slice(&started_at.0.to_le_bytes());
    file.write_all(&block)?;
    file.sync_data()?;
    let took = clock::now().since(started_at);
    let waited = cpu_wait().zip(waited_before).map(|(after, before)| after.saturating_sub(before));
    Ok(took.saturating_sub(waited.unwrap_or_default()))
}

/// Returns the total time that this thread has waited for a CPU, if the OS reports it (Linux does).
/// The probe subtracts this time, because it is not disk latency.
fn cpu_wait() -> Option<Duration> {
    let statistics = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    statistics.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}
