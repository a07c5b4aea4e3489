//! Checks the sizes that placement has for the regions against the leaders' disks.

use std::ops::ControlFlow;

use quorate_engine::{Cf, Direction, MemoryEngine, Reader};
use quorate_proto::{KeyRange, Region};

use super::World;
use crate::event_queue::MS;

/// The longest time by which a size may lag.
const MAX_LAG: u64 = 60_000 * MS;
const CHECK_INTERVAL: u64 = 250 * MS;

impl World {
    /// Waits until all bytes and key counts are within a factor of 1.5. Simulated regions are so
    /// small that any absolute tolerance would hide every error.
    pub(super) fn check_sizes(&mut self) {
        let deadline = self.cx.now() + MAX_LAG;
        while self.cx.checks.violation.is_none() {
            let Some(problem) = self.cx.checks.regions().find_map(|it| self.size_problem(it))
            else {
                return;
            };
            if self.cx.now() >= deadline {
                return self.cx.checks.fail(|| format!("wrong size: {problem}"));
            }
            self.run_for(CHECK_INTERVAL);
        }
    }

    fn size_problem(&self, region: &Region) -> Option<String> {
        let id = region.id;
        let known = self.placement_leader_state().and_then(|leader| leader.tree().get(id));
        let Some((known, leader)) = known.zip(self.leader_of(id)) else {
            return Some(format!("{id} has no leader that placement knows"));
        };
        let reported = [known.stats.bytes, known.stats.keys];
        let stored = stored_size(&self.processes[&leader].disk, &region.range);
        let is_close = |(one, other): (u64, u64)| 2 * one.max(other) <= 3 * one.min(other);
        (!reported.into_iter().zip(stored).all(is_close))
            .then(|| format!("{id} has {stored:?} bytes and keys, but {reported:?} are reported"))
    }
}

/// Returns the bytes of all records in a range, and the number of raw keys, locks and versions.
fn stored_size(disk: &MemoryEngine, range: &KeyRange) -> [u64; 2] {
    let (mut bytes, mut keys) = (0, 0);
    for (cf, part) in Cf::user_data_ranges(&range.start, &range.end) {
        let scanned =
            disk.scan(cf, &part.start, &part.end, Direction::Forward, &mut |key, value| {
                bytes += (key.len() + value.len()) as u64;
                keys += u64::from([Cf::Data, Cf::Lock, Cf::Write].contains(&cf));
                ControlFlow::Continue(())
            });
        assert!(scanned.is_ok(), "cannot scan the disk of a running process");
    }
    [bytes, keys]
}
