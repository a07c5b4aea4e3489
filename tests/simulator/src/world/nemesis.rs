//! The nemesis injects random faults: crashes, pauses, partitions, disk faults, clock steps, and
//! badly timed leader transfers and splits.
//!
//! Some faults are multi-step sequences aimed at one invariant, which independent random faults
//! would need too many seeds to violate.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::wire::placement::TransferLeaderRequest;
use quorate_proto::{NodeId, Peer, Region, Role};
use quorate_tests::etcd::region_boundaries;

use super::World;
use super::faults::{Fault, VotePromiseAttack};
use crate::event_queue::MS;
use crate::messages::{Body, PdRequest, SimEvent};
use crate::placement::GROUP;
use crate::process::role::SimRole;
use crate::random::{LinkLane, Span, StreamId};
use crate::settings::FaultWeights;

/// The node id of the nemesis, also used for orders that it sends to stores as if it were
/// placement.
pub(super) const NEMESIS_NODE: u64 = 400_000;
/// The region count at which the nemesis stops requesting splits.
const MAX_REGIONS: usize = 30;

/// How long a link stays cut, unless all links are healed earlier.
const CUT_DURATION: Span = (300 * MS, 5_000 * MS);

/// How long to wait for a snapshot transfer to interrupt.
const SNAPSHOT_WAIT: Span = (500 * MS, 4_000 * MS);
const SNAPSHOT_POLL: u64 = 5 * MS;

pub(super) type Action = fn(&mut World);

impl World {
    /// Injects one fault and schedules the next.
    pub(super) fn run_nemesis(&mut self) {
        if !self.cx.net.faulty {
            return;
        }
        let next = self.draw(self.cx.settings.nemesis);
        self.cx.schedule_after(next, SimEvent::Nemesis);
        self.run_weighted(&actions(&self.cx.settings.fault_weights));
    }

    /// Starts a change of regions or stores, often with a fault aimed at it, and schedules the next.
    /// It has its own timer, so that these events stay frequent however many kinds of faults exist.
    pub(super) fn provoke(&mut self) {
        let next = self.draw(self.cx.settings.provocations);
        self.schedule_fault(next, Fault::Provoke);
        let weights = self.cx.settings.fault_weights;
        self.run_weighted(&[
            (4 * weights.merge, World::merge_neighbours),
            (weights.targeted, World::start_targeted_fault),
            (weights.snapshot_fault, World::disrupt_snapshot),
            (2 * weights.leave, World::decommission_random_store),
            (weights.rules, World::change_rules),
            (weights.scatter, World::scatter_regions),
            (if self.cx.settings.etcd { 16 } else { 0 }, World::split_at_random_key),
        ]);
    }

    /// Runs one action, chosen at random by weight.
    pub(super) fn run_weighted(&mut self, actions: &[(u64, Action)]) {
        let total_weight: u64 = actions.iter().map(|(weight, _)| weight).sum();
        let mut at = self.draw((0, total_weight.max(1) - 1));
        for &(weight, act) in actions {
            if at < weight {
                return act(self);
            }
            at -= weight;
        }
    }

    pub(super) fn draw(&mut self, span: Span) -> u64 {
        self.cx.random_in(StreamId::Nemesis, span)
    }

