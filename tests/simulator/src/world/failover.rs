//! Measures failover in virtual time: each store is killed in turn, as in `quorate demo failover`.

use super::World;
use crate::event_queue::MS;
use crate::messages::ClientOp;

/// The documented limit of the outage that a killed store causes.
const FAILOVER_LIMIT: u64 = 1_500 * MS;
const DOWNTIME: u64 = 2 * FAILOVER_LIMIT;

impl World {
    /// Checks that a client can write every key within [`FAILOVER_LIMIT`] of a store's crash.
    pub(super) fn check_failover(&mut self) {
        for node in self.store_nodes() {
            self.write_all_keys();
            // The regions are awake after a short pause, and quiescent after a long one.
            let longest_pause = self.one_of(&[100 * MS, 6_000 * MS]);
            let pause = self.draw((longest_pause / 2, longest_pause));
            self.run_for(pause);

            let killed_at = self.cx.now();
            self.kill(node, DOWNTIME);
            self.write_all_keys();
            let outage = self.cx.now() - killed_at;
            self.longest_failover = outage.max(self.longest_failover);
            if outage > FAILOVER_LIMIT {
                let ms = outage / MS;
                return self.cx.checks.fail(|| format!("the failover of {node} took {ms} ms"));
            }
            self.converge();
        }
        self.read_all_keys();
    }

    pub(super) fn write_all_keys(&mut self) {
        let (settings, now) = (self.cx.settings.clone(), self.cx.now());
        self.run_scripted_ops((0..settings.keys).map(|number| ClientOp::Put {
            key: settings.key(number),
            value: format!("{now}.{number}").into(),
        }));
    }
}
