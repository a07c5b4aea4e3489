//! Decides when the removal of a store is complete: it has no replicas and can receive none.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{KeyRange, RegionId, StoreId};

use super::{Leader, PLACEMENT_GROUP};
use crate::core::changes::lifecycle::{MemberIntent, MemberRecord, MemberState};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

impl Leader {
    /// Returns the commands that mark fully drained leaving stores as removed.
    pub(super) fn complete_store_removals(
        &mut self,
        state: &ClusterState,
        now: Instant,
    ) -> Vec<Command> {
        let leaves = |store: &&Arc<StoreInfo>| {
            matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
        };
        let mut left = Vec::new();
        for store in state.stores().values().filter(leaves) {
            if self.remaining_replica(state, store.id, now).is_some() {
                // Its earlier reports predate the removal of its last replica.
                self.stores.outdate(store.id, now);
            } else if self.unconfirmed_empty(store, now).is_none() {
                left.push(Command::ChangeStore {
                    store: store.id,
                    persisted_state: PersistedStoreState::Left,
                });
            }
        }
        left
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
                .or_else(|| self.unconfirmed_empty(store, now)),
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
        if let Some(info) = self.tree.iter().find(|it| it.region.peer_on(store).is_some()) {
            return Some(format!("regions have replicas there, such as {}", info.region.id));
        }
        if let Some(operator) = self.operators.iter().find(|it| it.goal.involves(store)) {
            return Some(format!("operator {} of {} is running", operator.id, operator.region));
        }
        // The unreported half of a split has replicas on the same stores as its parent.
        if !self.tree.covers(&KeyRange::default()) {
            return Some("a region has not reported yet, and may have a replica there".to_owned());
        }
        // A leader was ordered to add a replica there, which no reported configuration shows yet.
        let mut records = self.members.iter();
        records.find_map(|(region, record)| {
            if region == PLACEMENT_GROUP || StoreId::from(record.node) != store {
                return None;
            }
            match (record.state, record.intent) {
                (MemberState::Removed, _) => self.may_yet_appear(state, region, record, now).then(|| {
                    format!(
                        "adding a replica of {region} there was rolled back, but its leader may \
                         have started the change; this shows within a minute, or once it has a \
                         quorum"
                    )
                }),
                (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => {
                    Some(format!("a replica of {region} is being added there"))
                }
                // A new placement leader may have older routes that lack this replica.
                (_, MemberIntent::Leave { .. }) => {
                    Some(format!("the replica of {region} there has not been removed yet"))
                }
            }
        })
    }

    /// Returns why a store may still hold data even though placement knows of no replica on it.
    fn unconfirmed_empty(&self, store: &StoreInfo, now: Instant) -> Option<String> {
        let dead = matches!(store.persisted_state, PersistedStoreState::Leaving { dead: true, .. });
        if dead || self.stores.is_lost(store, now) {
            return None;
        }
        // A live store must itself confirm that it is empty.
        let contact = self.stores.last(store.id);
        match contact.filter(|contact| contact.complete && contact.is_current()) {
            Some(contact) if contact.stats.regions == 0 => None,
            Some(contact) => Some(format!(
                "it still has {} replicas that were removed or whose regions no longer exist",
                contact.stats.regions
            )),
            None => Some("it has not yet reported that it is empty".to_owned()),
        }
    }

    /// Returns whether a rolled-back join may still take effect, because its order was already
    /// sent. That is possible until the region has had a leader and a quorum for another join
    /// timeout, and its leader has reported since. Without a quorum, the change can stay in the
    /// region's log indefinitely. A new placement leader counts only its own term, because
    /// placement time jumps forward at a failover.
    fn may_yet_appear(
        &self,
        state: &ClusterState,
        region: RegionId,
        record: &MemberRecord,
        now: Instant,
    ) -> bool {
        if record.seen != 0 || record.peer.0 == 0 {
            return false;
        }
        let Some(info) = self.tree.get(region) else { return true };
        let leader = info.leader.filter(|_| info.leader_reported);
        let Some(contact) = leader.and_then(|leader| self.stores.last(leader.store)) else {
            return true;
        };
        let unsteady_ms = self.changes.unsteady_ms(region).unwrap_or_default();
        let from_ms = record.since_ms.max(self.started.1).max(unsteady_ms);
        let steady = Duration::from_millis(self.time_ms(now).saturating_sub(from_ms));
        let join = Duration::from_millis(state.settings().limits().join_ms);
        steady.saturating_sub(join) <= now.since(contact.at)
    }
}
