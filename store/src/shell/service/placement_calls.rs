//! Calls to placement that a client's request causes: `SplitRegion`, and reporting a raw client
//! that placement mistook for a transactional one. Both have a concurrency limit, and neither runs
//! on a network thread.

use std::sync::Arc;

use quorate_proto::wire::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use quorate_server::listen::Caller;
use tokio::sync::Semaphore;

use super::RequestHandler;
use crate::core::request::split_region::{RequestedSplit, busy, refusal};

/// Maximum number of concurrent reports. Further ones are dropped; the client's retry repeats them.
const CONCURRENT_REPORTS: usize = 16;
/// Maximum number of concurrent `SplitRegion` calls. Further ones get `server_is_busy`.
const CONCURRENT_SPLITS: usize = 64;

/// Permits for calls to placement.
pub(super) struct PlacementCalls {
    report_permits: Arc<Semaphore>,
    split_permits: Arc<Semaphore>,
}

impl Default for PlacementCalls {
    fn default() -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            report_permits: permits(CONCURRENT_REPORTS),
            split_permits: permits(CONCURRENT_SPLITS),
        }
    }
}

impl RequestHandler {
    /// Reports to placement, in the background, that one of its connections belongs to a raw API V1
    /// client.
    pub(super) fn report_raw_client(&self, connection: u32) {
        let reports = Arc::clone(&self.placement_calls.report_permits);
        let Ok(permit) = reports.try_acquire_owned() else { return };
        let cluster = Arc::clone(&self.cluster);
        self.runtime.spawn(async move {
            cluster.report_raw_client(connection).await;
            drop(permit);
        });
    }

    /// Serves `SplitRegion`. A split that has begun continues if the client disconnects.
    pub(super) async fn split_region(
        &self,
        caller: &Caller,
        request: SplitRegionRequest,
    ) -> SplitRegionResponse {
        let denied = |denial: &_| caller.security().record_denial(caller, denial);
        let split =
            match RequestedSplit::parse(request, &self.directory, &caller.permissions(), denied) {
                Ok(split) => split,
                Err(error) => return refusal(error),
            };
        if split.boundaries.is_empty() {
            return split.response(Ok(vec![split.region.clone()]));
        }
        let Ok(permit) = Arc::clone(&self.placement_calls.split_permits).try_acquire_owned() else {
            return refusal(busy("too many SplitRegion calls are running on this store"));
        };
        // Placement's audit event names this store, not the client.
        let (region, keys) = (split.region.id, split.boundaries.len());
        tracing::info!(%caller, %region, keys, "client requested a split");
        let cluster = Arc::clone(&self.cluster);
        let task = self.runtime.spawn(async move {
            let start = split.region.range.start.clone();
            let result = cluster.split(start, split.boundaries.clone()).await;
            drop(permit);
            split.response(result)
        });
        task.await.unwrap_or_else(|_| refusal(busy("the store is stopping")))
    }
}
