//! The `Witness` gRPC service: every placement member records each store's process starts and
//! latest fsync sequence number, and so can reject a store that runs on an older copy of its
//! data directory. The records are local, so the service needs no leader.

use std::sync::Arc;

use quorate_consensus::shell::Witness;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::witness_server::{self, WitnessServer};
use quorate_proto::wire::placement::{ObserveRequest, ObserveResponse};
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;

/// Implements the `Witness` gRPC service.
pub(super) struct WitnessService {
    context: Arc<ServiceContext>,
    witness: Arc<Witness>,
}

pub(super) fn server(
    context: &Arc<ServiceContext>,
    witness: &Arc<Witness>,
) -> WitnessServer<WitnessService> {
    let (context, witness) = (Arc::clone(context), Arc::clone(witness));
    WitnessServer::new(WitnessService { context, witness })
}

#[tonic::async_trait]
impl witness_server::Witness for WitnessService {
    async fn observe(&self, request: Request<ObserveRequest>) -> GrpcResult<ObserveResponse> {
        let (cluster_id, store) =
            (request.get_ref().cluster_id, StoreId(request.get_ref().store_id));
        let is_known = cluster_id == self.context.cluster_id()
            && self.context.state.read().stores().contains_key(&store);
        if !is_known {
            let message = format!("{store} of cluster {cluster_id} is not known to this member");
            return Err(Status::not_found(message));
        }
        self.context.links.lock().record_call(store);
        self.witness.observe_store(&request)?;
        if let Some(wall_ms) = request.get_ref().wall_ms {
            self.context
                .ask_driver(|driver, _, at| driver.record_store_clock(store, wall_ms, at.now))
                .await;
        }
        Ok(Response::new(ObserveResponse {}))
    }
}
