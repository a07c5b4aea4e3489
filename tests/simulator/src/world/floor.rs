//! The floor (`docs/design/routing.md#the-floor`): all processes stop, and their disks lose the
//! version, as if an older release had written them. They then start in any order, between crashes
//! and partitions. Placement must raise the version, and the stores must wait for that.
//!
//! A waiting store serves nothing that the simulator calls, so it counts as down. Each of its
//! attempts to start is one poll of placement.

use std::sync::Arc;

use prost::Message as _;
use quorate_engine::{Cf, Engine as _, MemoryEngine, Reader as _, WriteBatch};
use quorate_proto::NodeId;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::placement::Setting;
use quorate_proto::wire::placement_state::{Record, record};
use quorate_store::core::state::cluster_cache::{self, ClusterCache};
use quorate_store::core::state::floor::FloorWait;

use super::World;
use crate::event_queue::MS;
use crate::messages::{Body, PdRequest, SimEvent};
use crate::placement::GROUP;
use crate::random::LinkLane;

const POLL_INTERVAL: u64 = 100 * MS;
/// Time limit of each step.
const TIMEOUT: u64 = 60_000 * MS;

impl World {
    /// Restarts the cluster below the floor, and returns once all processes are up again.
    pub(super) fn reopen_below_floor(&mut self) {
        // The members' states would otherwise differ at the indexes between theirs.
        let is_even =
            self.wait_or_fail(TIMEOUT, "the members to apply the same entries", |world| {
                let members = world.processes.values().filter_map(|process| process.member());
                let indexes = Vec::from_iter(members.map(|member| member.applied_index()));
                indexes.len() == world.cx.members.len()
                    && indexes.iter().all(|it| *it == indexes[0])
            });
        if !is_even {
            return;
        }
        self.cx.note(format_args!("all processes restart below the floor"));
        for node in self.nodes() {
            self.processes[&node].disk.sync().expect("no disk has failed yet");
            let downtime = self.draw((MS, 1_500 * MS));
            self.kill(node, downtime);
            lower_version(&self.processes[&node].disk, self.cx.is_member(node));
        }
        for _ in 0..self.draw((1, 4)) {
            self.disturb_raise();
        }
        self.wait_or_fail(TIMEOUT, "all stores to record the floor", |world| {
            world.processes.values().all(|process| process.up.is_some())
        });
    }

    /// Crashes or cuts off placement's leader or another process, soon after an election.
    fn disturb_raise(&mut self) {
        self.wait(5_000 * MS, |world| world.leader_of(GROUP).is_some());
        let delay = self.draw((0, 100 * MS));
        self.run_for(delay);
        let other = self.one_of(&self.nodes());
        let leader = self.leader_of(GROUP).unwrap_or(other);
        let victim = self.one_of(&[leader, leader, other]);
        if self.draw((0, 1)) == 0 {
            let downtime = self.draw((MS, 1_000 * MS));
            self.kill(victim, downtime);
        } else {
            self.partition(&[victim], (100 * MS, 2_000 * MS));
        }
    }

    /// Polls placement if `node` is a store that must wait for the floor. Returns whether it is.
    pub(super) fn poll_floor(&mut self, node: NodeId) -> bool {
        if self.floor_wait(node).is_none() {
            return false;
        }
        self.floor_polls += 1;
        let member = self.one_of(&self.cx.members.clone());
        let body = Body::PdRequest { call: 0, request: Box::new(PdRequest::Settings) };
        self.cx.send(node, member, LinkLane::Services, body);
        self.cx.schedule_after(POLL_INTERVAL, SimEvent::Start(node));
        true
    }

    /// Handles the response to a poll. A power cut follows the record of the floor at once.
    pub(super) fn on_floor_poll(&mut self, node: NodeId, settings: &[Setting]) {
        let Some((mut wait, cache)) = self.floor_wait(node) else { return };
        if !wait.on_settings(settings, &cache).expect("no disk has failed yet") {
            return self.cx.checks.fail(|| format!("placement served {node} below the floor"));
        }
        let process = self.processes.get_mut(&node).expect("a waiting store exists");
        process.disk = process.disk.crash(|_| 0);
        if self.floor_wait(node).is_some() {
            self.cx.checks.fail(|| format!("{node} lost the floor in a power cut"));
        }
    }

    /// Returns the wait that a store's disk calls for. A new store has none, because its join is
    /// the same test: the simulated placement never serves below the floor.
    fn floor_wait(&self, node: NodeId) -> Option<(FloorWait, ClusterCache)> {
        let process = self.processes.get(&node)?;
        if !self.cx.settings.opens_old_data() || self.cx.is_member(node) || process.run_number == 0
        {
            return None;
        }
        let cache = ClusterCache::open(Arc::new(process.disk.clone())).ok()?;
        Some((FloorWait::begin(node.into(), &cache)?, cache))
    }
}

/// Gives a member the last version below the floor, and a store none, as the oldest ones have.
fn lower_version(disk: &MemoryEngine, is_member: bool) {
    let mut batch = WriteBatch::new();
    if is_member {
        let key = &b"cluster"[..];
        let bytes = disk.get(Cf::Data, key).ok().flatten().expect("the cluster is initialized");
        let mut stored = Record::decode(bytes).expect("the record is valid");
        let Some(record::Kind::Cluster(cluster)) = &mut stored.kind else {
            panic!("{stored:?} is not the cluster's record");
        };
        cluster.cluster_version = FLOOR_VERSION - 1;
        batch.put(Cf::Data, key, stored.encode_to_vec());
    } else {
        batch.delete(Cf::Meta, cluster_cache::VERSION);
    }
    disk.write_synced(batch).expect("no disk has failed yet");
}
