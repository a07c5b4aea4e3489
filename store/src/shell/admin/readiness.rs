//! Asks placement whether this store is ready.

use std::sync::Arc;

use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::StoreId;
use quorate_proto::wire::placement::ReadinessRequest;
use quorate_server::status::RaftStart;
use tokio::sync::Mutex;

use crate::shell::cluster::PlacementHandle;

/// The key in [`Cf::Meta`] that keeps a store [new](Newness) across restarts.
const NEW_KEY: &[u8] = b"never-ready";

/// The inputs of a store's readiness requests.
pub(crate) struct Readiness {
    pub(crate) placement: Arc<PlacementHandle>,
    pub(crate) cluster_id: u64,
    pub(crate) store: StoreId,
    pub(crate) start: RaftStart,
    pub(crate) newness: Arc<Mutex<Newness>>,
}

/// Whether the store started without replicas and has not been ready since, and so may be replacing
/// another. Only a probe persists that: a store that nobody probes would otherwise stay new forever.
pub(crate) struct Newness {
    engine: Arc<dyn Engine>,
    is_new: bool,
    is_persisted: bool,
}

impl Readiness {
    /// Returns placement's verdict. Waits for as long as the store has never reached placement.
    pub(crate) async fn check(&self) -> Result<(), String> {
        let mut newness = Arc::clone(&self.newness).lock_owned().await;
        let request = ReadinessRequest {
            cluster_id: self.cluster_id,
            store_id: self.store.0,
            is_new: newness.is_new,
            ..self.start.request()
        };
        let reason = self.placement.client().await.readiness(request).await;
        let reason = reason.map_err(|error| error.to_string())?;
        newness.is_new &= reason.is_some();
        if newness.is_new != newness.is_persisted {
            let written = tokio::task::spawn_blocking(move || newness.persist()).await;
            written.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        reason.map_or(Ok(()), Err)
    }
}

impl Newness {
    /// Reads the state of a store that starts now. `is_empty` means that it has no replicas.
    pub(crate) fn load(engine: Arc<dyn Engine>, is_empty: bool) -> Result<Self, EngineError> {
        let is_persisted = engine.get(Cf::Meta, NEW_KEY)?.is_some();
        Ok(Self { engine, is_new: is_empty || is_persisted, is_persisted })
    }

    fn persist(&mut self) -> Result<(), EngineError> {
        let mut batch = WriteBatch::default();
        if self.is_new {
            batch.put(Cf::Meta, NEW_KEY, Vec::<u8>::new());
        } else {
            batch.delete(Cf::Meta, NEW_KEY);
        }
        self.engine.write_synced(batch)?;
        self.is_persisted = self.is_new;
        Ok(())
    }
}
