//! Deliberate placement bugs (mutants) that the simulator must detect, mostly in store removal:
//! altered or premature proposals and reports.

use bytes::Bytes;
use quorate_placement::core::changes::lifecycle::{MemberIntent, MemberState};
use quorate_placement::core::cluster::stores::{PersistedStoreState, StoreInfo};
use quorate_placement::core::driver::PlacementRefusal;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::StoreId;

use super::{MemberRole, PlacementWaiter};
use crate::cx::SimContext;
use crate::messages::PdRequest;
use crate::mutant::Mutant;
use crate::process::role::Host;

/// Empties the leader's `SaveRegions` proposals for the mutants that do not persist routes.
pub(super) fn mutate_proposal(command: Bytes, cx: &SimContext) -> Bytes {
    let is_mutated = cx.has_mutant(Mutant::RemovalIgnoresUnknownRegions)
        || cx.has_mutant(Mutant::ReplicaRemovalNotAwaited);
    if is_mutated && let Ok(Command::SaveRegions(_)) = Command::decode(&mut command.clone()) {
        return Command::SaveRegions(Vec::new()).encode();
    }
    command
}

fn is_leaving(store: &StoreInfo) -> bool {
    matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
}

impl MemberRole {
    /// Mutates an incoming store report.
    pub(super) fn mutate_report(&mut self, request: &mut PdRequest, cx: &SimContext) {
        let PdRequest::Report(report, _) = request else { return };
        let store = StoreId(report.store_id);
        if cx.has_mutant(Mutant::LeavingStoreNeverLeads) {
            report.stopping |=
                self.state.stores().get(&store).is_some_and(|store| is_leaving(store));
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
