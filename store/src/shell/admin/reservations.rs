//! The gRPC service through which an administrator lists and ends this store's reservations.

use std::sync::Arc;

use quorate_consensus::shell::clock;
use quorate_proto::wire::placement::reservations_server::{Reservations, ReservationsServer};
use quorate_proto::wire::placement::{
    EndReservationsRequest, EndReservationsResponse, ListReservationsRequest,
    ListReservationsResponse,
};
use tonic::{Request, Response, Status};

use crate::shell::service::RequestHandler;

/// Implements the `Reservations` service. It uses neither Raft nor the engine.
pub(crate) struct ReservationService(Arc<RequestHandler>);

impl ReservationService {
    pub(crate) fn server(handler: &Arc<RequestHandler>) -> ReservationsServer<Self> {
        ReservationsServer::new(Self(Arc::clone(handler)))
    }
}

#[tonic::async_trait]
impl Reservations for ReservationService {
    async fn list(
        &self,
        request: Request<ListReservationsRequest>,
    ) -> Result<Response<ListReservationsResponse>, Status> {
        let key = request.get_ref().key.as_deref();
        let reservations = self.0.transactions().list_reservations(key, clock::now());
        Ok(Response::new(ListReservationsResponse { reservations }))
    }

    async fn end(
        &self,
        request: Request<EndReservationsRequest>,
    ) -> Result<Response<EndReservationsResponse>, Status> {
        self.0.transactions().end_reservations(&request.get_ref().ids, clock::now());
        Ok(Response::new(EndReservationsResponse {}))
    }
}
