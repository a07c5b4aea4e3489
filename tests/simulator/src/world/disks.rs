//! Full, throttled and hung disks.

use quorate_proto::{NodeId, Region, Role};

use super::World;
use crate::event_queue::MS;
use crate::messages::ClientOp;
use crate::random::Span;

/// The duration of a disk fault: from less than an election timeout to long enough to count as a
/// stall.
const FAULT_DURATION: Span = (500 * MS, 9_000 * MS);
const THROTTLE_DURATION: u64 = 6_000 * MS;
/// The time for a process to detect a full disk and announce it in its heartbeats.
const DETECTION_TIME: u64 = 1_000 * MS;
/// The time for an election and a snapshot.
const CATCH_UP_TIME: u64 = 20_000 * MS;
/// The most puts with which a scenario tries to have a log truncated.
const MAX_MISSED_PUTS: u64 = 100;

impl World {
    pub(super) fn inject_disk_fault(&mut self) {
        let (node, until) = (self.pick_victim(), self.cx.now() + self.draw(FAULT_DURATION));
        match self.draw((0, 1)) {
            0 => self.fill_disk(node, until),
            _ => self.hang_disk(node, until),
        }
    }

    fn fill_disk(&mut self, node: NodeId, until: u64) {
        self.cx.note(format_args!("the disk of {node} is full until {} ms", until / MS));
        self.processes.entry(node).and_modify(|process| process.full_until = until);
    }

    pub(super) fn hang_disk(&mut self, node: NodeId, until: u64) {
        self.cx.note(format_args!("the disk of {node} hangs until {} ms", until / MS));
        self.processes.entry(node).and_modify(|process| process.hangs_until = until);
    }

    /// Adds `delay` to every fsync that `nodes` start within `duration` from now.
    pub(super) fn throttle(&mut self, nodes: &[NodeId], delay: u64, duration: u64) {
        let until = self.cx.now() + duration;
        for node in nodes {
            self.processes.entry(*node).and_modify(|process| {
                (process.throttle_delay, process.throttled_until) = (delay, until);
            });
        }
    }

    /// Injects one kind of disk fault into an otherwise healthy cluster.
    pub(super) fn check_single_disk_fault(&mut self) {
        self.run_weighted(&[
            (2, World::check_full_disk),
            (1, World::check_needed_full_disk),
            (2, World::check_disk_stall),
            (1, World::check_throttled_disks),
        ]);
    }

    /// Hangs a leader's disk under load. The other voters must campaign before the disk recovers.
    fn check_disk_stall(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let Some(node) = self.leader_of(region.id) else { return };
        let start = self.cx.now();
        self.hang_disk(node, start + FAULT_DURATION.1);
        self.queue_scripted_ops([ClientOp::Put { key, value: "hangs".into() }].into_iter());
        // Follower reads with a short deadline keep reaching the store, which must redirect them.
        let settings = &mut self.cx.settings;
        let before = (settings.followers, settings.writes, settings.deadline);
        (settings.followers, settings.writes, settings.deadline) = (0.8, 0.2, 800 * MS);
        self.start_clients(0);
        self.run_for(FAULT_DURATION.1 - MS);
        let settings = &mut self.cx.settings;
        (settings.followers, settings.writes, settings.deadline) = before;
        if region.peers.len() >= 3
            && self.is_undisturbed(&region, start)
            && !self.has_campaigned(&region, start)
        {
            self.cx.checks.fail(|| format!("{node} leads {} although its disk hangs", region.id));
        }
        if self.check_progress() {
            self.converge();
        }
    }

    /// Makes every store's fsyncs take a second, under load. Nothing has failed, so no replica may
    /// campaign, and the leader must keep committing.
    fn check_throttled_disks(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        self.run_scripted_ops(
            [ClientOp::Put { key: key.clone(), value: "fast".into() }].into_iter(),
        );
        let Some(leader) = self.leader_of(region.id) else { return };
        let applied =
            |it: &World| Some(it.store(leader)?.directory.get(region.id)?.view().applied());
        let (start, before) = (self.cx.now(), applied(self));
        self.cx.note(format_args!("all disks are throttled"));
        self.throttle(&self.store_nodes(), 1_000 * MS, THROTTLE_DURATION);
        self.queue_scripted_ops([ClientOp::Put { key, value: "slow".into() }].into_iter());
        self.start_clients(0);
        self.run_for(THROTTLE_DURATION);
        if self.is_undisturbed(&region, start) {
            if self.has_campaigned(&region, start) {
                self.cx.checks.fail(|| format!("slow disks caused an election in {}", region.id));
            } else if applied(self) == before {
                self.cx.checks.fail(|| format!("{} applied nothing on slow disks", region.id));
            }
        }
        if self.check_progress() {
            self.converge();
        }
    }

