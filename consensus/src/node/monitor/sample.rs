//! Takes the samples. Whatever touches the disk has a thread of its own: it may never return.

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

/// Two clocks that were read further apart than this are not compared.
const AT_ONCE: Duration = Duration::from_millis(50);
/// Between two rounds of compactions on a full disk.
const RECLAIM_EVERY: Duration = Duration::from_secs(3);
/// Descriptors are counted with one sample in so many: older kernels have to list them.
const COUNT_EVERY: u64 = 4;

impl<T> Node<T> {
    /// What is known of the machine.
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.monitor
    }

    /// Watches the machine for as long as the workers run. `reserve`: bytes that are to stay free on
    /// the disk of the engine's `folder`. Called once, in a runtime.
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
        // Before anything is served.
        let first = probe(&folder, 0);
        monitor.observe(with_clocks(first));
        let (probes, probed) = watch::channel(first);
        let thread = std::thread::Builder::new().name("monitor".to_owned());
        thread.spawn(move || keep_probing(folder, &probes))?;
        tokio::spawn(reclaim(Arc::clone(&monitor), Arc::downgrade(engine)));
        let (scrubbed, files) = (Arc::clone(&monitor), Arc::downgrade(engine));
        drop(background::spawn("scrub", move || super::scrub::run(&scrubbed, &files)));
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

/// Deletions free nothing until they are compacted, and without writes no compaction comes by itself.
async fn reclaim(monitor: Arc<Monitor>, engine: Weak<dyn Engine>) {
    let mut reclaimed_at = None;
    loop {
        tokio::time::sleep(RECLAIM_EVERY).await;
        let Some(engine) = engine.upgrade() else { return };
        let monitor = Arc::clone(&monitor);
        let room = move || {
            let detector = monitor.detector.lock();
            let space = detector.last().space.filter(|_| detector.should_reclaim());
            space.map_or(0, |space| space.available)
        };
        if room() == 0 {
            reclaimed_at = None;
            continue;
        }
        let round = background::spawn("reclaim", move || {
            let written = engine.stats().written_bytes;
            if reclaimed_at != Some(written) {
                engine.reclaim_space(&room);
            }
            written
        });
        reclaimed_at = round.await.ok();
    }
}
