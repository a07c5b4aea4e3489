//! Disks that are full, or hang.

use quorate_proto::NodeId;

use super::World;
use crate::sim::agenda::MS;
use crate::sim::chance::Span;
use crate::sim::messages::ClientOp;

/// From less than an election takes to long enough to count as stalled.
const TROUBLE: Span = (500 * MS, 9_000 * MS);
/// For a process to find its disk full, and for its beats to tell the others.
const NOTICED: u64 = 1_000 * MS;

impl World {
    pub(super) fn trouble_a_disk(&mut self) {
        let (node, until) = (self.victim(), self.cx.now() + self.draw(TROUBLE));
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

    /// In a world at rest, one disk has its trouble alone.
    pub(super) fn bears_a_bad_disk(&mut self) {
        self.do_one_of(&[(2, World::refuses_what_does_not_fit), (1, World::outlasts_a_stall)]);
    }

    /// The disk of a leader hangs for long enough to count as stalled, while clients work.
    fn outlasts_a_stall(&mut self) {
        let key = self.some_key();
        let region = self.cx.checks.region_of(&key);
        let Some(node) = region.and_then(|region| self.leader_of(region.id)) else { return };
        self.hang(node, self.cx.now() + TROUBLE.1);
        self.start_clients(0);
        self.pass(TROUBLE.1);
        if self.serves_everybody() {
            self.settle();
        }
    }

    /// While one replica's disk is full its region is read and deleted from, and a put
    /// waits until there is room again.
    fn refuses_what_does_not_fit(&mut self) {
        let key = self.some_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let node = NodeId::from(self.one_of(&region.peers).store);
        self.fill(node, u64::MAX);
        self.pass(NOTICED);
        let bearable = [ClientOp::Get { key: key.clone() }, ClientOp::Delete { key: key.clone() }];
        self.run_errands(bearable.into_iter());
        let put = ClientOp::Put { key: key.clone(), value: "too much".into() };
        self.begin_errands([put].into_iter());
        self.pass(NOTICED);
        let is_unchanged = self.cx.checks.region_of(&key).is_some_and(|now| now == region);
        if is_unchanged && World::is_idle(self) {
            self.cx.checks.fail(|| format!("{} takes a put while {node} is full", region.id));
        }
        let written = self.clients[0].written + u64::from(!World::is_idle(self));
        self.fill(node, 0);
        self.until(20_000 * MS, "a put once there is room", |it| it.clients[0].written == written);
    }
}
