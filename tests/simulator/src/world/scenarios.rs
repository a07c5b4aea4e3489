//! Scripted final scenarios. After the cluster has converged, a process misses an important event,
//! such as its removal, its promotion or a split. The cluster must then converge again.
//!
//! Most scenarios need several consecutive message losses, which random faults rarely produce, and
//! later faults would usually erase their effects.

use quorate_proto::{NodeId, RegionId, Role, StoreId};
use quorate_store::core::LocalRegion;

use super::World;
use super::nemesis::Action;
use crate::event_queue::MS;
use crate::messages::{ClientOp, PdRequest};

/// Timeout of one step. If a step times out, the scenario continues with the next one.
const STEP_TIMEOUT: u64 = 5_000 * MS;
const POLL_INTERVAL: u64 = 20 * MS;
/// A downtime too short for failure detection to notice.
const UNDETECTED_ABSENCE: u64 = 400 * MS;
/// The time for a store to move all its replicas away.
const DRAIN_TIME: u64 = 20_000 * MS;
/// A downtime long enough for the others to proceed without the process.
const LONG_DOWNTIME: u64 = 4_000 * MS;
/// Scenarios that force log truncation by writing run only if `max_log_entries` is at most this.
const MAX_WRITES: u64 = 60;

/// The kind of replica that misses its removal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemovedReplica {
    /// Any existing replica.
    Any,
    /// A learner that has no data yet.
    Empty,
    Learner,
    /// A learner that is only briefly isolated. Its store keeps a replica of a neighbouring region
    /// that the scenario has split off, so liveness heartbeats from the leader's process continue.
    Quiescent,
}

impl World {
    /// Runs a scenario that suits the settings, then repeats the final checks.
    pub(super) fn run_final_scenario(&mut self) {
        let settings = &self.cx.settings;
        let has_short_log = settings.raft.max_log_entries <= MAX_WRITES;
        let scenarios: [(u64, Action); 6] = [
            (1, World::restart_undetected),
            (u64::from(settings.replaces_stores() && has_short_log), World::miss_a_split),
            (2 * u64::from(settings.placement_grows), World::miss_a_promotion),
            (4 * u64::from(!settings.schedulers_run), World::miss_a_removal),
            (2 * u64::from(settings.fault_weights.leave > 0), World::leave_with_a_hung_disk),
            (2 * u64::from(settings.schedulers_run), World::block_a_merge),
        ];
        self.cx.note(format_args!("the final phase begins"));
        // Lost messages must not be delivered later.
        (self.cx.settings.late, self.cx.settings.held, self.cx.settings.destroy_orders) =
            (0.0, 0.0, 0.0);
        self.run_weighted(&scenarios);
        self.cx.heal_all();
        self.converge();
        self.start_clients(0);
        if self.cx.checks.violation.is_none() && self.check_progress() {
            self.read_all_keys();
        }
    }

    /// Polls `is_done` until it returns true, or returns false after `within`.
    pub(super) fn repeat_until(
        &mut self,
        within: u64,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) -> bool {
        let end = self.cx.now() + within;
        while self.cx.now() < end && self.cx.checks.violation.is_none() {
            if is_done(self) {
                return true;
            }
            self.run_for(POLL_INTERVAL);
        }
        false
    }

    /// Restarts one or two stores too quickly for failure detection. They lose all leaderships.
    fn restart_undetected(&mut self) {
        for _ in 0..2 {
            let (node, down) =
                (self.one_of(&self.store_nodes()), self.draw((MS, UNDETECTED_ABSENCE / 2)));
            self.kill(node, down);
        }
    }

    /// Removes a replica while its store is isolated. The store returns before its absence is
    /// detected, or after the region has been merged.
    fn miss_a_removal(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        if self.spare_stores(&region).is_empty() {
            self.join_a_store();
            self.wait(STEP_TIMEOUT, |it| it.joining_dir_id.is_none());
        }
        let (Some(mut store), Some(other)) =
            (self.spare_stores(&region).pop(), self.split_after(&key))
        else {
            return;
        };
        self.run_for(UNDETECTED_ABSENCE);
        let removed = self.one_of(&[
            RemovedReplica::Any,
            RemovedReplica::Empty,
            RemovedReplica::Learner,
            RemovedReplica::Quiescent,
        ]);
        match removed {
            RemovedReplica::Any => store = self.one_of(&region.peers).store,
            RemovedReplica::Empty => self.join_as_a_learner(region.id, store, false),
            RemovedReplica::Learner | RemovedReplica::Quiescent => {
                self.join_as_a_learner(other, store, true);
                self.join_as_a_learner(region.id, store, true);
            }
        }
        self.isolate(store.into());
        let is_brief = removed == RemovedReplica::Quiescent;
        let halves = if is_brief { &[region.id][..] } else { &[region.id, other] };
        let is_removed =
            self.repeat_until(if is_brief { UNDETECTED_ABSENCE } else { STEP_TIMEOUT }, |it| {
                let if_on_store =
                    |id: &RegionId| it.cx.checks.newest_region(*id)?.peer_on(store).map(|_| *id);
                let still_on_store: Vec<RegionId> = halves.iter().filter_map(if_on_store).collect();
                still_on_store.iter().for_each(|id| it.order_next_change(*id, false, Some(store)));
                still_on_store.is_empty()
            });
        self.run_for(UNDETECTED_ABSENCE / 4);
        if is_removed && !is_brief {
            self.merge_into(region.id, other);
            self.kill_placement(POLL_INTERVAL);
        }
    }

