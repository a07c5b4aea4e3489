//! Slow disks: if only one store is slow, its region leaders must move to other stores, even across
//! a failover of placement. So must those of a store whose links flap.
//!
//! The store's disk probe is a thread that the simulator does not run, so this module sends the
//! latency reports in its place.

use quorate_placement::core::driver::applied::GROUP;
use quorate_proto::wire::placement::DiskLatencyReport;
use quorate_proto::{NodeId, Role};

use super::World;
use crate::event_queue::MS;
use crate::messages::PdRequest;

/// The time that a slow disk adds to an fsync.
const DELAY: u64 = 100 * MS;

impl World {
    /// Slows down all disks, then only the disk of one store that leads a region, and finally lets
    /// that disk recover.
    pub(super) fn check_slow_disks(&mut self) {
        let stores = self.store_nodes();
        self.start_clients(0);
        self.await_no_marks();
        (0..8).for_each(|_| self.run_a_second_with_slow(&stores));
        self.expect_slow(&[], "while all disks are slow");

        let node = self.leaders().first().copied().unwrap_or(stores[0]);
        self.run_with_slow_until(&[node], 15, "a store to count as slow", |world| {
            world.slow_stores().is_some_and(|slow| slow == [node])
        });
        self.run_with_slow_until(&[node], 15, "leaders to leave the slow store", |world| {
            !world.leaders().contains(&node)
        });

        if let Some(leader) = self.leader_of(GROUP) {
            self.kill(leader, 1_000 * MS);
        }
        for _ in 0..6 {
            self.run_a_second_with_slow(&[node]);
            self.expect_slow(&[node], "after a failover of placement");
        }

        if self.check_progress() {
            self.run_with_slow_until(&[], 60, "the slow store to recover", |world| {
                world.slow_stores().is_some_and(|slow| slow.is_empty())
            });
            self.check_flapping_links();
            self.converge();
        }
    }

    /// Cuts a store off for a fifth of every second, which is too brief for an election.
    fn check_flapping_links(&mut self) {
        let Some(node) = self.leaders().first().copied() else { return };
        for second in 0..45 {
            self.isolate(node);
            self.run_for(200 * MS);
            self.cx.heal_all();
            self.run_for(800 * MS);
            if second >= 30 {
                self.expect_slow(&[node], "while the links of one store flap");
            }
        }
        if self.leaders().contains(&node) {
            self.cx.checks.fail(|| format!("{node} leads although its links flap"));
        }
        self.await_no_marks();
    }

    fn await_no_marks(&mut self) {
        self.run_with_slow_until(&[], 150, "the failing stores to recover", |world| {
            world.slow_stores().is_some_and(|slow| slow.is_empty())
        });
    }

    /// Runs for a second in which the fsyncs of `slow` are delayed, and reports every store's fsync
    /// latency to placement.
    fn run_a_second_with_slow(&mut self, slow: &[NodeId]) {
        self.throttle(slow, DELAY, 1_000 * MS);
        self.run_for(1_000 * MS);
        for node in self.store_nodes() {
            let latency = if slow.contains(&node) { DELAY } else { MS };
            let (store_id, fsync_us) = (node.0, vec![latency / 1_000]);
            let report = DiskLatencyReport { store_id, fsync_us, ..DiskLatencyReport::default() };
            self.ask_placement(&PdRequest::DiskLatency(report));
        }
    }

    /// Runs with the disks of `slow` delayed until `holds` is true. A timeout is a violation.
    fn run_with_slow_until(
        &mut self,
        slow: &[NodeId],
        seconds: u64,
        what: &str,
        holds: impl Fn(&World) -> bool,
    ) {
        for _ in 0..seconds {
            self.run_a_second_with_slow(slow);
            if holds(self) {
                return;
            }
        }
        self.cx.checks.fail(|| format!("timed out after {seconds} s waiting for {what}"));
    }

    fn expect_slow(&mut self, expected: &[NodeId], when: &str) {
        if let Some(slow) = self.slow_stores().filter(|slow| slow != expected) {
            self.cx.checks.fail(|| format!("{slow:?} count as slow {when}, not {expected:?}"));
        }
    }

    /// Returns the stores that count as slow, or `None` while placement has no leader.
    fn slow_stores(&self) -> Option<Vec<NodeId>> {
        Some(self.placement_state()?.slow_stores().keys().map(|store| (*store).into()).collect())
    }

    /// Returns the leader of each region whose leader placement can move.
    fn leaders(&self) -> Vec<NodeId> {
        let movable = self.cx.checks.regions().filter(|region| {
            let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter);
            voters.count() > 1
        });
        movable.filter_map(|region| self.leader_of(region.id)).collect()
    }
}
