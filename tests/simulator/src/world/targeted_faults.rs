//! Targeted faults, injected while a store executes a critical step: a step of a merge or of a
//! membership change that is dangerous to interrupt.
//!
//! An undisturbed merge or joint configuration lasts only tens of milliseconds, so random faults
//! rarely hit one.

use std::sync::Arc;

use quorate_proto::limits::SENTINEL_START;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{CommitMergeStep, RefuseMergeStep};
use quorate_proto::{NodeId, Region, RegionId, Role, StoreId};

use super::World;
use super::faults::Fault;
use crate::cx::{CriticalStep, OrderedStep};
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::random::{Span, StreamId};

/// How long to wait for the step.
const STEP_WAIT: Span = (500 * MS, 3_000 * MS);
const POLL_INTERVAL: u64 = MS;
/// The delay of a duplicated order (a command from placement to a store).
const LATE_ORDER_DELAY: Span = (0, 250 * MS);
/// An isolation long enough to miss a message but too short for failure detection.
const BRIEF_ISOLATION: Span = (20 * MS, 600 * MS);
/// Number of late duplicates of each merge order.
const LATE_ORDERS: usize = 3;

/// A fault that waits for a critical step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TargetedFault {
    step: CriticalStep,
    since: u64,
    until: u64,
}

impl World {
    /// Picks a critical step, starts a merge if it needs one, and waits for the step.
    pub(super) fn start_targeted_fault(&mut self) {
        let mut steps =
            vec![CriticalStep::PrepareMerge, CriticalStep::CommitMerge, CriticalStep::CommitMerge];
        if self.cx.settings.moves_replicas() {
            steps.extend([CriticalStep::EnterJoint, CriticalStep::Remove, CriticalStep::Remove]);
        }
        let step = self.one_of(&steps);
        if matches!(step, CriticalStep::PrepareMerge | CriticalStep::CommitMerge) {
            self.merge_neighbours();
        }
        let since = self.cx.now();
        let until = since + self.draw(STEP_WAIT);
        self.perform(Fault::Targeted(TargetedFault { step, since, until }));
    }

    /// Merges two adjacent regions on the same stores, or splits a region if there is no such pair.
    pub(super) fn merge_neighbours(&mut self) {
        let all = self.cx.checks.regions_by_key();
        let fits = |pair: &&[Arc<Region>]| can_merge(&pair[0], &pair[1]);
        let pairs: Vec<_> = all.windows(2).filter(fits).collect();
        if pairs.is_empty() {
            return self.split_at_random_key();
        }
        let pair = pairs[self.cx.random_index(StreamId::Nemesis, pairs.len())];
        let source = self.cx.random_index(StreamId::Nemesis, 2);
        if self.cx.settings.schedulers_run {
            self.ask_placement(&PdRequest::Merge(pair[source].id));
        } else {
            self.plan_merge(&pair[source], &pair[1 - source]);
        }
    }

    /// Injects the fault if a store has been told to execute the step, and otherwise polls again.
    pub(super) fn poll_targeted_fault(&mut self, fault: TargetedFault) {
        let mut ordered = self.cx.ordered.iter();
        let matching_step =
            ordered.find(|it| it.at >= fault.since && it.step == fault.step).copied();
        match matching_step {
            Some(ordered) => self.inject_at_step(ordered),
            None if self.cx.now() < fault.until => {
                self.schedule_fault(POLL_INTERVAL, Fault::Targeted(fault))
            }
            None => {}
        }
    }

