//! Decides when a store's removal is complete: the store has no replicas and can receive none, it
//! has no saved copies of disputed replicas, and its node has no placement member. Also removes a
//! store whose disk has been replaced.

use std::time::Duration;

use quorate_consensus::host::conditions::ConditionKind;
use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{RegionId, StoreId};

use super::{Leader, PLACEMENT_GROUP};
use crate::core::changes::lifecycle::{MemberIntent, MemberRecord, MemberState};
use crate::core::cluster::stores::{DataLoss, PersistedStoreState, StoreInfo};
use crate::core::health::saved_copies::{CopyAnswer, CopyQuestion};
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

impl Leader {
    /// Returns the commands that mark drained leaving stores as removed, and replaced ones as dead.
    pub(super) fn complete_store_removals(
        &mut self,
        state: &ClusterState,
        now: Instant,
    ) -> Vec<Command> {
        self.update_removal_holds(state, now);
        let mut commands = Vec::new();
        for store in state.stores().values() {
            if !matches!(store.persisted_state, PersistedStoreState::Leaving { .. }) {
                let persisted_state = PersistedStoreState::Leaving { dead: true, to: None };
                let retire = Command::ChangeStore { store: store.id, persisted_state };
                commands.extend(self.is_replaced(state, store, now).then_some(retire));
            } else if self.remaining_replica(state, store.id, now).is_some() {
                // Require a fresh report: earlier ones predate the removal of the last replica.
                self.stores.mark_outdated(store.id, now);
            } else if self.why_not_known_empty(store, now).is_none()
                && state.seat_of(store.id).is_none()
            {
                commands.push(Command::ChangeStore {
                    store: store.id,
                    persisted_state: PersistedStoreState::Left,
                });
            }
        }
        commands
    }

    fn update_removal_holds(&mut self, state: &ClusterState, now: Instant) {
        let has_disputes = !self.disputed_keys(state).ranges().is_empty();
        let now_ms = self.time_ms(now);
        let copies = &mut self.health.saved_copies;
        for event in copies.update(state, &mut self.stores, has_disputes, now, now_ms) {
            self.batcher.emit(event);
        }
    }

    /// Returns the questions for the stores whose reports do not count their saved copies.
    pub fn copy_questions(&self, state: &ClusterState) -> Vec<CopyQuestion> {
        let stores = state.stores().values();
        stores.filter_map(|store| self.health.saved_copies.question(store, &self.stores)).collect()
    }

    /// Records the answer to one of the [`Self::copy_questions`].
    pub fn record_copy_answer(&mut self, answer: CopyAnswer) {
        self.health.saved_copies.record(answer);
    }

    /// Returns whether a new, empty store has a store's address, and others have taken over all its
    /// replicas and its seat. If the store has only moved, it has had time to report.
    fn is_replaced(&self, state: &ClusterState, store: &StoreInfo, now: Instant) -> bool {
        store.persisted_state != PersistedStoreState::Left
            && self.stores.data_loss(store) == Some(DataLoss::AddressTaken)
            && self.stores.is_overdue(store.id, now)
            && !self.health.saved_copies.is_held(store.id)
            && state.seat_of(store.id).is_none()
            && self.remaining_replica(state, store.id, now).is_none()
            && self.are_routes_current()
    }

    /// Returns whether every region's leader has reported to this placement leader.
    fn are_routes_current(&self) -> bool {
        self.tree.unsteady().filter_map(|id| self.tree.get(id)).all(|info| info.leader_reported)
    }

    /// Returns why a leaving store's removal is not complete. Returns `None` if the store is not
    /// leaving or is about to be marked as removed.
    pub fn removal_blocker(
        &self,
        state: &ClusterState,
        store: &StoreInfo,
        now: Instant,
    ) -> Option<String> {
        match store.persisted_state {
            PersistedStoreState::Leaving { .. } => self
                .remaining_replica(state, store.id, now)
                .or_else(|| self.remaining_seat(state, store.id))
                .or_else(|| self.why_not_known_empty(store, now)),
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Left => None,
        }
    }

