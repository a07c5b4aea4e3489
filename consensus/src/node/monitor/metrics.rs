//! Host metrics, common to stores and placement members.

use std::sync::atomic::Ordering;

use quorate_server::build_info;
use quorate_server::status::Exposition;

use super::Monitor;
use crate::conditions::ConditionKind;
use crate::node::clock;

impl Monitor {
    /// Writes the host metrics to `page`.
    pub fn write(&self, page: &mut Exposition) {
        let name = "quorate_build_info";
        page.family(name, "gauge", "Always 1; the labels identify the program.");
        page.sample(name, &[("version", build_info::VERSION), ("commit", build_info::commit())], 1);
        if let Some(checks) = self.checks.get() {
            checks.write_metrics(page);
        }
        let detector = self.detector.lock();
        let name = "quorate_condition";
        page.family(
            name,
            "gauge",
            "1 while the condition is active: disk-full, disk-stalled, descriptors-low, data-damaged.",
        );
        for kind in ConditionKind::ALL {
            page.sample(name, &[("kind", kind.name())], u8::from(detector.holds(kind)));
        }
        let space = detector.last().space.unwrap_or_default();
        let descriptors = detector.last().descriptors.unwrap_or_default();
        for (name, help, value) in [
            ("quorate_disk_capacity_bytes", "Size of the data disk.", space.capacity),
            ("quorate_disk_available_bytes", "Free space on the data disk.", space.available),
            (
                "quorate_disk_reserve_bytes",
                "Free space below which the disk is full.",
                detector.reserve(),
            ),
            ("process_open_fds", "File descriptors in use.", descriptors.open),
            ("process_max_fds", "Limit on open file descriptors.", descriptors.limit),
        ] {
            page.single(name, "gauge", help, value);
        }
        let help = "Wall clock time in seconds since the Unix epoch.";
        page.single("quorate_clock_seconds", "gauge", help, clock::wall_clock().as_secs_f64());
        let help = "Wall clock jumps of half a second or more.";
        page.single("quorate_clock_jumps_total", "counter", help, detector.clock_jumps);
        let help = "Process pauses of ten seconds or more.";
        page.single("quorate_pauses_total", "counter", help, detector.pauses);
        for (name, help, count) in [
            ("quorate_scrub_bytes_total", "Bytes of SST files verified.", &self.scrubbed_bytes),
            ("quorate_scrub_passes_total", "Complete scrubs of all SST files.", &self.scrub_passes),
        ] {
            page.single(name, "counter", help, count.load(Ordering::Relaxed));
        }
    }
}
