//! Applies the commands by which stores join and leave.

use std::sync::Arc;

use quorate_engine::WriteBatch;
use quorate_proto::StoreId;

use super::ClusterState;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::replicated::command::{JoinRefusal, StoreJoinRequest};
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Checks a store's join request against the replicated state. The leader calls this before
    /// proposing, so that a refusal needs no log entry.
    ///
    /// # Errors
    /// The reason for the refusal, to be returned to the store.
    pub fn may_join(&self, joining: &StoreJoinRequest) -> Result<(), JoinRefusal> {
        let cluster = self.cluster.ok_or(JoinRefusal::NotInitialized)?;
        if joining.cluster_id != 0 && joining.cluster_id != cluster.id {
            return Err(JoinRefusal::WrongCluster { theirs: joining.cluster_id, ours: cluster.id });
        }
        if joining.address.is_empty() {
            return Err(JoinRefusal::Incomplete("an address at which others can reach it"));
        }
        if joining.data_id == 0 {
            return Err(JoinRefusal::Incomplete("a data id that identifies its data directory"));
        }
        let Some(id) = joining.store else {
            // The store has no id, but it may have missed the response to an earlier join and been
            // removed since.
            return match self.store_of(joining) {
                Some(store) if store.persisted_state.is_gone() => {
                    Err(JoinRefusal::Left { store: store.id })
                }
                Some(_) | None => Ok(()),
            };
        };
        match self.stores.get(&id) {
            None => Err(JoinRefusal::UnknownStore { store: id }),
            Some(store) if store.persisted_state.is_gone() => Err(JoinRefusal::Left { store: id }),
            Some(store) if store.data_id != joining.data_id => {
                Err(JoinRefusal::IdInUse { store: id, address: store.address.clone() })
            }
            Some(_) => Ok(()),
        }
    }

    pub(super) fn join(
        &mut self,
        joining: StoreJoinRequest,
        batch: &mut WriteBatch,
    ) -> Result<StoreId, JoinRefusal> {
        self.may_join(&joining)?;
        let known = self.store_of(&joining).map(|store| (store.id, store.persisted_state));
        let (id, persisted_state) = match known {
            Some(known) => known,
            None => {
                let id = StoreId(self.take_ids(1, batch));
                assert!(!self.stores.contains_key(&id), "store id {id} was allocated twice");
                (id, PersistedStoreState::Joining)
            }
        };
        // Clear this address from any store that had it before, so that requests for that store
        // are not routed to the new one.
        let displaced: Vec<StoreId> = self
            .stores
            .values()
            .filter(|store| store.id != id && store.address == joining.address)
            .map(|store| store.id)
            .collect();
        // Only a new store can be the previous one, restarted with an empty disk.
        let has_moved = known.is_some() && self.marks_moved_stores();
        for other in displaced {
            let displace =
                |it: &mut StoreInfo| (it.address, it.has_moved) = (String::new(), has_moved);
            self.change_store(other, displace, batch);
        }
        let StoreJoinRequest {
            address, status_address, labels, version, incarnation, data_id, ..
        } = joining;
        let store = StoreInfo {
            id,
            address,
            has_moved: false,
            status_address,
            labels,
            version,
            incarnation,
            data_id,
            persisted_state,
        };
        if self.stores.get(&id).is_none_or(|known| **known != store) {
            StoredRecord::Store(store.clone()).put(batch);
            self.stores.insert(id, Arc::new(store));
            self.stores_generation += 1;
        }
        Ok(id)
    }

    /// Returns the known store that sent a join request: by its id, or by its data directory's id
    /// if it never received the response that assigned the id.
    pub fn store_of(&self, joining: &StoreJoinRequest) -> Option<&Arc<StoreInfo>> {
        match joining.store {
            Some(id) => self.stores.get(&id),
            None => self.stores.values().find(|store| store.data_id == joining.data_id),
        }
    }

    /// Returns the store's id if joining would change nothing, so that a retry needs no log entry.
    pub fn has_joined(&self, joining: &StoreJoinRequest) -> Option<StoreId> {
        let store = self.store_of(joining)?;
        let is_unchanged = self.may_join(joining).is_ok()
            && store.address == joining.address
            && store.status_address == joining.status_address
            && store.labels == joining.labels
            && store.version == joining.version
            && store.incarnation == joining.incarnation;
        is_unchanged.then_some(store.id)
    }

    pub(super) fn activate(&mut self, id: StoreId, batch: &mut WriteBatch) {
        if self
            .stores
            .get(&id)
            .is_some_and(|store| store.persisted_state == PersistedStoreState::Joining)
        {
            self.change_store(
                id,
                |store| store.persisted_state = PersistedStoreState::Active,
                batch,
            );
        }
    }

    pub(super) fn change_store(
        &mut self,
        id: StoreId,
        change: impl FnOnce(&mut StoreInfo),
        batch: &mut WriteBatch,
    ) {
        if let Some(store) = self.stores.get_mut(&id) {
            let store = Arc::make_mut(store);
            change(store);
            StoredRecord::Store(store.clone()).put(batch);
            self.stores_generation += 1;
        }
    }

    /// Starts, cancels or completes the removal of a store.
    pub(super) fn change_store_state(
        &mut self,
        id: StoreId,
        persisted_state: PersistedStoreState,
        batch: &mut WriteBatch,
    ) -> Result<(), String> {
        let Some(store) = self.stores.get(&id) else {
            return Err(format!("{id} is not known to this cluster"));
        };
        let allowed = match (store.persisted_state, persisted_state) {
            (before, after) if before == after => return Ok(()),
            (PersistedStoreState::Left, _) => {
                return Err(format!("{id} has left and cannot rejoin"));
            }
            (PersistedStoreState::Joining, PersistedStoreState::Active) => true,
            (
                PersistedStoreState::Joining | PersistedStoreState::Active,
                PersistedStoreState::Leaving { .. },
            ) => true,
            (
                PersistedStoreState::Leaving { .. },
                PersistedStoreState::Active | PersistedStoreState::Leaving { .. },
            ) => true,
            (PersistedStoreState::Leaving { .. }, PersistedStoreState::Left) => true,
            (
                PersistedStoreState::Joining | PersistedStoreState::Active,
                PersistedStoreState::Left,
            ) => false,
            (_, PersistedStoreState::Joining)
            | (PersistedStoreState::Active, PersistedStoreState::Active) => false,
        };
        if !allowed {
            return Err(format!("{id} is not leaving"));
        }
        self.change_store(id, |store| store.persisted_state = persisted_state, batch);
        Ok(())
    }
}