    /// Describes a replica that the store has or may still receive, as far as placement knows.
    fn remaining_replica(
        &self,
        state: &ClusterState,
        store: StoreId,
        now: Instant,
    ) -> Option<String> {
        if let Some(info) = self.tree.hosted_by(store).next() {
            if self.is_disputed(state, &info.region.range) {
                return Some(format!(
                    "it still has {}: {}",
                    info.region.id,
                    super::disputed_keys::DISPUTED
                ));
            }
            return Some(format!("it still has replicas of regions such as {}", info.region.id));
        }
        if let Some(operator) = self.operators.iter().find(|it| it.goal.involves(store)) {
            return Some(format!("operator {} of {} is running", operator.id, operator.region));
        }
        // The unreported half of a split has replicas on the same stores as its parent.
        if !self.tree.is_complete() {
            return Some("a region has not reported yet, and may have a replica there".to_owned());
        }
        // A region leader may have been ordered to add a replica that no report shows yet.
        let mut records = self.lifecycles.iter();
        records.find_map(|(region, record)| {
            if region == PLACEMENT_GROUP || StoreId::from(record.node) != store {
                return None;
            }
            match (record.state, record.intent) {
                (MemberState::Removed, _) => {
                    self.addition_may_still_apply(state, region, record, now).then(|| {
                        format!(
                            "adding a replica of {region} there was rolled back, but the region's \
                         leader may already have proposed the addition; waiting until it is \
                         applied or the region has had a quorum for lifecycle.join_ms"
                        )
                    })
                }
                (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => {
                    Some(format!("a replica of {region} is being added there"))
                }
                // A new placement leader may have stale region metadata that lacks this replica.
                (_, MemberIntent::Leave { .. }) => {
                    Some(format!("the replica of {region} there has not been removed yet"))
                }
            }
        })
    }

    /// Returns why a store may still hold data even though placement knows of no replica on it.
    fn why_not_known_empty(&self, store: &StoreInfo, now: Instant) -> Option<String> {
        if store.persisted_state.is_gone() {
            return None;
        }
        // A store that has stopped during its removal cannot confirm anything. Its replicas are gone
        // from all regions, so only its saved copies can still be needed.
        let has_stopped = self.stores.is_lost(store, now)
            || (self.stores.is_overdue(store.id, now) && self.are_routes_current());
        if has_stopped {
            return self.health.saved_copies.is_held(store.id).then(|| {
                "it does not report, and may have the only right copy of a disputed replica: start \
                 it and run `quorate region collect`, or give that copy up by repeating the \
                 removal with --dead"
                    .to_owned()
            });
        }
        // The condition expires, so its absence proves nothing. But it names the regions, and says if
        // the store lacks the space for a copy.
        let saved = ConditionKind::ReplicaSaved.name();
        if let Some(condition) = self.health.conditions.of_store(store.id, saved, now) {
            return Some(format!("it {}", condition.text));
        }
        // A live store must itself confirm that it is empty.
        let contact = self.stores.last(store.id);
        let Some(contact) = contact.filter(|it| it.has_full_report && it.is_current()) else {
            return Some("it has not yet reported that it is empty".to_owned());
        };
        if contact.stats.regions > 0 {
            let replicas = plural(contact.stats.regions, "replica");
            return Some(format!("it still has {replicas} that no region lists"));
        }
        // A removed store exits, and its copies could no longer be fetched.
        match self.health.saved_copies.count(store, &self.stores) {
            Some(0) => None,
            Some(copies) => Some(format!(
                "it has {}, which `quorate region collect` must fetch first",
                plural(copies, "saved replica")
            )),
            None => Some("it has not yet told placement whether it has saved replicas".to_owned()),
        }
    }

    /// Returns whether a rolled-back replica addition may still take effect, because the command to
    /// the region's leader was already sent.
    ///
    /// That is ruled out once the region has had a leader and a quorum for `join_ms` (the timeout
    /// for adding a replica), and its leader has reported since. Without a quorum, the change can
    /// stay in the region's log indefinitely. A new placement leader counts only time in its own
    /// term, because placement's clock can jump forward at a failover.
    fn addition_may_still_apply(
        &self,
        state: &ClusterState,
        region: RegionId,
        record: &MemberRecord,
        now: Instant,
    ) -> bool {
        // The addition has applied already (a configuration listed the replica), or it was never
        // ordered (the replica has no peer id).
        if record.first_conf_ver != 0 || record.peer.0 == 0 {
            return false;
        }
        let Some(info) = self.tree.get(region) else { return true };
        let leader = info.leader.filter(|_| info.leader_reported);
        let Some(contact) = leader.and_then(|leader| self.stores.last(leader.store)) else {
            return true;
        };
        let last_unavailable_ms =
            self.health.changes.last_unavailable_ms(region).unwrap_or_default();
        let from_ms = record.since_ms.max(self.started.1).max(last_unavailable_ms);
        let available_for = Duration::from_millis(self.time_ms(now).saturating_sub(from_ms));
        let join_timeout = Duration::from_millis(state.settings().limits().join_ms);
        available_for.saturating_sub(join_timeout) <= now.since(contact.at)
    }
}
