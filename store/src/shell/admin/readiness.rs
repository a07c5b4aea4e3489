//! Asks placement whether this store is ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_proto::StoreId;
use quorate_server::status::RaftStart;
use quorate_wire::placement::ReadinessRequest;

use crate::shell::cluster::PlacementHandle;

/// The inputs of a store's readiness requests.
pub(crate) struct Readiness {
    pub(crate) placement: Arc<PlacementHandle>,
    pub(crate) cluster_id: u64,
    pub(crate) store: StoreId,
    pub(crate) start: RaftStart,
    /// Whether the process started without replicas and has not been ready since.
    pub(crate) is_new: AtomicBool,
}

impl Readiness {
    /// Returns placement's verdict. Waits for as long as the store has never reached placement.
    pub(crate) async fn check(&self) -> Result<(), String> {
        let request = ReadinessRequest {
            cluster_id: self.cluster_id,
            store_id: self.store.0,
            is_new: self.is_new.load(Ordering::Relaxed),
            ..self.start.request()
        };
        let reason = self.placement.client().await.readiness(request).await;
        reason.map_err(|error| error.to_string())?.map_or(Ok(()), Err)?;
        self.is_new.store(false, Ordering::Relaxed);
        Ok(())
    }
}
