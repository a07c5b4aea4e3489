//! When a store that leaves has left: nothing is on it, and nothing may come to it any more.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{KeyRange, RegionId, StoreId};

use super::{Leader, OWN};
use crate::core::command::Command;
use crate::core::lifecycle::{Aim, MemberRecord, MemberState};
use crate::core::state::{ClusterState, StoreInfo, StoreLife};

impl Leader {
    /// Stores that leave and have nothing left to give.
    pub(super) fn leavers(&mut self, state: &ClusterState, now: Instant) -> Vec<Command> {
        let leaves = |store: &&Arc<StoreInfo>| matches!(store.life, StoreLife::Leaving { .. });
        let mut left = Vec::new();
        for store in state.stores().values().filter(leaves) {
            if self.has_or_gets(state, store.id, now).is_some() {
                // What it said before, it said before the last replica was taken from it.
                self.stores.outdate(store.id, now);
            } else if self.not_known_empty(store, now).is_none() {
                left.push(Command::ChangeStore { store: store.id, life: StoreLife::Left });
            }
        }
        left
    }

    /// Why a store that leaves has not left yet; `None` for others, and where it is about to have.
    pub fn not_left_because(
        &self,
        state: &ClusterState,
        store: &StoreInfo,
        now: Instant,
    ) -> Option<String> {
        match store.life {
            StoreLife::Leaving { .. } => {
                self.has_or_gets(state, store.id, now).or_else(|| self.not_known_empty(store, now))
            }
            StoreLife::Joining | StoreLife::Active | StoreLife::Left => None,
        }
    }

    /// What a store has, or may get, as placement knows; in words.
    fn has_or_gets(&self, state: &ClusterState, store: StoreId, now: Instant) -> Option<String> {
        if let Some(info) = self.tree.iter().find(|it| it.region.peer_on(store).is_some()) {
            return Some(format!("regions have replicas there, such as {}", info.region.id));
        }
        if let Some(operator) = self.operators.iter().find(|it| it.goal.concerns(store)) {
            return Some(format!("operator {} of {} is under way", operator.id, operator.region));
        }
        // The other half of a split has a replica wherever the whole had one.
        if !self.tree.covers(&KeyRange::default()) {
            return Some("a region has not reported yet, and may have a replica there".to_owned());
        }
        // Somebody was told to add a replica there, and it is in no configuration that is reported yet.
        let mut records = self.members.iter();
        records.find_map(|(region, record)| {
            if region == OWN || StoreId::from(record.node) != store {
                return None;
            }
            match (record.state, record.aim) {
                (MemberState::Removed, _) => self.may_yet_appear(state, region, record, now).then(|| {
                    format!(
                        "{region} was told to add a replica there, which was rolled back; its leader \
                         may have begun all the same, which shows within a minute, or once it has a \
                         quorum"
                    )
                }),
                (_, Aim::Vote { .. } | Aim::Learn) => {
                    Some(format!("a replica of {region} is on its way there"))
                }
                // A new leader of placement may have older routes, without that replica.
                (_, Aim::Leave { .. }) => {
                    Some(format!("the replica of {region} there has not been removed yet"))
                }
            }
        })
    }

    /// Why a store that nothing is known of any more may not be empty all the same.
    fn not_known_empty(&self, store: &StoreInfo, now: Instant) -> Option<String> {
        let dead = matches!(store.life, StoreLife::Leaving { dead: true, .. });
        if dead || self.stores.is_lost(store, now) {
            return None;
        }
        // One that is alive says itself that it is empty.
        let heard = self.stores.last(store.id);
        match heard.filter(|heard| heard.complete && heard.is_current()) {
            Some(heard) if heard.stats.regions == 0 => None,
            Some(heard) => Some(format!(
                "it still has {} of what others removed, or of regions that are gone",
                heard.stats.regions
            )),
            None => Some("it has not told yet that it has nothing left".to_owned()),
        }
    }

    /// A join that was rolled back, and whose order may have been followed all the same: until the
    /// region has had a leader and a quorum for as long again as a join may take, and its leader was
    /// heard of after that. Without them the change may lie in the region's log for any time. A new
    /// leader of placement counts its own time only: placement time leaps ahead with it.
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
        let leader = info.leader.filter(|_| info.led);
        let Some(heard) = leader.and_then(|leader| self.stores.last(leader.store)) else {
            return true;
        };
        let unsteady_ms = self.watch.unsteady_ms(region).unwrap_or_default();
        let from_ms = record.since_ms.max(self.began.1).max(unsteady_ms);
        let steady = Duration::from_millis(self.time_ms(now).saturating_sub(from_ms));
        let join = Duration::from_millis(state.settings().limits().join_ms);
        steady.saturating_sub(join) <= now.since(heard.at)
    }
}