    /// Adds a learner and waits until it is created on its store or, if `with_data`, initialized
    /// and quiescent (if quiescence is enabled).
    fn join_as_a_learner(&mut self, id: RegionId, store: StoreId, with_data: bool) {
        let change = self.learner_on(store);
        self.order_change(id, change);
        let sleeps = self.cx.settings.raft.sleep_after_ticks > 0;
        let is_settled =
            |it: &LocalRegion| it.region().is_some() && (!sleeps || it.view().is_quiescent());
        self.wait(STEP_TIMEOUT, |it| {
            let local = it.store(store.into()).and_then(|store| store.directory.get(id));
            local.is_some_and(|local| !with_data || is_settled(&local))
        });
    }

    /// Splits just after `key`, and returns the new region once any store has it.
    pub(super) fn split_after(&mut self, key: &[u8]) -> Option<RegionId> {
        let before: Vec<RegionId> = self.cx.checks.regions().map(|region| region.id).collect();
        let splits = self.cx.checks.splits;
        self.ask_placement(&PdRequest::Split([key, b"+"].concat().into()));
        self.wait(STEP_TIMEOUT, |it| it.cx.checks.splits > splits);
        self.cx.checks.regions().map(|region| region.id).find(|id| !before.contains(id))
    }

    fn kill_placement(&mut self, down: u64) {
        self.cx.members.clone().into_iter().for_each(|member| self.kill(member, down));
    }

    fn merge_into(&mut self, source: RegionId, target: RegionId) {
        self.repeat_until(STEP_TIMEOUT, |it| {
            let [source, target] =
                [source, target].map(|id| it.cx.checks.newest_region(id).cloned());
            let Some((source, target)) = source.zip(target) else { return true };
            it.plan_merge(&source, &target);
            false
        });
    }

    /// Requests a merge while one replica is isolated.
    fn block_a_merge(&mut self) {
        let key = self.random_key();
        let Some(id) = self.split_after(&key) else { return };
        self.run_for(UNDETECTED_ABSENCE);
        let Some(&node) = self.followers(id).first() else { return };
        self.ask_placement(&PdRequest::Merge(id));
        self.isolate(node);
        self.run_for(LONG_DOWNTIME / 2);
    }

    /// Returns the region's voters other than its leader.
    pub(super) fn followers(&self, id: RegionId) -> Vec<NodeId> {
        let peers = self.cx.checks.newest_region(id).into_iter().flat_map(|region| &region.peers);
        let voters = peers.filter(|peer| peer.role == Role::Voter).map(|peer| peer.store.into());
        voters.filter(|node| self.leader_of(id) != Some(*node)).collect()
    }

    /// Removes a store whose disk hangs: it still sends heartbeats but cannot delete replicas.
    fn leave_with_a_hung_disk(&mut self) {
        let node = self.one_of(&self.store_nodes());
        let until = self.cx.now() + DRAIN_TIME;
        self.hang_disk(node, until);
        let store = StoreId::from(node);
        self.repeat_until(DRAIN_TIME, |it| {
            let is_leaving =
                it.leaving_stores().contains(&store) || it.cx.checks.lifecycle.is_fenced(store);
            (!is_leaving).then(|| it.decommission_store(store));
            is_leaving
        });
        self.run_for(until.saturating_sub(self.cx.now()));
    }

    /// A follower misses a split and gets a snapshot of only the parent's remaining range. The new
    /// region then loses another replica before placement learns of it.
    fn miss_a_split(&mut self) {
        let key = self.random_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let [follower, lost] = self.followers(region.id)[..] else { return };
        self.isolate(follower);
        // Write enough to truncate the log past the follower.
        let values = 0..self.cx.settings.raft.max_log_entries + 2;
        let put = |value| ClientOp::Put { key: key.clone(), value: format!("last.{value}").into() };
        self.queue_scripted_ops(values.map(put));
        self.wait(DRAIN_TIME, World::is_idle);
        self.clients[0].scripted_ops.clear();
        self.split_after(&key);
        self.kill_placement(LONG_DOWNTIME);
        self.cx.heal_all();
        self.run_for(LONG_DOWNTIME / 2);
        self.cx.settings.allow_uninitialized_voters = true;
        if self.may_lose_a_store() {
            self.replace(lost);
        }
    }

    /// A restarted placement member must have the voters confirm that it is still a member, and
    /// that quorum depends on a member that has not yet learned of its own promotion.
    fn miss_a_promotion(&mut self) {
        if self.members_with_role(Role::Learner).is_empty() {
            self.add_a_member(0);
        }
        self.wait(STEP_TIMEOUT, |it| !it.members_with_role(Role::Learner).is_empty());
        let mut voters = self.members_with_role(Role::Voter);
        // An initial member does not check its membership, so restart a later one.
        voters.sort_by_key(|node| self.cx.joined_members.contains_key(node));
        let (&[member, lost, restarted], &[replacement]) =
            (&voters[..], &self.members_with_role(Role::Learner)[..])
        else {
            return;
        };
        self.ask_placement(&PdRequest::ReplaceMember { member, with: replacement });
        self.wait(STEP_TIMEOUT, |it| it.members_with_role(Role::IncomingVoter) == [replacement]);
        self.isolate(replacement);
        self.kill(replacement, POLL_INTERVAL);
        let is_replaced = |it: &World| {
            let known = it.processes.get(&restarted).and_then(|process| process.member());
            let role = |node| known?.state.members().get(&node).map(|it| it.role);
            role(replacement) == Some(Role::Voter) && role(lost) == Some(Role::Voter)
        };
        self.wait(STEP_TIMEOUT / 4, is_replaced);
        if is_replaced(self) {
            self.lose_permanently(lost);
            self.kill(restarted, POLL_INTERVAL);
        }
    }
}