    pub(super) fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.cx.random_index(StreamId::Nemesis, choices.len())]
    }

    fn any_node(&mut self) -> NodeId {
        let nodes = self.nodes();
        self.one_of(&nodes)
    }

    /// Picks a process for a fault, often the leader of a region that clients use.
    pub(super) fn pick_victim(&mut self) -> NodeId {
        let (region, any_node) = (self.random_region(), self.any_node());
        let targets_leader = self.cx.random_bool(StreamId::Nemesis, 0.5);
        let leader = region.filter(|_| targets_leader).and_then(|region| self.leader_of(region.id));
        leader.unwrap_or(any_node)
    }

    pub(super) fn random_key(&mut self) -> Bytes {
        let number = self.draw((0, self.cx.settings.keys - 1));
        self.cx.settings.key(number)
    }

    /// Returns a key at which to aim a fault or a split.
    fn target_key(&mut self) -> Bytes {
        if !self.cx.settings.etcd {
            return self.random_key();
        }
        let mut keys = region_boundaries();
        keys.swap_remove(self.cx.random_index(StreamId::Nemesis, keys.len()))
    }

    /// Returns the region of a random key.
    pub(super) fn random_region(&mut self) -> Option<Arc<Region>> {
        let key = self.target_key();
        self.cx.checks.region_of(&key)
    }

    fn kill_process(&mut self) {
        let (node, down) = (self.pick_victim(), self.draw((5 * MS, 2_500 * MS)));
        self.perform(Fault::Kill { node, down });
    }

    /// Restarts a store gracefully, with a random drain timeout.
    fn restart_gracefully(&mut self) {
        let (node, timeout) = (self.pick_victim(), self.draw((50 * MS, 3_000 * MS)));
        let down = self.draw((5 * MS, 800 * MS));
        self.perform(Fault::Stop { node });
        self.schedule_fault(timeout, Fault::End { node, down });
    }

    fn pause_process(&mut self) {
        let (node, pause) = (self.pick_victim(), self.draw((50 * MS, 2_000 * MS)));
        self.perform(Fault::Pause { node, pause });
    }

    fn cut_a_link(&mut self) {
        let (from, to) = (self.pick_victim(), self.any_node());
        self.perform(Fault::Cut { from, to });
        let after = self.draw(CUT_DURATION);
        self.schedule_fault(after, Fault::HealLink { from, to });
    }

    fn isolate_process(&mut self) {
        let node = self.pick_victim();
        self.cut_off(node);
    }

    pub(super) fn cut_off(&mut self, node: NodeId) {
        self.cut_off_for(node, CUT_DURATION);
    }

    pub(super) fn cut_off_for(&mut self, node: NodeId, span: Span) {
        self.perform(Fault::CutOff { node });
        let after = self.draw(span);
        self.schedule_fault(after, Fault::Reconnect { node });
    }

    /// Divides all processes into two random groups.
    fn partition_at_random(&mut self) {
        let mut group = self.nodes();
        group.retain(|_| self.draw((0, 1)) == 0);
        let sizes = [group.len(), self.processes.len() - group.len()];
        self.cx.checks.partitions += u64::from(sizes.iter().all(|size| *size > 1));
        self.partition(&group, CUT_DURATION);
    }

    /// Cuts all links between `group` and the other processes for a while. Clients reach both.
    pub(super) fn partition(&mut self, group: &[NodeId], span: Span) {
        let duration = self.draw(span);
        for outside in self.nodes().into_iter().filter(|node| !group.contains(node)) {
            for (from, to) in group.iter().flat_map(|&node| [(node, outside), (outside, node)]) {
                self.perform(Fault::Cut { from, to });
                self.schedule_fault(duration, Fault::HealLink { from, to });
            }
        }
    }

    /// Steps wall clocks forwards or backwards: that of placement's leader, which must have no
    /// effect, or those of all members, which timestamps and the stores' time follow.
    fn step_a_clock(&mut self) {
        let limit_ms = self.one_of(&[500, 10_000, 600_000]);
        let step_ms = self.draw((0, 2 * limit_ms)) as i64 - limit_ms as i64;
        let nodes = match step_ms % 2 {
            0 => Vec::from_iter(self.leader_of(GROUP)),
            _ => self.nodes(),
        };
        for node in nodes {
            if let Some(up) = self.processes.get_mut(&node).and_then(|it| it.up.as_mut())
                && let SimRole::Member(member) = &mut up.role
            {
                self.cx.note(format_args!("the wall clock of {node} steps by {step_ms} ms"));
                self.cx.checks.clock_steps += 1;
                member.step_wall_clock(step_ms);
            }
        }
    }

    /// Cuts the power of all stores, all placement members, or both.
    fn blackout(&mut self) {
        let kind = self.draw((0, 4));
        for node in self.nodes() {
            let down = self.draw((5 * MS, 800 * MS));
            let is_member = self.cx.is_member(node);
            if kind == 0 || is_member == (kind == 1) {
                self.perform(Fault::Kill { node, down });
            }
        }
    }

    /// Starts a [`VotePromiseAttack`] on a random region. It tests that a restarted follower grants
    /// no vote while the old leader's lease is valid.
    fn attack_vote_promise(&mut self) {
        let Some(region) = self.random_region() else { return };
        let Some(leader) = self.leader_of(region.id) else { return };
        let mut others: Vec<NodeId> =
            region.peers.iter().map(|peer| peer.store.into()).filter(|it| *it != leader).collect();
        if others.is_empty() {
            return;
        }
        let candidate = self.one_of(&others);
        others.retain(|node| *node != candidate);
        self.perform(Fault::Cut { from: leader, to: candidate });
        self.perform(Fault::Cut { from: candidate, to: leader });
        let (group, since) = (region.id, self.cx.now());
        self.perform(Fault::VotePromiseAttack(Box::new(VotePromiseAttack {
            group,
            leader,
            candidate,
            others,
            since,
        })));
    }

    /// Tests that a leader transfer ends the lease: the old leader is cut off from the election
    /// that it triggered.
    fn isolate_transferring_leader(&mut self) {
        let Some(region) = self.random_region() else { return };
        let Some(leader) = self.leader_of(region.id) else { return };
        let peers: Vec<NodeId> = region.peers.iter().map(|peer| peer.store.into()).collect();
        let to = self.one_of(&peers);
        self.perform(Fault::TransferLeader { group: region.id, to });
        let wait = self.draw((0, 2 * self.cx.settings.delay.1 + 5 * MS));
        self.schedule_fault(wait, Fault::CutInbound { node: leader });
        self.schedule_fault(wait + 1_000 * MS, Fault::HealAll);
    }

    /// Requests a leader transfer of a random region.
    fn transfer_random_leader(&mut self) {
        let Some(region) = self.random_region() else { return };
        let (region_id, to_store) = (region.id.0, self.one_of(&region.peers).store.0);
        self.ask_placement(&PdRequest::Transfer(TransferLeaderRequest { region_id, to_store }));
    }

    /// Requests a split at a random key.
    pub(super) fn split_at_random_key(&mut self) {
        let at = self.target_key();
        if self.cx.checks.regions().count() < MAX_REGIONS {
            self.ask_placement(&PdRequest::Split(at));
        }
    }

    /// Transfers placement's leadership to a random member.
    fn transfer_placement_leader(&mut self) {
        let members = self.cx.members.clone();
        let to = self.one_of(&members);
        self.perform(Fault::TransferLeader { group: GROUP, to });
    }

    pub(super) fn kill_placement_leader(&mut self) {
        let down = self.draw((50 * MS, 2_000 * MS));
        if let Some(node) = self.leader_of(GROUP) {
            self.perform(Fault::Kill { node, down });
        }
    }

    fn isolate_placement_leader(&mut self) {
        if let Some(node) = self.leader_of(GROUP) {
            self.cut_off(node);
        }
    }

    fn replace_store(&mut self) {
        if self.may_lose_a_store() {
            let node = self.one_of(&self.store_nodes());
            self.replace(node);
        }
    }

    pub(super) fn may_lose_a_store(&self) -> bool {
        if !self.cx.settings.replaces_stores() {
            return false;
        }
        let is_lost = |peer: &Peer| self.cx.checks.lifecycle.is_lost(peer.store.into());
        let is_degraded = |region: &Arc<Region>| {
            // A joint configuration needs a majority of each of its sides.
            let side = |role| {
                region.peers.iter().filter(|it| [Role::Voter, role].contains(&it.role)).count()
            };
            side(Role::IncomingVoter).min(side(Role::DemotingVoter)) < 3
                || region.peers.iter().any(is_lost)
        };
        // Lose one store at a time, and never a region's quorum. An uninitialized voter counts as
        // healthy only with the `allow_uninitialized_voters` setting. Such a voter may have missed
        // the split that created the region, and placement may not know of that split yet.
        let is_healthy = |it: &Arc<Region>| !is_degraded(it) && self.has_all_replicas(it);
        self.joining_dir_id.is_none() && self.cx.checks.regions().all(is_healthy)
    }

    /// Kills a store permanently and adds another to take over its replicas.
    pub(super) fn replace(&mut self, node: NodeId) {
        self.lose_permanently(node);
        self.break_streams_with(node);
        self.join_a_store();
        self.maybe_declare_dead(node.into());
    }

    /// Returns whether all replicas are running and, unless `allow_uninitialized_voters` is set,
    /// initialized.
    fn has_all_replicas(&self, region: &Region) -> bool {
        region.peers.iter().all(|peer| {
            let store = self.store(peer.store.into());
            let local = store.and_then(|store| store.directory.get(region.id));
            let has_data = local.is_some_and(|local| local.region().is_some());
            has_data || (self.cx.settings.allow_uninitialized_voters && store.is_some())
        })
    }

    /// Kills the leader of a region that is in a joint configuration or has a learner.
    fn kill_in_joint(&mut self) {
        let is_changing =
            |region: &&Arc<Region>| region.peers.iter().any(|peer| peer.role != Role::Voter);
        let changing: Vec<_> = self.cx.checks.regions().filter(is_changing).map(|r| r.id).collect();
        let down = self.draw((5 * MS, 1_500 * MS));
        if !changing.is_empty()
            && let group = self.one_of(&changing)
            && let Some(node) = self.leader_of(group)
        {
            self.perform(Fault::Kill { node, down });
        }
    }

    /// Requests the merge of a random region.
    fn merge_random_region(&mut self) {
        if !self.cx.settings.schedulers_run {
            return self.merge_neighbours();
        }
        let Some(region) = self.random_region() else { return };
        self.ask_placement(&PdRequest::Merge(region.id));
    }

    /// Kills or isolates the leader of the source or target region of a prepared merge.
    fn disrupt_merge(&mut self) {
        let locals = self.stores().flat_map(|store| store.directory.all());
        let frozen = locals.filter_map(|local| local.merging());
        let frozen: BTreeSet<_> = frozen.map(|(region, it)| (region.id, it.target)).collect();
        let frozen = Vec::from_iter(frozen);
        if frozen.is_empty() {
            return self.merge_random_region();
        }
        let (source, target) = self.one_of(&frozen);
        let group = self.one_of(&[source, target]);
        let (kills, down) = (self.draw((0, 2)) > 0, self.draw((5 * MS, 2_500 * MS)));
        match self.leader_of(group) {
            Some(node) if kills => self.perform(Fault::Kill { node, down }),
            Some(node) => self.cut_off(node),
            None => {}
        }
    }

    /// Starts a [`Fault::InterruptSnapshot`].
    fn disrupt_snapshot(&mut self) {
        let until = self.cx.now() + self.draw(SNAPSHOT_WAIT);
        self.perform(Fault::InterruptSnapshot { until });
    }

    /// Interrupts a partly received snapshot transfer, waiting for one until `until`.
    pub(super) fn interrupt_snapshot(&mut self, until: u64) {
        let mut streams = Vec::new();
        for process in self.processes.values() {
            let Some(up) = &process.up else { continue };
            streams.extend(up.receiving.started_streams().map(|call| (call, process.id)));
        }
        if streams.is_empty() {
            if self.cx.now() < until {
                self.schedule_fault(SNAPSHOT_POLL, Fault::InterruptSnapshot { until });
            }
            return;
        }
        let (call, to) = self.one_of(&streams);
        let (kind, down) = (self.draw((0, 8)), self.draw((5 * MS, 800 * MS)));
        match kind {
            0..=2 => self.perform(Fault::Kill { node: to, down }),
            3 => self.perform(Fault::Kill { node: call.from, down }),
            // The sender stops leading during the transfer, and must cancel it.
            4..=6 => {
                self.perform(Fault::Pause { node: to, pause: down });
                self.transfer_leaders(call.from, to);
            }
            _ => {
                self.cx.note(format_args!("the connection of {call:?} breaks"));
                self.cx.break_stream(call, &[call.from, to]);
            }
        }
    }

    /// Transfers each region that `from` leads to a voter that is not on `avoid`.
    fn transfer_leaders(&mut self, from: NodeId, avoid: NodeId) {
        for region in self.cx.checks.regions_by_key() {
            let target = self.followers(region.id).into_iter().find(|node| *node != avoid);
            if let Some(to) = target.filter(|_| self.leader_of(region.id) == Some(from)) {
                self.perform(Fault::TransferLeader { group: region.id, to });
            }
        }
    }

    /// Sends a request to all placement members, so that it reaches the leader.
    pub(super) fn ask_placement(&mut self, request: &PdRequest) {
        for member in self.cx.members.clone() {
            self.calls += 1;
            let body = Body::PdRequest { call: self.calls, request: Box::new(request.clone()) };
            self.cx.send(NodeId(NEMESIS_NODE), member, LinkLane::Services, body);
        }
    }
}

