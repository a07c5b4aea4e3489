//! Damages the files of a store. Only one store per run is affected, so that intact copies remain.

use quorate_engine::Cf;
use quorate_proto::NodeId;

use super::World;
use crate::event_queue::MS;
use crate::random::StreamId;

/// The store with the bad disk.
const VICTIM: NodeId = NodeId(1);

impl World {
    /// Corrupts one column family of a region, from its start or a random key to its end.
    pub(super) fn damage_a_replica(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key).filter(|it| it.voters().0 >= 3) else {
            return;
        };
        let from_key = self.cx.random_bool(StreamId::Nemesis, 0.5);
        let start = if from_key { &key } else { &region.range.start };
        let parts = Cf::region(start, &region.range.end);
        // Index 0 is the raw data column family, which every run writes to.
        let any_family = self.cx.random_bool(StreamId::Nemesis, 0.5);
        let at = if any_family { self.cx.random_index(StreamId::Nemesis, parts.len()) } else { 0 };
        let (cf, range) = &parts[at];
        let Some(process) = self.processes.get(&VICTIM) else { return };
        process.disk.corrupt(*cf, &range.start, &range.end);
        self.cx.note(format_args!("the files of {VICTIM} are damaged in {} {range}", cf.name()));
        if self.cx.random_bool(StreamId::Nemesis, 0.3) {
            // A crash during the repair.
            let (after, down) = (self.draw((0, 800 * MS)), self.draw((5 * MS, 500 * MS)));
            self.schedule_fault(after, super::Fault::Kill { node: VICTIM, down });
        }
    }
}
