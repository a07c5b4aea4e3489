//! One scheduling round: checkers patrol regions one by one, then schedulers see the whole cluster.

use std::collections::BTreeSet;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Role, StoreId};

use super::Leader;
use crate::core::checker::{CheckResult, Checker, merge, replica};
use crate::core::lifecycle::{Aim, MemberChange};
use crate::core::operators::{Draft, End, Goal};
use crate::core::schedule::{SchedulerStatus, evict_leader, scatter};
use crate::core::state::{ClusterState, StoreInfo, StoreLife};
use crate::core::tree::RegionStatus;
use crate::core::view::{ClusterView, Sources};

/// Regions checked per round. This covers ten thousand regions within two seconds.
const PATROL: usize = 2_000;

impl Leader {
    pub(super) fn plan(&mut self, state: &ClusterState, now: Instant) {
        if self.operators.room() == 0 {
            return;
        }
        let mut view = self.view(state, now);
        self.check_regions(state, &mut view, now);
        let room = self.operators.room();
        if room > 0 {
            for draft in self.schedulers.plan(&view, room, now) {
                self.take(state, draft, now);
            }
            for (region, note) in self.schedulers.scatter.take_notes() {
                self.history.note(region, scatter::NAME, note, self.time_ms(now));
            }
        }
    }

    /// Builds the cluster view that checkers and schedulers plan from.
    pub fn view(&self, state: &ClusterState, now: Instant) -> ClusterView {
        let sources = Sources {
            tree: &self.tree,
            known: state.stores(),
            alive: &self.stores,
            loads: &self.loads,
            limits: &self.limits,
            policy: &self.policy,
        };
        let under_way = self.operators.iter().map(|operator| (operator.region, &operator.goal));
        let now_ms = self.time_ms(now);
        let view = ClusterView::of(sources, under_way, self.operators.busy(now_ms), now);
        let failed = self.operators.failed(now_ms);
        ClusterView { failed, may_move: Self::may_plan(state), ..view }
    }

    /// Starts the operator that a checker or scheduler proposed, and records the decision. Returns
    /// whether it started.
    fn take(&mut self, state: &ClusterState, draft: Draft, now: Instant) -> bool {
        let (region, by, goal) = (draft.region, draft.by, draft.goal.clone());
        let what = format!("{goal}: {}", draft.reason);
        let now_ms = self.time_ms(now);
        match self.begin(state, draft, false, now) {
            Ok(_) => {
                self.history.note(region, by, what, now_ms);
                true
            }
            Err(refused) => {
                self.history.note(region, by, format!("{what}; not started: {refused}"), now_ms);
                false
            }
        }
    }

