//! Samples the host. Calls that touch the disk run on their own threads, because they may hang.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;

use super::Monitor;
use crate::conditions::{FaultDetector, MachineSample, SAMPLE_EVERY};
use crate::engine::{Engine, space};
use crate::node::{Node, background, clock, listen};
use crate::time::Instant;

/// The two clocks are compared only if both were read within this time.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Interval between calls of [`Engine::maintain`], and between rounds of compactions on a full
/// disk.
const MAINTAIN_EVERY: Duration = Duration::from_secs(3);
/// Descriptors are counted in one of this many samples, because older kernels must list them.
const COUNT_EVERY: u64 = 4;

impl<T> Node<T> {
    /// Returns the host monitor.
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.monitor
    }

    /// Monitors the host for as long as the workers run. `reserve` is the number of bytes to keep
    /// free on the disk of the engine's directory. Call it once, in a Tokio runtime.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn watch_machine(
        &self,
        engine: &Arc<dyn Engine>,
        folder: &Path,
        reserve: u64,
    ) -> io::Result<()> {
        let monitor = Arc::clone(&self.monitor);
        *monitor.detector.lock() = FaultDetector::new(reserve);
        let folder = monitor.folder.get_or_init(|| folder.to_owned()).clone();
        monitor.recall_failure();
        // Take the first sample before any request is served.
        let first = probe(&folder, 0);
        monitor.observe(with_clocks(first));
        let (probes, probed) = watch::channel(first);
        let thread = std::thread::Builder::new().name("monitor".to_owned());
        thread.spawn(move || keep_probing(folder, &probes))?;
        let (scrubbed, files) = (Arc::clone(&monitor), Arc::downgrade(engine));
        drop(background::spawn("scrub", move || super::scrub::run(&scrubbed, &files)));
        let (shared, engine) = (Arc::clone(&monitor), Arc::downgrade(engine));
        let thread = std::thread::Builder::new().name("reclaim".to_owned());
        thread.spawn(move || keep_maintaining(&shared, &engine))?;
        let (pulses, workers) = (self.pulses.clone(), self.failed.clone());
        tokio::spawn(async move {
            while workers.has_changed().is_ok() {
                tokio::time::sleep(SAMPLE_EVERY).await;
                let working = pulses.iter().filter(|it| it.has_started.load(Ordering::Relaxed));
                let moved = working.map(|it| Instant(it.at.load(Ordering::Relaxed))).min();
                let sample = MachineSample { moved, ..*probed.borrow() };
                monitor.observe(with_clocks(sample));
            }
        });
        Ok(())
    }
}

fn probe(folder: &Path, round: u64) -> MachineSample {
    let descriptors = round.is_multiple_of(COUNT_EVERY).then(listen::count_descriptors).flatten();
    MachineSample { space: space(folder), descriptors, ..MachineSample::default() }
}

fn keep_probing(folder: PathBuf, probes: &watch::Sender<MachineSample>) {
    for round in (1..u64::MAX).take_while(|_| !probes.is_closed()) {
        std::thread::sleep(SAMPLE_EVERY);
        let new = probe(&folder, round);
        probes.send_modify(|last| {
            *last = MachineSample { descriptors: new.descriptors.or(last.descriptors), ..new };
        });
    }
}

fn with_clocks(sample: MachineSample) -> MachineSample {
    let (before, wall, now) = (clock::now(), clock::wall_clock(), clock::now());
    let offset_ms = wall.as_millis() as i64 - (now.0 / 1_000_000) as i64;
    let wall_offset_ms = (now.since(before) < AT_ONCE).then_some(offset_ms);
    MachineSample { now, wall_offset_ms, ..sample }
}

/// Runs the engine's periodic work until the engine is dropped. Deletions free nothing until they
/// are compacted, and without writes RocksDB starts no compaction.
fn keep_maintaining(monitor: &Monitor, engine: &Weak<dyn Engine>) {
    background::yield_to_others();
    let room = || monitor.detector.lock().last().space.map_or(0, |space| space.available);
    let room_if_full = || {
        let is_due = monitor.detector.lock().should_reclaim();
        if is_due { room() } else { 0 }
    };
    let (mut reclaimed_at, mut last_result) = (None, Ok(()));
    loop {
        std::thread::sleep(MAINTAIN_EVERY);
        let Some(engine) = engine.upgrade() else { return };
        let written = (room_if_full() > 0).then(|| engine.stats().written_bytes);
        if written.is_some() && written != reclaimed_at {
            engine.reclaim_space(&room_if_full);
        }
        reclaimed_at = written;
        let result = engine.maintain(&|| if monitor.is_full() { room_if_full() } else { room() });
        if let (Err(error), true) = (&result, result != last_result) {
            tracing::warn!(%error, "engine maintenance failed");
        }
        last_result = result;
    }
}