/// Returns the faults with their weights. Add new faults at the end, so that existing seeds
/// choose the same faults while the new weight is zero.
fn actions(weights: &FaultWeights) -> [(u64, Action); 30] {
    [
        (weights.kill, World::kill_process),
        (weights.pause, World::pause_process),
        (weights.cut, World::cut_a_link),
        (weights.cut_off, World::isolate_process),
        (weights.heal, |world| world.perform(Fault::HealAll)),
        (weights.transfer, World::transfer_random_leader),
        (weights.placement_transfer, World::transfer_placement_leader),
        (weights.split, World::split_at_random_key),
        (weights.blackout, World::blackout),
        (weights.vote_promise_attack, World::attack_vote_promise),
        (weights.isolate_after_transfer, World::isolate_transferring_leader),
        (weights.placement_kill, World::kill_placement_leader),
        (weights.placement_cut, World::isolate_placement_leader),
        (weights.replace, World::replace_store),
        (weights.joint_kill, World::kill_in_joint),
        (weights.merge, World::merge_random_region),
        (weights.merge_fault, World::disrupt_merge),
        (weights.snapshot_fault, World::disrupt_snapshot),
        (weights.leave, World::decommission_random_store),
        (weights.store_removal_fault, World::disrupt_store_removal),
        (weights.member, World::replace_a_member),
        (weights.stop, World::restart_gracefully),
        (weights.targeted, World::start_targeted_fault),
        (weights.disk, World::inject_disk_fault),
        (weights.damage, World::damage_a_replica),
        (weights.partition, World::partition_at_random),
        (weights.election, World::depose_a_leader),
        (weights.clock_step, World::step_a_clock),
        (weights.rules, World::change_rules),
        (weights.scatter, World::scatter_regions),
    ]
}
