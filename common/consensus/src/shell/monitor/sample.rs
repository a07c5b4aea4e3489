//! Samples the host. Calls that touch the disk run on their own threads, because they may hang.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_engine::{Engine, inodes, space};
use quorate_server::{background, listen};
use tokio::sync::watch;

use super::Monitor;
use crate::host::conditions::{Descriptors, FaultDetector, MachineSample, SAMPLE_INTERVAL};
use crate::shell::{Node, clock};
use crate::time::Instant;

/// The wall clock and the monotonic clock are compared only if both were read within this time of
/// each other.
const MAX_CLOCK_READ_GAP: Duration = Duration::from_millis(50);
/// Interval between calls of [`Engine::maintain`], and between rounds of compactions on a full
/// disk.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(3);
/// Open file descriptors are counted only once in this many samples. Counting is expensive on older
/// kernels, where it requires listing them.
const DESCRIPTOR_SAMPLE_RATIO: u64 = 4;

impl<T> Node<T> {
    /// Returns the host monitor.
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.monitor
    }

    /// Monitors the host for as long as the workers run. `reserve` is the number of bytes to keep
    /// free on the disk of the engine's directory. Also starts the scrub and the engine's periodic
    /// maintenance. Call it once, in a Tokio runtime.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn watch_machine(
        &self,
        engine: &Arc<dyn Engine>,
        dir: &Path,
        reserve: u64,
    ) -> io::Result<()> {
        let monitor = Arc::clone(&self.monitor);
        *monitor.detector.lock() = FaultDetector::new(reserve);
        let dir = monitor.dir.get_or_init(|| dir.to_owned()).clone();
        monitor.load_previous_failure();
        // Take the first sample before any request is served.
        let first = probe(&dir, 0);
        monitor.observe(with_clocks(first));
        let (probes, latest_probe) = watch::channel(first);
        let thread = std::thread::Builder::new().name("monitor".to_owned());
        thread.spawn(move || probe_loop(dir, &probes))?;
        let (scrub_monitor, scrub_engine) = (Arc::clone(&monitor), Arc::downgrade(engine));
        drop(background::spawn("scrub", move || super::scrub::run(&scrub_monitor, &scrub_engine)));
        let (space_monitor, space_engine) = (Arc::clone(&monitor), Arc::downgrade(engine));
        let thread = std::thread::Builder::new().name("space".to_owned());
        thread.spawn(move || space_loop(&space_monitor, &space_engine))?;
        let (shared, engine) = (Arc::clone(&monitor), Arc::downgrade(engine));
        let thread = std::thread::Builder::new().name("reclaim".to_owned());
        thread.spawn(move || maintenance_loop(&shared, &engine))?;
        let (worker_statuses, workers) = (self.worker_statuses.clone(), self.failure.clone());
        tokio::spawn(async move {
            // The channel closes once all workers have stopped.
            while workers.has_changed().is_ok() {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                let started_workers =
                    worker_statuses.iter().filter(|it| it.has_started.load(Ordering::Relaxed));
                let last_progress = started_workers
                    .map(|it| Instant(it.last_progress.load(Ordering::Relaxed)))
                    .min();
                let sample = MachineSample { last_progress, ..*latest_probe.borrow() };
                monitor.observe(with_clocks(sample));
            }
        });
        Ok(())
    }
}

fn probe(dir: &Path, round: u64) -> MachineSample {
    let descriptors =
        round.is_multiple_of(DESCRIPTOR_SAMPLE_RATIO).then(listen::count_descriptors).flatten();
    let descriptors = descriptors.map(|(open, limit)| Descriptors { open, limit });
    MachineSample {
        space: space(dir),
        inodes: inodes(dir),
        descriptors,
        ..MachineSample::default()
    }
}

fn probe_loop(dir: PathBuf, probes: &watch::Sender<MachineSample>) {
    for round in (1..u64::MAX).take_while(|_| !probes.is_closed()) {
        std::thread::sleep(SAMPLE_INTERVAL);
        let new = probe(&dir, round);
        probes.send_modify(|last| {
            *last = MachineSample { descriptors: new.descriptors.or(last.descriptors), ..new };
        });
    }
}

fn with_clocks(sample: MachineSample) -> MachineSample {
    let (before, wall, now) = (clock::now(), clock::wall_clock(), clock::now());
    let offset_ms = wall.as_millis() as i64 - (now.0 / 1_000_000) as i64;
    let wall_offset_ms = (now.since(before) < MAX_CLOCK_READ_GAP).then_some(offset_ms);
    MachineSample { now, wall_offset_ms, ..sample }
}

/// Measures the free space. The latest sample may date from the middle of a compaction.
fn measure_free_bytes(monitor: &Monitor) -> Option<u64> {
    Some(space(monitor.dir.get()?)?.available)
}

/// Tells the engine the free space until the engine is dropped. This cannot wait for maintenance,
/// which may take minutes.
fn space_loop(monitor: &Monitor, engine: &Weak<dyn Engine>) {
    while let Some(engine) = engine.upgrade() {
        let reserve = monitor.detector.lock().reserved_bytes();
        if let Some(free) = measure_free_bytes(monitor) {
            engine.fit_to_disk(free, reserve);
        }
        drop(engine);
        std::thread::sleep(SAMPLE_INTERVAL);
    }
}

/// Runs the engine's periodic work until the engine is dropped. On a full disk it also forces
/// compactions, because deletions free nothing until they are compacted, and without writes RocksDB
/// starts no compaction.
fn maintenance_loop(monitor: &Monitor, engine: &Weak<dyn Engine>) {
    background::lower_priority();
    let free_bytes = || measure_free_bytes(monitor).unwrap_or(0);
    let free_bytes_if_full = || {
        let (free, detector) = (free_bytes(), monitor.detector.lock());
        // Once enough is free, another step would only take the space away again for a while.
        if detector.should_reclaim() && free < detector.recovery_threshold() { free } else { 0 }
    };
    let mut last_result = Ok(());
    loop {
        std::thread::sleep(MAINTENANCE_INTERVAL);
        let Some(engine) = engine.upgrade() else { return };
        if free_bytes_if_full() > 0 {
            engine.reclaim_space(&free_bytes_if_full);
        }
        let result = engine
            .maintain(&|| if monitor.is_full() { free_bytes_if_full() } else { free_bytes() });
        if let (Err(error), true) = (&result, result != last_result) {
            tracing::warn!(%error, "engine maintenance failed");
        }
        last_result = result;
    }
}