    /// Injects a fault into a step that a leader is about to propose.
    fn inject_at_step(&mut self, OrderedStep { node, group, target, step, .. }: OrderedStep) {
        self.cx.checks.targeted_faults += 1;
        let settings = &self.cx.settings;
        // Time the fault to hit while the command is replicated, persisted or applied.
        let delay_span = (0, 2 * settings.delay.1 + settings.sync.1 + settings.apply.1);
        let delay = self.draw(delay_span);
        let (kind, down) = (self.draw((0, 5)), self.draw((5 * MS, 2_500 * MS)));
        match (step, kind) {
            // The store may miss both its peer's removal and the order to destroy the peer, and
            // reconnect before it is detected as down.
            (CriticalStep::Remove, 0..=2) => self.cut_off_for(node, BRIEF_ISOLATION),
            (CriticalStep::Remove, 3) => self.cut_off(node),
            // The store can still send, but receives nothing.
            (CriticalStep::Remove, 4) => {
                self.perform(Fault::CutInbound { node });
                self.schedule_fault(down, Fault::Reconnect { node });
            }
            (CriticalStep::Remove, _) => self.perform(Fault::Kill { node, down }),
            (CriticalStep::PrepareMerge, 0 | 1) => self.outdate_merge_target(group, target),
            (CriticalStep::PrepareMerge | CriticalStep::EnterJoint, 2 | 3) => {
                self.cut_a_follower_off(group, node)
            }
            (
                CriticalStep::PrepareMerge | CriticalStep::CommitMerge | CriticalStep::EnterJoint,
                4,
            ) => {
                self.schedule_fault(delay, Fault::CutOff { node });
                self.schedule_fault(delay + down, Fault::Reconnect { node });
            }
            (
                CriticalStep::PrepareMerge | CriticalStep::CommitMerge | CriticalStep::EnterJoint,
                _,
            ) => {
                self.schedule_fault(delay, Fault::Kill { node, down });
            }
        }
    }

    fn cut_a_follower_off(&mut self, group: RegionId, leader: NodeId) {
        let peers =
            self.cx.checks.newest_region(group).into_iter().flat_map(|region| &region.peers);
        let others: Vec<NodeId> =
            peers.map(|peer| peer.store.into()).filter(|node| *node != leader).collect();
        if !others.is_empty() {
            let node = self.one_of(&others);
            self.cut_off(node);
        }
    }

    /// Bumps the target's epoch while the source executes `PrepareMerge`, then sends late orders to
    /// commit the merge.
    fn outdate_merge_target(&mut self, source: RegionId, target: RegionId) {
        let Some((store, local)) = self.local_at_leader(target) else { return };
        let Some(region) = local.region() else { return };
        let (region_id, epoch) = (target.0, Some(region.epoch.into()));
        self.order(store, Step::RefuseMerge(RefuseMergeStep { region_id, epoch }));
        for _ in 0..LATE_ORDERS {
            let delay = self.draw(LATE_ORDER_DELAY);
            self.schedule_fault(delay, Fault::LateMergeOrder { source });
        }
    }

    /// Repeats an order that placement may have sent earlier: to commit the merge at the target
    /// epoch that it was prepared for.
    pub(super) fn send_late_merge_order(&mut self, source: RegionId) {
        let Some((_, local)) = self.local_at_leader(source) else { return };
        let Some((region, merging)) = local.merging() else { return };
        let Some(leader) = self.leader_of(merging.target) else { return };
        // A merge may be committed only after all replicas have the source's log.
        if local.view().lowest_match() < merging.frozen_index {
            return;
        }
        let step = CommitMergeStep {
            region_id: merging.target.0,
            epoch: Some(merging.target_epoch.into()),
            source: Some(region.as_ref().into()),
            frozen_index: merging.frozen_index.0,
        };
        self.order(leader.into(), Step::CommitMerge(step));
    }
}

/// Returns whether stores would accept a merge of these regions now.
fn can_merge(left: &Region, right: &Region) -> bool {
    let stores = |region: &Region| -> Vec<StoreId> {
        let mut stores: Vec<StoreId> = region.peers.iter().map(|peer| peer.store).collect();
        stores.sort_unstable();
        stores
    };
    let is_stable = |region: &Region| {
        region.range.start != SENTINEL_START
            && region.peers.iter().all(|peer| matches!(peer.role, Role::Voter | Role::Learner))
    };
    is_stable(left) && is_stable(right) && !right.is_sentinel() && stores(left) == stores(right)
}
