//! Samples the engine's [write pressure](crate::liveness::pressure) (how close it is to a write
//! stall), and collects that of other nodes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use quorate_engine::Engine;
use quorate_proto::NodeId;
use quorate_server::metrics::{Exposition, Gauge, LatencyHistogram};

use super::Monitor;
use crate::host::conditions::FREEZE;
use crate::liveness::pressure::{NodePressures, Pressure, SAMPLE_INTERVAL, WriteLoad};
use crate::shell::clock;
use crate::time::Instant;

quorate_server::metrics! {
    /// The engine's write stalls.
    pub(super) struct StallMetrics {
        active: Gauge = "quorate_engine_write_stalled",
            "1 while RocksDB delays or stops writes.";
        durations: LatencyHistogram = "quorate_engine_write_stall_seconds",
            "Duration of each RocksDB write stall that has ended, sampled every 100 ms.";
    }
}

impl StallMetrics {
    /// Records a sample. `since` holds the start of the current stall between samples.
    fn record(&self, is_stalled: bool, since: &mut Option<Instant>) {
        if is_stalled && since.is_none() {
            *since = Some(clock::now());
            self.active.increment();
        } else if !is_stalled && let Some(start) = since.take() {
            self.durations.record(clock::now().since(start));
            self.active.decrement();
        }
    }
}

impl Monitor {
    /// Samples the engine's pressure until the engine is dropped. Sampling runs on its own thread,
    /// because it can block while the engine holds its lock for IO.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn watch_pressure(self: &Arc<Self>, engine: &Arc<dyn Engine>) -> io::Result<()> {
        let (monitor, engine) = (Arc::clone(self), Arc::downgrade(engine));
        let sample = move || {
            let mut stalled_since = None;
            while let Some((debt, is_stalled)) =
                engine.upgrade().map(|engine| (engine.write_debt(), engine.is_write_stalled()))
            {
                monitor.write_stalls.record(is_stalled, &mut stalled_since);
                monitor.pressures.lock().forget_silent(clock::now());
                monitor.record_pressure(monitor.identity.node, debt.into());
                // Unlike a task, a sleeping thread wakes on time however many requests are queued.
                let asleep_at = clock::now();
                std::thread::sleep(SAMPLE_INTERVAL);
                if clock::now().since(asleep_at) >= FREEZE {
                    monitor.detector.lock().freezes += 1;
                }
            }
        };
        std::thread::Builder::new().name("pressure".to_owned()).spawn(sample).map(drop)
    }

    /// Locks and returns the pressures of all nodes. Returns `None`, without taking a lock, if no
    /// node is under pressure.
    #[inline]
    pub fn pressures(&self) -> Option<MutexGuard<'_, NodePressures>> {
        self.any_pressure.load(Ordering::Relaxed).then(|| self.pressures.lock())
    }

    /// Returns the last sample of the local engine.
    pub(in crate::shell) fn own_pressure(&self) -> Pressure {
        self.pressures().map_or(Pressure::NONE, |pressures| pressures.last(self.identity.node))
    }

    pub(in crate::shell) fn record_pressure(&self, node: NodeId, pressure: Pressure) {
        let mut pressures = self.pressures.lock();
        pressures.record(node, pressure, clock::now());
        self.any_pressure.store(!pressures.is_empty(), Ordering::Relaxed);
    }

    /// Writes the pressure metrics of a store to `page`.
    pub fn write_pressure(&self, page: &mut Exposition) {
        let (now, own) = (clock::now(), self.own_pressure());
        let (mut highest, mut overloaded) = (Pressure::NONE, 0_u32);
        let pressures = self.pressures.lock();
        for node in pressures.pressured().filter(|node| *node != self.identity.node) {
            match pressures.load(node, now) {
                WriteLoad::Unknown => {}
                WriteLoad::Paced(pressure) => highest = highest.max(pressure),
                WriteLoad::Overloaded(pressure) => {
                    (highest, overloaded) = (highest.max(pressure), overloaded + 1);
                }
            }
        }
        drop(pressures);
        let help =
            "Flush and compaction debt: above 0 writes are throttled, at 100 RocksDB stalls.";
        page.gauge("quorate_store_write_pressure_percent", help, own.percent());
        let help = "Highest write pressure among the stores that share a region with this one.";
        page.gauge("quorate_store_peer_write_pressure_percent", help, highest.percent());
        let help = "Other stores whose writes have stalled for so long that this store no longer \
                    throttles writes for them.";
        page.gauge("quorate_store_peers_overloaded", help, overloaded);
        self.write_stalls.write(page);
    }
}
