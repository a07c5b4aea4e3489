//! The store's identity: assigned by placement on the first join, then read from the data
//! directory. The simulator uses the same code.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::Path;

use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_proto::wire::command::StoreIdent;
use quorate_proto::wire::placement::JoinResponse;
use quorate_proto::{Region, StoreId};

use crate::core::format::keys;
use crate::error::StoreError;

/// The identity stored in a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The cluster id; 0 before the first join.
    pub cluster_id: u64,
    /// The store id; 0 before the first join.
    pub store: StoreId,
    /// A random id of the data directory. Lets placement distinguish a retried join from a new
    /// store.
    pub data_id: u64,
}

impl StoreIdentity {
    /// Reads the identity from the engine. An empty directory is assigned `data_id`, with an fsync,
    /// so that a join can be retried if its response is lost. `dir` is used only in error
    /// messages.
    ///
    /// # Errors
    /// Fails if the directory has a newer format or is damaged.
    pub fn open(engine: &dyn Engine, dir: &Path, data_id: u64) -> Result<Self, StoreError> {
        let dir_name = || dir.display().to_string();
        let ident = keys::read_ident(engine).map_err(|error| match error {
            EngineError::NewerFormat { found, supported, .. } => {
                StoreError::NewerFormat { dir: dir_name(), found, known: supported }
            }
            error => StoreError::Engine(error),
        })?;
        if let Some(ident) = ident {
            let store = StoreId(ident.store_id);
            let StoreIdent { cluster_id, data_id, .. } = ident;
            return Ok(Self { cluster_id, store, data_id });
        }
        if !keys::region_states(engine)?.is_empty() {
            let what = "it contains regions but no store identity".to_owned();
            return Err(StoreError::Damaged { dir: dir_name(), what });
        }
        let identity = Self { cluster_id: 0, store: StoreId(0), data_id };
        identity.write(engine)?;
        Ok(identity)
    }

    /// Checks the identity against placement's join response, and durably stores newly assigned
    /// ids.
    ///
    /// # Errors
    /// Fails if placement reports another cluster id or store id, or if the engine fails.
    pub fn confirm(
        &mut self,
        response: &JoinResponse,
        engine: &dyn Engine,
        dir: &Path,
    ) -> Result<(), StoreError> {
        let assigned = StoreId(response.store_id);
        if response.cluster_id == 0 || response.store_id == 0 {
            let reason =
                "the join response has no cluster or store id; check the placement addresses";
            return Err(StoreError::Refused(reason.to_owned()));
        }
        if self.cluster_id != 0 && self.cluster_id != response.cluster_id {
            return Err(StoreError::OtherCluster {
                dir: dir.display().to_string(),
                found: self.cluster_id,
                expected: response.cluster_id,
            });
        }
        if self.store.0 != 0 && self.store != assigned {
            return Err(StoreError::OtherStore {
                dir: dir.display().to_string(),
                found: self.store,
                expected: assigned,
            });
        }
        if self.store == assigned && self.cluster_id == response.cluster_id {
            return Ok(());
        }
        (self.cluster_id, self.store) = (response.cluster_id, assigned);
        self.write(engine)
    }

    fn write(&self, engine: &dyn Engine) -> Result<(), StoreError> {
        // A new store records the floor, and with it a format, before it joins.
        let format = keys::read_ident(engine)?.map_or(keys::FORMAT, |ident| ident.format);
        let ident = StoreIdent {
            cluster_id: self.cluster_id,
            store_id: self.store.0,
            format,
            data_id: self.data_id,
        };
        let mut batch = WriteBatch::default();
        keys::put_ident(&mut batch, &ident);
        Ok(engine.write_synced(batch)?)
    }
}

/// Returns the store's bootstrap regions, or `None` while the cluster waits for more stores.
///
/// # Errors
/// Fails if a region is invalid.
pub fn bootstrap_regions(response: &JoinResponse) -> Result<Option<Vec<Region>>, StoreError> {
    let regions = response.initial_regions.iter().cloned().map(Region::try_from);
    let regions = response.bootstrapped.then(|| regions.collect()).transpose();
    regions.map_err(|error| StoreError::Refused(format!("invalid bootstrap regions: {error}")))
}

/// Returns a random nonzero id for a data directory or an incarnation (one run of the process). The
/// randomness comes from the operating system, through the seed of `RandomState`.
pub(crate) fn random_id() -> u64 {
    RandomState::new().build_hasher().finish().max(1)
}

#[cfg(test)]
#[path = "identity_tests.rs"]
mod tests;
