//! The machine in numbers, the same for both roles.

use std::sync::atomic::Ordering;

use super::Monitor;
use crate::build_info;
use crate::conditions::ConditionKind;
use crate::node::clock;
use crate::node::status::Exposition;

impl Monitor {
    /// Writes its metrics.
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
            "1 while it holds: disk-full, disk-stalled, descriptors-low, data-damaged.",
        );
        for kind in ConditionKind::ALL {
            page.sample(name, &[("kind", kind.name())], u8::from(detector.holds(kind)));
        }
        let space = detector.last().space.unwrap_or_default();
        let descriptors = detector.last().descriptors.unwrap_or_default();
        for (name, help, value) in [
            ("quorate_disk_capacity_bytes", "Size of the data folder's disk.", space.capacity),
            ("quorate_disk_available_bytes", "What is free there.", space.available),
            ("quorate_disk_reserve_bytes", "With less free the disk is full.", detector.reserve()),
            ("process_open_fds", "File descriptors in use.", descriptors.open),
            ("process_max_fds", "File descriptors allowed.", descriptors.limit),
        ] {
            page.single(name, "gauge", help, value);
        }
        let help = "The wall clock, since the Unix epoch.";
        page.single("quorate_clock_seconds", "gauge", help, clock::wall_clock().as_secs_f64());
        let help = "Steps of the wall clock by half a second or more.";
        page.single("quorate_clock_jumps_total", "counter", help, detector.clock_jumps);
        let help = "Times that the process did not run for ten seconds or more.";
        page.single("quorate_pauses_total", "counter", help, detector.pauses);
        for (name, help, count) in [
            ("quorate_scrub_bytes_total", "Bytes of SST files verified.", &self.scrubbed_bytes),
            ("quorate_scrub_passes_total", "Complete scrubs of all SST files.", &self.scrub_passes),
        ] {
            page.single(name, "counter", help, count.load(Ordering::Relaxed));
        }
    }
}