    fn check_regions(&mut self, state: &ClusterState, view: &mut ClusterView, now: Instant) {
        if !Self::may_plan(state) {
            return;
        }
        let now_ms = self.time_ms(now);
        let merges = self.may_merge(state);
        let of = |is: &dyn Fn(&StoreInfo) -> bool| -> BTreeSet<StoreId> {
            state.stores().values().filter(|store| is(store)).map(|store| store.id).collect()
        };
        let lost = of(&|store| self.stores.is_lost(store, now));
        let leaving = of(&|store| {
            matches!(store.life, StoreLife::Leaving { .. }) && !lost.contains(&store.id)
        });
        let leading = self.still_leading(view, &leaving);
        let regions = self.tree.after(self.patrolled).take(PATROL).cloned().collect::<Vec<_>>();
        self.patrolled = match regions.len() == PATROL {
            true => regions.last().map_or(RegionId(0), |info| info.region.id),
            false => RegionId(0),
        };
        for info in regions {
            let region = info.region.id;
            let busy = view.busy.contains(&region);
            if busy && !self.may_make_way(&info, &lost) {
                continue;
            }
            // Plan a preempting repair with the records as they would be after the preemption.
            let overtaken = self.operators.of(region);
            let records =
                overtaken.map(|it| self.records_after(&info, it, &End::Overtaken, now_ms));
            let around = replica::ReplicaContext {
                view,
                lost: &lost,
                leaving: &leaving,
                leading: &leading,
                records: records.as_deref().unwrap_or(self.members.of(region)),
            };
            let on_its_way = |region| self.is_on_its_way(region);
            let merging = merge::MergeContext {
                view,
                tree: &self.tree,
                ages: &self.ages,
                on_its_way: &on_its_way,
                now_ms,
            };
            let may_merge = merges && !busy && view.merges < view.policy.merge.at_once;
            let found = self.checkers.check(around, may_merge.then_some(merging), &info);
            let Some((checker, verdict)) = found else { continue };
            if busy && checker != Checker::Replica {
                continue;
            }
            match verdict {
                CheckResult::Fine => {}
                // No repair is possible, so let the running operator continue.
                CheckResult::Stuck(_) if busy => {}
                CheckResult::Stuck(why) => {
                    self.checkers.did(checker, format!("{region}: {why}"), false);
                    self.history.note(region, checker.name(), why, now_ms);
                }
                CheckResult::Repair(draft) => {
                    if busy {
                        let why = "replacing a voter on a lost store has priority".to_owned();
                        self.history.note(region, draft.by, why, now_ms);
                        self.give_up(region, End::Overtaken, now_ms);
                    }
                    if self.operators.room() == 0 {
                        return;
                    }
                    let what = format!("{region} {}: {}", draft.goal, draft.reason);
                    let begun = self.take(state, draft.clone(), now);
                    self.checkers.did(checker, what, begun);
                    if begun {
                        if merge::moves_closer(&draft) {
                            self.ages.moves_closer(&info);
                        }
                        view.begin(&draft);
                    }
                }
            }
        }
    }

    /// Returns whether the repair of a lost voter preempts the region's operator. A move that only
    /// improves the region is aborted; an addition or a promotion continues after the repair. A
    /// requested move, another repair and a change that has reached its joint step are never
    /// preempted.
    fn may_make_way(&self, info: &RegionStatus, lost: &BTreeSet<StoreId>) -> bool {
        let region = info.region.id;
        let Some(operator) = self.operators.of(region) else { return false };
        let is_lost = |store: StoreId| lost.contains(&store);
        // With two lost voters, the second would preempt the first's repair at every patrol.
        let from = operator.goal.moves_replica().0;
        let makes_better = operator.by != "request" && from.is_some_and(|from| !is_lost(from));
        let grows = matches!(
            operator.goal,
            Goal::Members(MemberChange::Add { .. } | MemberChange::Promote { .. })
        );
        let leaves = |store: StoreId| {
            let records = self.members.of(region).iter();
            let mut of = records.filter(|record| StoreId::from(record.node) == store);
            of.any(|record| matches!(record.aim, Aim::Leave { .. }))
        };
        let mut voters = info.region.peers.iter().filter(|peer| peer.role == Role::Voter);
        (makes_better || grows)
            && !info.is_joint()
            && !self.operators.may_be_entering(region)
            && voters.any(|peer| is_lost(peer.store) && !leaves(peer.store))
    }

    /// Returns the leaving stores that lead a region whose leader evict-leader will move.
    fn still_leading(&self, view: &ClusterView, leaving: &BTreeSet<StoreId>) -> BTreeSet<StoreId> {
        let evicts = |status: &SchedulerStatus| status.name == evict_leader::NAME && !status.paused;
        if leaving.is_empty() || !self.schedulers.list().iter().any(evicts) {
            return BTreeSet::new();
        }
        let able = |info: &RegionStatus, from: StoreId| {
            info.region.peers.iter().any(|peer| {
                peer.store != from
                    && info.can_lead_on(peer.store)
                    && view.stores.get(&peer.store).is_some_and(|store| store.is_eligible())
            })
        };
        self.tree
            .iter()
            .filter(|info| info.led && !info.is_sentinel())
            .filter_map(|info| {
                let from = info.leader?.store;
                (leaving.contains(&from) && able(info, from)).then_some(from)
            })
            .collect()
    }
}
