//! Full and hung disks.

use quorate_proto::NodeId;

use super::World;
use crate::sim::event_queue::MS;
use crate::sim::messages::ClientOp;
use crate::sim::random::Span;

/// The duration of a disk fault: from less than an election to long enough to count as a stall.
const FAULT_DURATION: Span = (500 * MS, 9_000 * MS);
/// The time for a process to detect a full disk and announce it in its heartbeats.
const DETECTION_TIME: u64 = 1_000 * MS;

impl World {
    pub(super) fn inject_disk_fault(&mut self) {
        let (node, until) = (self.victim(), self.cx.now() + self.draw(FAULT_DURATION));
        match self.draw((0, 1)) {
            0 => self.fill(node, until),
            _ => self.hang(node, until),
        }
    }

    fn fill(&mut self, node: NodeId, until: u64) {
        self.cx.note(format_args!("the disk of {node} is full until {} ms", until / MS));
        self.processes.entry(node).and_modify(|process| process.full_until = until);
    }

    pub(super) fn hang(&mut self, node: NodeId, until: u64) {
        self.cx.note(format_args!("the disk of {node} hangs until {} ms", until / MS));
        self.processes.entry(node).and_modify(|process| process.hangs_until = until);
    }

    /// Injects a single disk fault into an otherwise healthy cluster.
    pub(super) fn check_single_disk_fault(&mut self) {
        self.do_one_of(&[(2, World::check_full_disk), (1, World::check_disk_stall)]);
    }

    /// Hangs a leader's disk under load until it counts as stalled, then checks for progress.
    fn check_disk_stall(&mut self) {
        let key = self.some_key();
        let region = self.cx.checks.region_of(&key);
        let Some(node) = region.and_then(|region| self.leader_of(region.id)) else { return };
        self.hang(node, self.cx.now() + FAULT_DURATION.1);
        self.start_clients(0);
        self.run_for(FAULT_DURATION.1);
        if self.check_progress() {
            self.converge();
        }
    }

    /// Checks that while one replica's disk is full, its region serves reads and deletes, and a put
    /// waits until space is available.
    fn check_full_disk(&mut self) {
        let key = self.some_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let node = NodeId::from(self.one_of(&region.peers).store);
        self.fill(node, u64::MAX);
        self.run_for(DETECTION_TIME);
        let allowed = [ClientOp::Get { key: key.clone() }, ClientOp::Delete { key: key.clone() }];
        self.run_scripted_ops(allowed.into_iter());
        let put = ClientOp::Put { key: key.clone(), value: "too much".into() };
        self.queue_scripted_ops([put].into_iter());
        self.run_for(DETECTION_TIME);
        let is_unchanged = self.cx.checks.region_of(&key).is_some_and(|now| now == region);
        if is_unchanged && World::is_idle(self) {
            self.cx.checks.fail(|| format!("{} accepted a put while {node} is full", region.id));
        }
        let written = self.clients[0].written + u64::from(!World::is_idle(self));
        self.fill(node, 0);
        self.until(20_000 * MS, "a put after space is freed", |it| {
            it.clients[0].written == written
        });
    }
}
