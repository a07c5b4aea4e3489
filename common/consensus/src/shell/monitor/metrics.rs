//! Host metrics, common to stores and placement members.

use quorate_server::build_info;
use quorate_server::metrics::{Counter, Exposition};

use super::Monitor;
use crate::host::conditions::ConditionKind;
use crate::shell::clock;

quorate_server::metrics! {
    /// The progress of the background scrub.
    pub(super) struct ScrubMetrics {
        bytes: Counter = "quorate_scrub_bytes_total",
            "Bytes of SST and blob files verified by scrubs.";
        passes: Counter = "quorate_scrub_passes_total",
            "Complete scrubs of all SST and blob files.";
    }
}

impl Monitor {
    /// Writes the host metrics to `page`.
    pub fn write(&self, page: &mut Exposition) {
        let name = "quorate_build_info";
        let mut family = page.labeled_gauge(name, "Always 1; the labels identify the program.");
        family.sample(&[("version", build_info::VERSION), ("commit", build_info::commit())], 1_u8);
        if let Some(checks) = self.checks.get() {
            checks.write_metrics(page);
        }
        let detector = self.detector.lock();
        let name = "quorate_condition";
        let help = "1 while the condition is active: disk-full, disk-stalled, descriptors-low, data-damaged, replica-saved.";
        let mut family = page.labeled_gauge(name, help);
        for kind in ConditionKind::ALL {
            family.sample(&[("kind", kind.name())], u8::from(detector.is_active(kind)));
        }
        let space = detector.last().space.unwrap_or_default();
        let descriptors = detector.last().descriptors.unwrap_or_default();
        for (name, help, value) in [
            ("quorate_disk_capacity_bytes", "Size of the data disk.", space.capacity),
            ("quorate_disk_available_bytes", "Free space on the data disk.", space.available),
            (
                "quorate_disk_available_inodes",
                "Free inodes on the data disk; 0 also if it has no limit.",
                detector.last().inodes.unwrap_or_default().available,
            ),
            (
                "quorate_disk_reserve_bytes",
                "Free space below which the disk counts as full.",
                detector.reserved_bytes(),
            ),
            ("process_open_fds", "File descriptors in use.", descriptors.open),
            ("process_max_fds", "Limit on open file descriptors.", descriptors.limit),
        ] {
            page.gauge(name, help, value);
        }
        let help = "Wall clock time in seconds since the Unix epoch.";
        page.gauge("quorate_clock_seconds", help, clock::wall_clock().as_secs_f64());
        let help = "Wall clock jumps of half a second or more.";
        page.counter("quorate_clock_jumps_total", help, detector.clock_jumps);
        let help = "Process pauses of ten seconds or more.";
        page.counter("quorate_pauses_total", help, detector.pauses);
        self.scrub.write(page);
    }
}
