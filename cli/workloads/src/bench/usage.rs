//! Measures the cost of a run: the CPU time and fsyncs of all processes, from their own counters.

use std::fs;

use quorate_commands::cluster::pid::fields_after_name;
use quorate_commands::cluster::probe;

use crate::metrics::counter;

/// The processes that are measured.
#[derive(Clone, Debug, Default)]
pub(super) struct MonitoredProcesses {
    /// Pids of the measured system.
    pub(super) pids: Vec<u32>,
    /// Status addresses that serve the processes' metrics.
    pub(super) status_addresses: Vec<String>,
    pub(super) dialer: quorate_client::Dialer,
    /// Name of the fsync counter in those metrics.
    pub(super) sync_metric: String,
}

/// A reading of the counters, or the difference between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    /// CPU time of the measured system, in microseconds.
    pub(super) system_micros: u64,
    /// CPU time of this process, in microseconds.
    pub(super) own_micros: u64,
    /// Number of fsyncs of the measured system, or `None` if it reports none.
    pub(super) syncs: Option<f64>,
}

impl Usage {
    /// Returns the usage since an earlier reading.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        Self {
            system_micros: self.system_micros.saturating_sub(earlier.system_micros),
            own_micros: self.own_micros.saturating_sub(earlier.own_micros),
            syncs: self.syncs.zip(earlier.syncs).map(|(now, before)| (now - before).max(0.0)),
        }
    }
}

impl MonitoredProcesses {
    /// Reads all counters.
    pub(super) fn read(&self) -> Usage {
        let sync_counts = self.status_addresses.iter().filter_map(|address| {
            let page = probe::fetch_page(&self.dialer, address, "/metrics").ok()?;
            counter(&page.body, &self.sync_metric)
        });
        let syncs: Vec<f64> = sync_counts.collect();
        Usage {
            system_micros: self.pids.iter().map(|pid| cpu_micros(*pid).unwrap_or(0)).sum(),
            own_micros: cpu_micros(std::process::id()).unwrap_or(0),
            syncs: (!syncs.is_empty()).then(|| syncs.iter().sum()),
        }
    }
}

/// Returns the user and system time of all threads of a process, in microseconds. The resolution
/// is one clock tick.
fn cpu_micros(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = fields_after_name(&stat)?;
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    (ticks * 1_000_000).checked_div(rustix::param::clock_ticks_per_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_increases_with_work() {
        let me =
            MonitoredProcesses { pids: vec![std::process::id()], ..MonitoredProcesses::default() };
        let before = me.read();
        while me.read().since(&before).system_micros == 0 {
            std::hint::black_box((0..100_000u64).sum::<u64>());
        }
        assert_eq!(me.read().syncs, None);
    }
}
