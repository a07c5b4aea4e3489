//! Runs the end-state oracle on a cluster without placement rules, whose stores all work.

use std::collections::BTreeSet;

use quorate_engine::Engine as _;
use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::leader::health_scan::HealthScan;
use quorate_proto::{NodeId, Region, RegionId, Role};
use quorate_tests::end_state::{self, EndState, Rule, Store, Verdict};

use super::World;
use crate::event_queue::MS;

const SETTLE_SECONDS: u64 = 180;
/// The time for which no operator may run once placement has settled.
const STILL_TIME: u64 = 15_000 * MS;

impl World {
    /// Waits until placement reports that it has nothing left to do.
    pub(super) fn await_settled(&mut self) {
        for _ in 0..SETTLE_SECONDS {
            self.run_for(1_000 * MS);
            if self.verdict().is_some_and(|verdict| verdict.unsettled.is_empty()) {
                return;
            }
        }
        let verdict = self.verdict();
        self.cx.checks.fail(|| format!("placement has not settled: {verdict:?}"));
    }

    /// Checks the state in which placement settles. The `balanced` regions need no copies. Each of
    /// the others has split off since, and may need one to even out the stores.
    pub(super) fn check_end_state(&mut self, balanced: &[RegionId]) {
        self.await_settled();
        let late_operator = |world: &World| {
            world.placement_state()?.operators().values().next().map(|it| format!("{it:?}"))
        };
        self.wait(STILL_TIME, |world| late_operator(world).is_some());
        let capacity_bytes = self.cx.settings.overload.map_or(0, |it| it.disk_bytes);
        let stores = self.store_nodes().into_iter().map(|node| {
            let used_bytes = self.processes[&node].disk.stats().memtable_bytes;
            (node.0, Store { capacity_bytes, used_bytes, ..Store::default() })
        });
        let added = self.cx.checks.regions().filter(|region| !balanced.contains(&region.id));
        let state = EndState {
            necessary_bytes: added.map(|region| self.facts_of(region).bytes).sum(),
            stores: stores.collect(),
            regions: self.cx.checks.regions().map(|region| self.facts_of(region)).collect(),
            late_operators: Vec::from_iter(late_operator(self)),
            copied_bytes: self.processes.values().map(|process| process.copied_bytes).sum(),
            verdict: Some(self.verdict().unwrap_or_default()),
        };
        for violation in end_state::check(&state) {
            self.cx.checks.fail(|| violation.to_string());
        }
    }

    fn facts_of(&self, region: &Region) -> end_state::Region {
        let stores = |are_learners: bool| -> BTreeSet<u64> {
            let peers = region.peers.iter().filter(|it| (it.role == Role::Learner) == are_learners);
            peers.map(|peer| peer.store.0).collect()
        };
        let (leader, range) = (self.leader_of(region.id), &region.range);
        let size = |node: NodeId| {
            self.processes[&node].disk.approximate_region_size(&range.start, &range.end)
        };
        let all = self.store_nodes().into_iter().map(|node| node.0);
        end_state::Region {
            id: region.id.0,
            bytes: leader.and_then(|node| size(node).ok()).unwrap_or(0),
            leader: leader.map(|node| node.0),
            voters: stores(false),
            learners: stores(true),
            rules: vec![Rule::voters(self.cx.settings.replicas as usize, all)],
            is_sentinel: region.is_sentinel(),
            ..end_state::Region::default()
        }
    }

    /// Returns what placement's leader says about the cluster.
    fn verdict(&self) -> Option<Verdict> {
        let (leader, state) = (self.placement_leader_state()?, self.placement_state()?);
        let now = self.processes[&self.leader_of(GROUP)?].local_time(&self.cx);
        let scan = leader.scan_health(&mut HealthScan::default(), state, now)?;
        let conditions = [leader.conditions(now), scan.store_conditions].concat();
        let blamed = state.stores().values().filter(|store| {
            leader.state_name(store, now) != "Up"
                || conditions.iter().any(|it| it.process == store.id.to_string())
        });
        let unhealthy =
            leader.tree().iter().filter(|it| leader.health(state, it, now) != "healthy");
        Some(Verdict {
            is_healthy: conditions.is_empty(),
            blamed_stores: blamed.map(|store| store.id.0).collect(),
            has_unsatisfiable_rule: !leader.rule_conditions(state, now).is_empty(),
            unhealthy_regions: unhealthy.map(|info| info.region.id.0).collect(),
            unsettled: leader.settling(now).reasons,
        })
    }
}
