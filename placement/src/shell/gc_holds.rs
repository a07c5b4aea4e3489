//! GC holds (service safe points): PD's call that sets one, and the service for administrators.

use std::sync::Arc;

use quorate_proto::access::{AccessRole, Principal, authorize_hold};
use quorate_proto::wire::pdpb;
use quorate_proto::wire::placement::gc_holds_server::GcHolds;
use quorate_proto::wire::placement::{
    ListGcHoldsRequest, ListGcHoldsResponse, RemoveGcHoldRequest, RemoveGcHoldResponse,
};
use quorate_server::listen::Caller;
use tonic::{Request, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::requests::gc_holds::OwnedHold;

/// Metadata in which a follower of 0.1.8 names the owner of a hold that it forwards under its own
/// identity. Trusted only from a node.
const OWNER: &str = "quorate-hold-owner-bin";

/// Implements the `GcHolds` gRPC service.
pub(crate) struct GcHoldService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl GcHolds for GcHoldService {
    async fn list(&self, request: Request<ListGcHoldsRequest>) -> GrpcResult<ListGcHoldsResponse> {
        self.0.handle(request).await
    }

    async fn remove(
        &self,
        request: Request<RemoveGcHoldRequest>,
    ) -> GrpcResult<RemoveGcHoldResponse> {
        self.0.administer(request, |removal| removal).await
    }
}

/// Serves `UpdateServiceGCSafePoint`.
pub(super) async fn update(
    context: &ServiceContext,
    mut request: Request<pdpb::UpdateServiceGcSafePointRequest>,
) -> GrpcResult<pdpb::UpdateServiceGcSafePointResponse> {
    let caller = Caller::of(request.extensions())?.clone();
    let permissions = caller.permissions();
    authorize_hold(&permissions, request.get_mut()).map_err(|denial| {
        caller.security().record_denial(&caller, &denial);
        Status::permission_denied(denial.to_string())
    })?;
    let owner = match caller.principal() {
        Principal::Client(names) => {
            names.first().filter(|_| !permissions.has(AccessRole::Admin)).cloned()
        }
        Principal::Node => {
            let name = request.metadata().get_bin(OWNER).and_then(|name| name.to_bytes().ok());
            name.map(|name| String::from_utf8_lossy(&name).into_owned())
        }
        Principal::Plain | Principal::LacksTls | Principal::LacksCertificate => None,
    };
    context.handle(request.map(|request| OwnedHold { request, owner })).await
}