    /// Returns true if the region is unchanged, has only voters, and has had no recent leadership
    /// transfer.
    fn is_undisturbed(&self, region: &Region, since: u64) -> bool {
        let transfer = self.cx.last_transfers.get(&region.id);
        self.cx.checks.newest_region(region.id).is_some_and(|current| current.epoch == region.epoch)
            && region.peers.iter().all(|peer| peer.role == Role::Voter)
            && transfer.is_none_or(|at| at + DETECTION_TIME < since)
    }

    fn has_campaigned(&self, region: &Region, since: u64) -> bool {
        region
            .peers
            .iter()
            .any(|peer| self.cx.campaigns.last_two(region.id, peer.store.into()).1 > since)
    }

    /// A full voter misses more puts than the log retains, and then another one dies. The full one
    /// must catch up in its reserve.
    fn check_needed_full_disk(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let voters = region.peers.iter().filter(|peer| peer.role != Role::Learner);
        let voters: Vec<NodeId> = voters.map(|peer| peer.store.into()).collect();
        let [full, lost, _] = voters[..] else { return };
        let applied = |it: &World, node: NodeId| {
            Some(it.store(node)?.directory.get(region.id)?.view().applied())
        };
        self.fill_disk(full, u64::MAX);
        self.run_for(DETECTION_TIME);
        for number in 0..(2 * self.cx.settings.raft.max_log_entries).min(MAX_MISSED_PUTS) {
            let value = format!("missed.{number}").into();
            self.run_scripted_ops([ClientOp::Put { key: key.clone(), value }].into_iter());
        }
        let missed = applied(self, lost);
        self.kill(lost, CATCH_UP_TIME);
        self.run_for(CATCH_UP_TIME - MS);
        let is_unchanged = self.cx.checks.region_of(&key).is_some_and(|it| it == region);
        if is_unchanged && applied(self, full) < missed {
            self.cx.checks.fail(|| format!("{} needs {full}, which stays behind", region.id));
        }
        self.fill_disk(full, 0);
        self.run_for(DETECTION_TIME);
        self.converge();
    }

    /// Fills the disks of a region's voters one by one. While a majority has space, puts succeed and
    /// do not reach the full replicas. Then only reads and deletes work until space is available.
    fn check_full_disk(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let voters = region.peers.iter().filter(|peer| peer.role != Role::Learner);
        let mut voters: Vec<NodeId> = voters.map(|peer| peer.store.into()).collect();
        let first = self.draw((0, voters.len() as u64 - 1)) as usize;
        voters.rotate_left(first);
        let (minority, full) = (&voters[..voters.len() / 2], &voters[..=voters.len() / 2]);
        let is_unchanged = |it: &World| it.cx.checks.region_of(&key).is_some_and(|it| it == region);
        let put = |value: &'static str| ClientOp::Put { key: key.clone(), value: value.into() };
        let applied = |it: &World, node: NodeId| {
            Some(it.store(node)?.directory.get(region.id)?.view().applied())
        };

        minority.iter().for_each(|node| self.fill_disk(*node, u64::MAX));
        self.run_for(DETECTION_TIME);
        let written = self.clients[0].written;
        self.run_scripted_ops([put("fits")].into_iter());
        let leader_applied = self.leader_of(region.id).and_then(|leader| applied(self, leader));
        self.run_scripted_ops([put("fits too")].into_iter());
        self.run_for(DETECTION_TIME);
        if is_unchanged(self) && self.clients[0].written < written + 2 {
            self.cx.checks.fail(|| format!("a full minority stopped puts to {}", region.id));
        }
        for node in minority {
            if is_unchanged(self)
                && leader_applied.is_some_and(|at| applied(self, *node) > Some(at))
            {
                self.cx.checks.fail(|| format!("{node} accepted a put with its disk full"));
            }
        }

        full.iter().for_each(|node| self.fill_disk(*node, u64::MAX));
        self.run_for(DETECTION_TIME);
        self.run_scripted_ops([ClientOp::Get { key: key.clone() }].into_iter());
        self.queue_scripted_ops([put("too much")].into_iter());
        self.run_for(DETECTION_TIME);
        if is_unchanged(self) && World::is_idle(self) {
            self.cx.checks.fail(|| format!("{} accepted a put with a full majority", region.id));
        }
        let written = self.clients[0].written + u64::from(!World::is_idle(self));
        full.iter().for_each(|node| self.fill_disk(*node, 0));
        self.wait_or_fail(20_000 * MS, "a put after space is freed", |it| {
            it.clients[0].written == written
        });

        // Without a replica that has fallen behind, a full majority can always delete.
        self.converge();
        self.store_nodes().into_iter().for_each(|node| self.fill_disk(node, u64::MAX));
        self.run_for(DETECTION_TIME);
        self.run_scripted_ops([ClientOp::Delete { key: key.clone() }].into_iter());
        self.store_nodes().into_iter().for_each(|node| self.fill_disk(node, 0));
    }
}
