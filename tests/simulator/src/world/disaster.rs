//! Unsafe recovery: at the end of the fault injection phase, at least half the stores are
//! permanently lost. The cluster is recovered as by `quorate recover`, while survivors crash.
//!
//! It must then converge as in any run: regions cover the key space, have all voters and equal
//! replicas, and no replaced region remains. The history must be linearizable across the recovery,
//! except in regions of which no survivor's log held all applied entries. For their keys, it is
//! checked up to the recovery.

use std::sync::{Arc, OnceLock};

use quorate_consensus::api::RaftEvent;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::driver::recovery;
use quorate_proto::wire::recovery::{PrepareResponse, RecoveryOrder, RecoveryPlan, StoreSurvey};
use quorate_proto::{NodeId, Region, StoreId};
use quorate_store::core::replica::unsafe_recovery::{RecoveryOrderError, survey};

use super::World;
use crate::event_queue::MS;
use crate::messages::PdRequest;

/// Maximum number of recovery rounds, one per second. Recovery ends when a round's plan is empty.
const MAX_PLANS: usize = 60;

/// Statistics of an unsafe recovery.
#[derive(Debug, Clone, Copy, Default)]
pub struct DisasterOutcome {
    /// Ranges without a majority.
    pub ranges: u64,
    /// Ranges without any surviving replica.
    pub holes: u64,
    /// Survivors with a merge in progress.
    pub merging: u64,
    /// Stores that crashed while executing their part of the recovery plan.
    pub crashes: u64,
    /// Whether an applied entry was missing from all survivors.
    pub lossy: bool,
}

impl World {
    /// Runs the scenario, starting at the end of the fault phase.
    pub(super) fn run_disaster(&mut self) {
        // Lose the stores during a merge, if one starts soon.
        let freezes_before = self.cx.checks.merge_freezes.len();
        self.wait(3_000 * MS, |it| it.cx.checks.merge_freezes.len() > freezes_before);
        let wait = self.draw((0, 20 * self.cx.settings.delay.1 + 50 * MS));
        self.run_for(wait);

        self.cx.checks.lifecycle.is_disaster = true;
        let count = self.store_nodes().len() as u64;
        let mut lost = Vec::new();
        for _ in 0..self.draw((count.div_ceil(2), count - 1)) {
            let node = self.one_of(&self.store_nodes());
            self.lose_permanently(node);
            self.break_streams_with(node);
            lost.push(node.0);
        }
        self.clients.iter_mut().for_each(|client| client.stopped = true);
        self.heal();
        // Stop advancing the GC safe point, or regions would never become quiescent.
        self.cx.settings.retention_ms = 0;
        self.run_for(self.cx.net.late_until.saturating_sub(self.cx.now()) + 4_000 * MS);
        self.wait_or_fail(10_000 * MS, "the end of all operations", World::is_idle);

        let mut remaining_problem = String::new();
        for _ in 0..MAX_PLANS {
            self.run_for(1_000 * MS);
            remaining_problem = self.recover(&lost).err().unwrap_or_default();
            if remaining_problem.is_empty() {
                break;
            }
        }
        if !remaining_problem.is_empty() {
            return self
                .cx
                .checks
                .fail(|| format!("the recovery did not finish: {remaining_problem}"));
        }
        self.converge();
        self.read_all_keys();
    }

    /// Makes and executes one plan. Returns `Ok` only if nothing was left to do.
    fn recover(&mut self, lost: &[u64]) -> Result<(), String> {
        let known = self.fence(lost).ok_or("placement does not respond")?;
        let surveys = self.surveys().ok_or("a store is down")?;
        let plan = recovery::plan(&known, &surveys).map_err(|refusal| refusal.to_string())?;
        if plan.orders.is_empty() {
            let replicas = || surveys.iter().flat_map(|survey| &survey.replicas);
            let is_led = |id| replicas().any(|it| it.region_id() == id && it.leads);
            let leaderless = self.cx.checks.regions().find(|region| !is_led(region.id));
            return leaderless.map_or(Ok(()), |it| Err(format!("{it:?} is left without a leader")));
        }
        self.cx.note(format_args!("recovery plan: {plan:?}"));
        self.record_plan(&plan, &surveys);
        for order in &plan.orders {
            // Execute each order twice, like an administrator who repeats the command.
            for may_crash in [true, false] {
                self.wait_or_fail(5_000 * MS, "all processes to be up", |it| {
                    it.processes.values().all(|it| it.up.is_some())
                });
                let surveys = self.surveys().ok_or("a store is down")?;
                recovery::check(&plan, &known, &surveys).map_err(|it| it.to_string())?;
                self.execute_order(order, may_crash);
                let wait = self.draw((0, 300 * MS));
                self.run_for(wait);
            }
        }
        Err(format!("the plan was not empty: {plan:?}"))
    }

