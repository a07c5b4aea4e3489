//! Builds the view of the cluster from which checkers and schedulers plan.

use quorate_proto::RegionId;

use super::Rounds;
use crate::core::leader::facts::Facts;
use crate::core::leader::monitor::HealthMonitor;
use crate::core::leader::running::RunningChanges;
use crate::core::scheduling::checker::{CheckResult, merge as checker};
use crate::core::scheduling::view::{ClusterView, Sources};

impl Rounds {
    /// Builds the cluster view that checkers and schedulers plan from.
    pub(crate) fn view(
        &self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &RunningChanges,
    ) -> ClusterView {
        let sources = Sources {
            tree: facts.tree,
            stores: facts.state.stores(),
            contacts: facts.stores,
            loads: facts.reports.loads(),
            limits: changes.limits(),
            policy: facts.policy,
        };
        let running = changes.operators().iter().map(|operator| (operator.region, &operator.goal));
        let mut view = ClusterView::of(
            sources,
            running,
            changes.operators().busy_regions(facts.now_ms),
            facts.now,
        );
        for (id, store) in &mut view.stores {
            store.slow = facts.slow_stores.get(id).copied();
            store.too_busy_to_lead = health.is_too_busy_to_lead(*id, facts.now);
            store.drained =
                facts.state.drained_stores().contains(id) && !store.store.persisted_state.is_gone();
        }
        for (range, store) in facts.state.held_leaders(facts.now_ms) {
            let held =
                facts.tree.overlapping(&range).filter(|it| it.reported_leader() == Some(store));
            view.held_leaders.extend(held.map(|info| info.region.id));
        }
        for operator in changes.operators().iter() {
            if let Some(partner) = changes.removed_partner(operator) {
                view.expect_removal(operator.region, partner);
            }
        }
        view.disputed = facts.disputes.disputed_regions(facts.state, facts.tree);
        view.being_split = self.ages.being_split(facts.now_ms).collect();
        view.add_backoffs = changes.operators().failed_additions(facts.now_ms);
        view.pinned_learners = changes.pinned_learners();
        view
    }

    /// Describes the merge checker's finding for a region; `None` if it is too large to merge,
    /// merges are held, or no operator can start on it.
    pub(crate) fn describe_merge_check(
        &self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &RunningChanges,
        region: RegionId,
    ) -> Option<String> {
        let info = facts.tree.get(region)?;
        if facts.policy.are_rules_lost || changes.operators().check_start(region).is_err() {
            return None;
        }
        let view = self.view(facts, health, changes);
        let has_pending_change = |region| changes.has_pending_change(region);
        let ctx = checker::MergeContext {
            view: &view,
            tree: facts.tree,
            ages: &self.ages,
            load_split: &self.schedulers.load_split,
            has_pending_change: &has_pending_change,
            now_ms: facts.now_ms,
        };
        match checker::check(ctx, info) {
            CheckResult::Healthy => None,
            CheckResult::Blocked(why) => Some(format!("it is small, but {why}")),
            CheckResult::Repair(candidate) => {
                Some(format!("{} is due: {}", candidate.goal, candidate.reason))
            }
        }
    }
}
