//! Deliberate placement bugs (mutants) that the simulator must detect, mostly in store removal:
//! altered or premature proposals and reports.

use bytes::Bytes;
use quorate_placement::core::changes::lifecycle::{MemberIntent, MemberState};
use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreInfo};
use quorate_placement::core::driver::PlacementRefusal;
use quorate_placement::core::replicated::command::{Command, Plan};
use quorate_proto::wire::placement::StoreOrders;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::{PeerId, RegionId, StoreId};

use super::{MemberRole, PlacementWaiter};
use crate::cx::SimContext;
use crate::messages::PdRequest;
use crate::mutant::Mutant;
use crate::process::role::Host;

fn is_leaving(store: &StoreInfo) -> bool {
    matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
}

impl MemberRole {
    /// Mutates a proposal of the leader.
    pub(super) fn mutate_proposal(&mut self, command: Bytes, cx: &SimContext) -> Bytes {
        let drops_routes = cx.has_mutant(Mutant::RemovalIgnoresUnknownRegions)
            || cx.has_mutant(Mutant::ReplicaRemovalNotAwaited);
        let alters_plans = cx.has_mutant(Mutant::StaleLearnerKeepsIntent)
            || cx.has_mutant(Mutant::VoterReplacedOnlyOnce);
        if !drops_routes && !alters_plans {
            return command;
        }
        match Command::decode(&mut command.clone()) {
            Ok(Command::SaveRegions(_)) if drops_routes => {
                Command::SaveRegions(Vec::new()).encode()
            }
            Ok(Command::SavePlan(plan)) if alters_plans => {
                Command::SavePlan(self.mutate_plan(plan, cx)).encode()
            }
            Ok(_) | Err(_) => command,
        }
    }

    /// Applies the mutants of a learner that goes stale while it is to replace a voter.
    fn mutate_plan(&mut self, mut plan: Plan, cx: &SimContext) -> Plan {
        for (region, records) in &mut plan.lifecycles {
            for record in records.iter_mut().filter(|record| record.stale) {
                let mut saved = self.state.lifecycles().get(region).into_iter().flatten();
                let intent = saved.find(|saved| saved.node == record.node).map(|it| it.intent);
                let Some(intent @ MemberIntent::Vote { replacing: Some(voter) }) = intent else {
                    continue;
                };
                if cx.has_mutant(Mutant::StaleLearnerKeepsIntent) {
                    record.intent = intent;
                } else if let Some(info) = self.state.saved_regions().get(*region) {
                    self.replaced_voters.extend(info.region.peer_on(voter.into()).map(|it| it.id));
                }
            }
        }
        plan
    }

    /// Drops orders to demote a voter that [`Mutant::VoterReplacedOnlyOnce`] counts as replaced.
    pub(super) fn mutate_orders(&self, orders: &mut StoreOrders) {
        orders.orders.retain(|order| {
            let Some(Step::ChangePeers(step)) = &order.step else { return true };
            let Some(Change::EnterJoint(joint)) = &step.change else { return true };
            !joint.demote.iter().any(|peer| self.replaced_voters.contains(&PeerId(*peer)))
        });
    }

    /// Mutates an incoming store report.
    pub(super) fn mutate_report(&mut self, request: &mut PdRequest, cx: &SimContext) {
        let PdRequest::Report(report, _) = request else { return };
        let store = StoreId(report.store_id);
        if cx.has_mutant(Mutant::LeavingStoreNeverLeads) {
            report.stopping |=
                self.state.stores().get(&store).is_some_and(|store| is_leaving(store));
        }
        if cx.has_mutant(Mutant::MergedRegionForgotten)
            && let Some(leader) = self.driver.leader_state()
        {
            report
                .hosted
                .retain(|replica| leader.tree().get(RegionId(replica.region_id)).is_some());
        }
        if cx.has_mutant(Mutant::StaleEmptyReportTrusted) && report.region_count == 0 {
            self.ever_reported_empty.insert(store);
        }
    }

    /// Injects [`Mutant::LaggingMemberTrusted`]: when this process asks another placement member
    /// whether it still belongs to the group, an outdated response is made to look current.
    pub(super) fn mutate_membership_error(
        &self,
        mut refusal: PlacementRefusal,
        cx: &SimContext,
    ) -> PlacementRefusal {
        if let Some(group) =
            refusal.known_group.as_mut().filter(|_| cx.has_mutant(Mutant::LaggingMemberTrusted))
        {
            group.version = group.version.max(self.state.counters().members_version);
        }
        refusal
    }

    /// Completes store removals that the real leader would still defer.
    pub(super) fn remove_stores_early(&mut self, host: &mut Host<'_>) {
        let stores = self.state.stores().values();
        let early =
            stores.filter(|store| is_leaving(store) && self.is_drained_for_mutant(store, host));
        for store in early.map(|store| store.id).collect::<Vec<_>>() {
            let command =
                Command::ChangeStore { store, persisted_state: PersistedStoreState::Left }.encode();
            self.observe_proposal(command.clone(), host);
            self.propose(command, PlacementWaiter::Own(0), host);
        }
    }

    /// Returns whether the enabled mutant considers a leaving store drained. The mutant skips or
    /// weakens the real leader's checks that the store has no replicas left.
    fn is_drained_for_mutant(&self, store: &StoreInfo, host: &Host<'_>) -> bool {
        let Some(leader) = self.driver.leader_state() else { return false };
        let (cx, tree) = (&host.cx, leader.tree());
        let records = leader.lifecycles().iter().filter(|(_, it)| it.node == store.id.into());
        let (ignored, checked): (Vec<_>, Vec<_>) = records
            .filter(|(_, record)| {
                record.state != MemberState::Removed || record.first_conf_ver == 0
            })
            .partition(|(region, record)| match (record.state, record.intent) {
                _ if cx.has_mutant(Mutant::RemovalIgnoresUnknownRegions) => {
                    tree.get(*region).is_none()
                }
                (MemberState::Removed, _) => cx.has_mutant(Mutant::RemovalIgnoresPendingLearner),
                (_, MemberIntent::Leave { .. }) => cx.has_mutant(Mutant::ReplicaRemovalNotAwaited),
                (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => false,
            });
        let is_listed = tree.iter().any(|info| info.region.peer_on(store.id).is_some());
        let is_empty = leader.stores().is_lost(store, host.now)
            || leader.stores().last(store.id).is_some_and(|contact| contact.stats.regions == 0);
        let appears_empty =
            self.ever_reported_empty.contains(&store.id) || (is_empty && !ignored.is_empty());
        cx.has_mutant(Mutant::StoreRemovedWithReplicas)
            || (appears_empty && !is_listed && checked.is_empty())
    }
}