    /// Bars the lost stores from the cluster, and fetches the input for a plan from placement.
    fn fence(&mut self, lost: &[u64]) -> Option<PrepareResponse> {
        let response = Arc::new(OnceLock::new());
        self.ask_placement(&PdRequest::Fence(lost.to_vec()));
        self.ask_placement(&PdRequest::PrepareRecovery(Arc::clone(&response)));
        self.run_for(500 * MS);
        let stores = self.placement_state()?.stores();
        let has_left = |id: &u64| {
            stores
                .get(&StoreId(*id))
                .is_some_and(|it| it.persisted_state == PersistedStoreState::Left)
        };
        response.get().filter(|_| lost.iter().all(has_left)).cloned()
    }

    /// Returns each store's description of its replicas, or `None` if a store is down or its survey
    /// fails.
    fn surveys(&self) -> Option<Vec<StoreSurvey>> {
        let survey_of = |node| {
            let process = &self.processes[&node];
            survey(&process.disk, &process.store()?.directory).ok()
        };
        self.store_nodes().into_iter().map(survey_of).collect()
    }

    /// Tells the invariant checker which regions the plan replaces, and records which of them
    /// lose entries.
    fn record_plan(&mut self, plan: &RecoveryPlan, surveys: &[StoreSurvey]) {
        let replicas = || surveys.iter().flat_map(|survey| &survey.replicas);
        let is_replaced =
            |it: &&Arc<Region>| plan.ranges.iter().any(|new| new.keys().overlaps(&it.range));
        for region in self.cx.checks.regions().filter(is_replaced).cloned().collect::<Vec<_>>() {
            let newest_log_end =
                replicas().filter(|it| it.region_id() == region.id).map(|it| it.log_end()).max();
            if newest_log_end < Some(self.cx.checks.last_applied(region.id)) {
                self.recovered.lossy = true;
                self.lossy_ranges.push((region.range.clone(), self.cx.now()));
            }
            self.cx.checks.retire(region.id);
        }
        for range in &plan.ranges {
            self.recovered.ranges += 1;
            self.recovered.holes += u64::from(range.survivor.is_none());
            let merging = range
                .survivor
                .iter()
                .filter(|it| it.merge_target != 0 || !it.pending_merges.is_empty());
            self.recovered.merging += merging.count() as u64;
        }
    }

    fn execute_order(&mut self, order: &RecoveryOrder, may_crash: bool) {
        let node = NodeId(order.store_id);
        let fails_after =
            Some(self.draw((0, 11)) as usize).filter(|writes| may_crash && *writes < 6);
        let Some(process) = self.processes.get_mut(&node) else { return };
        fails_after.into_iter().for_each(|writes| process.disk.fail_after(writes));
        for replica in &order.retire {
            self.cx.checks.retire(replica.region_id());
        }
        let executed = process.with_store(&mut self.cx, |store, host| {
            match store.applier.execute_recovery(order.clone()) {
                Ok(groups) => {
                    let destroy = |(group, peer)| RaftEvent::Destroy { group, peer };
                    host.raft_events.extend(groups.retired.into_iter().map(destroy));
                    host.raft_events
                        .extend(groups.created.into_iter().map(Box::new).map(RaftEvent::Create));
                    store.check_directory(host);
                }
                Err(RecoveryOrderError::Engine(_)) if fails_after.is_some() => {}
                Err(error) => host.cx.checks.fail(|| format!("{node} rejected its order: {error}")),
            }
        });
        executed.expect("a recovery order should target a running store");
        if fails_after.is_some() {
            self.recovered.crashes += 1;
            self.kill(node, 10 * MS);
        }
    }
}
