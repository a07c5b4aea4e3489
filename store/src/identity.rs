//! Who this store is: read from its folder, or given by placement once. Simulated stores find out in
//! the same way.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;

use quorate_consensus::engine::{Engine, EngineError, WriteBatch};
use quorate_proto::wire::placement::JoinResponse;
use quorate_proto::{Region, StoreId};
use quorate_wire::command::StoreIdent;

use crate::core::keys;
use crate::error::StoreError;

/// The identity in a data folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The cluster; 0 before the first join.
    pub cluster_id: u64,
    /// This store; 0 before the first join.
    pub store: StoreId,
    /// Drawn once for the folder: tells a retry from a second store.
    pub data_id: u64,
}

impl StoreIdentity {
    /// The identity in the folder; a fresh folder gets that `data_id` now, synced, so that a join
    /// whose answer is lost can be repeated. `folder` is for messages.
    ///
    /// # Errors
    /// A newer or damaged folder.
    pub fn open(engine: &dyn Engine, folder: &Path, data_id: u64) -> Result<Self, StoreError> {
        let shown = || folder.display().to_string();
        let ident = keys::read_ident(engine).map_err(|error| match error {
            EngineError::Newer { found, supported, .. } => {
                StoreError::NewerFormat { folder: shown(), found, known: supported }
            }
            error => StoreError::Engine(error),
        })?;
        if let Some(ident) = ident {
            let store = StoreId(ident.store_id);
            let StoreIdent { cluster_id, data_id, .. } = ident;
            return Ok(Self { cluster_id, store, data_id });
        }
        if !keys::region_states(engine)?.is_empty() {
            let what = "it has regions, but does not say of which store".to_owned();
            return Err(StoreError::Damaged { folder: shown(), what });
        }
        let identity = Self { cluster_id: 0, store: StoreId(0), data_id };
        identity.write(engine)?;
        Ok(identity)
    }

    /// Compares with what placement answered to a join, and keeps what is new, synced.
    ///
    /// # Errors
    /// Placement leads another cluster, or knows this store by another id; or the engine failed.
    pub fn confirm(
        &mut self,
        answer: &JoinResponse,
        engine: &dyn Engine,
        folder: &Path,
    ) -> Result<(), StoreError> {
        let told = StoreId(answer.store_id);
        if answer.cluster_id == 0 || answer.store_id == 0 {
            let reason = "its answer names no cluster or no store; check the placement addresses";
            return Err(StoreError::Refused(reason.to_owned()));
        }
        if self.cluster_id != 0 && self.cluster_id != answer.cluster_id {
            return Err(StoreError::OtherCluster {
                folder: folder.display().to_string(),
                found: self.cluster_id,
                expected: answer.cluster_id,
            });
        }
        if self.store.0 != 0 && self.store != told {
            return Err(StoreError::OtherStore {
                folder: folder.display().to_string(),
                found: self.store,
                expected: told,
            });
        }
        if self.store == told && self.cluster_id == answer.cluster_id {
            return Ok(());
        }
        (self.cluster_id, self.store) = (answer.cluster_id, told);
        self.write(engine)
    }

    fn write(&self, engine: &dyn Engine) -> Result<(), StoreError> {
        let ident = StoreIdent {
            cluster_id: self.cluster_id,
            store_id: self.store.0,
            format: keys::FORMAT,
            data_id: self.data_id,
        };
        let mut batch = WriteBatch::default();
        keys::put_ident(&mut batch, &ident);
        Ok(engine.write_synced(batch)?)
    }
}

/// The regions that a store has from the cluster's beginning; nothing while that waits for more stores.
///
/// # Errors
/// They make no sense.
pub fn first_regions(answer: &JoinResponse) -> Result<Option<Vec<Region>>, StoreError> {
    let regions = answer.initial_regions.iter().cloned().map(Region::try_from);
    let regions = answer.bootstrapped.then(|| regions.collect()).transpose();
    regions
        .map_err(|error| StoreError::Refused(format!("its first regions make no sense: {error}")))
}

/// A number that no other folder or process start has: from the system's randomness, by way of the
/// keys that hash maps are seeded with.
pub(crate) fn draw() -> u64 {
    RandomState::new().build_hasher().finish().max(1)
}

#[cfg(test)]
#[path = "identity_tests.rs"]
mod tests;
