//! What users have decided about leaders: the drained stores, and recent manual transfers.

use std::collections::BTreeSet;

use quorate_engine::WriteBatch;
use quorate_proto::wire::placement_state::{self as wire, DrainStore, HoldLeader};
use quorate_proto::{KeyRange, StoreId};

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

/// Maximum number of held leaders. Beyond it, the oldest hold ends early.
const MAX_HOLDS: usize = 4_096;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LeaderChoices {
    drained: BTreeSet<StoreId>,
    /// Oldest first, and at most one per key range.
    holds: Vec<HoldLeader>,
}

impl ClusterState {
    /// Returns the stores that a user has drained, which may have been removed since.
    pub fn drained_stores(&self) -> &BTreeSet<StoreId> {
        &self.leader_choices.drained
    }

    /// Iterates over the manual transfers that still hold at the placement time `now_ms`.
    pub fn held_leaders(&self, now_ms: u64) -> impl Iterator<Item = (KeyRange, StoreId)> {
        let hold_ms = self.settings.balance_manual_hold_ms();
        let holds = self.leader_choices.holds.iter();
        holds.filter(move |hold| now_ms.saturating_sub(hold.since_ms) < hold_ms).map(|hold| {
            (KeyRange::new(hold.start_key.clone(), hold.end_key.clone()), StoreId(hold.store_id))
        })
    }

    pub(super) fn drain_store(
        &mut self,
        drain: DrainStore,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let store = StoreId(drain.store_id);
        match drain.drained {
            true => self.leader_choices.drained.insert(store),
            false => self.leader_choices.drained.remove(&store),
        };
        self.leader_choices.save(batch)
    }

    pub(super) fn hold_leader(
        &mut self,
        new: HoldLeader,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let hold_ms = self.settings.balance_manual_hold_ms();
        let holds = &mut self.leader_choices.holds;
        holds.retain(|old| {
            (&old.start_key, &old.end_key) != (&new.start_key, &new.end_key)
                && new.since_ms.saturating_sub(old.since_ms) < hold_ms
        });
        if holds.len() >= MAX_HOLDS {
            holds.remove(0);
        }
        holds.push(new);
        self.leader_choices.save(batch)
    }
}

impl LeaderChoices {
    fn save(&self, batch: &mut WriteBatch) -> CommandOutcome {
        let drained_store_ids = self.drained.iter().map(|store| store.0).collect();
        let choices = wire::LeaderChoices { drained_store_ids, holds: self.holds.clone() };
        StoredRecord::LeaderChoices(choices).put(batch);
        CommandOutcome::Done
    }
}

impl From<wire::LeaderChoices> for LeaderChoices {
    fn from(wire: wire::LeaderChoices) -> Self {
        let drained = wire.drained_store_ids.into_iter().map(StoreId).collect();
        Self { drained, holds: wire.holds }
    }
}
