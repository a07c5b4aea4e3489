//! The `Placement` gRPC service, used by Quorate's own processes: joining, store heartbeats, ids
//! for splits, and some CLI requests.

use std::sync::Arc;

use quorate_proto::NodeId;
use quorate_proto::access::{AccessRole, Requirement};
use quorate_proto::wire::placement::{self as wire, nodes_server, placement_server};
use quorate_server::listen::Caller;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::GrpcResult;
use super::context::ServiceContext;
use super::{heartbeat, status};
use crate::core::driver::requests::group::TransferPlacementLeader;
use crate::core::driver::requests::regions::{SplitRegions, TransferRegionLeader};

/// Implements the `Placement` and `Nodes` gRPC services.
pub(crate) struct PlacementService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl nodes_server::Nodes for PlacementService {
    async fn report(&self, request: Request<wire::NodeReport>) -> GrpcResult<wire::NodeOrders> {
        self.0.handle(request).await
    }

    async fn reach(&self, request: Request<wire::ReachRequest>) -> GrpcResult<wire::ReachResponse> {
        let error = super::founding::try_node(&self.0, request.into_inner()).await?;
        Ok(tonic::Response::new(wire::ReachResponse { error: error.unwrap_or_default() }))
    }
}

#[tonic::async_trait]
impl placement_server::Placement for PlacementService {
    async fn join(&self, request: Request<wire::JoinRequest>) -> GrpcResult<wire::JoinResponse> {
        self.0.handle(request).await
    }

    async fn join_placement(
        &self,
        request: Request<wire::JoinPlacementRequest>,
    ) -> GrpcResult<wire::JoinPlacementResponse> {
        self.0.handle(request).await
    }

    type HeartbeatStream = ReceiverStream<Result<wire::StoreOrders, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<wire::StoreReport>>,
    ) -> GrpcResult<Self::HeartbeatStream> {
        self.0.check_leader()?;
        let responses = heartbeat::serve(Arc::clone(&self.0), request.into_inner()).await?;
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn ask_split(
        &self,
        request: Request<wire::AskSplitRequest>,
    ) -> GrpcResult<wire::AskSplitResponse> {
        self.0.handle(request).await
    }

    async fn detect_deadlock(
        &self,
        request: Request<wire::DetectDeadlockRequest>,
    ) -> GrpcResult<wire::DetectDeadlockResponse> {
        let caller = Caller::of(request.extensions())?;
        let permissions = caller.permissions();
        if request.get_ref().wait.is_some()
            && let Err(denial) = permissions.check(Requirement::Node)
        {
            caller.security().record_denial(caller, &denial);
            return Err(Status::permission_denied(denial.to_string()));
        }
        let mut response: Response<wire::DetectDeadlockResponse> = self.0.handle(request).await?;
        let waits = &mut response.get_mut().way;
        waits.retain(|wait| permissions.check_key(AccessRole::Read, &wait.key).is_ok());
        Ok(response)
    }

    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> GrpcResult<wire::StatusResponse> {
        Ok(Response::new(status::status(&self.0, request.metadata()).await?))
    }

    async fn split_region(
        &self,
        request: Request<wire::SplitRegionRequest>,
    ) -> GrpcResult<wire::SplitRegionResponse> {
        self.0.administer(request, SplitRegions::from).await
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> GrpcResult<wire::TransferLeaderResponse> {
        self.0.administer(request, TransferRegionLeader::from).await
    }

    async fn transfer_placement_leader(
        &self,
        request: Request<wire::TransferPlacementLeaderRequest>,
    ) -> GrpcResult<wire::TransferPlacementLeaderResponse> {
        let to = NodeId(request.get_ref().to_member);
        let transfer = |_| TransferPlacementLeader::to((to.0 != 0).then_some(to));
        let leader = self.0.administer(request, transfer).await?.into_inner();
        Ok(Response::new(wire::TransferPlacementLeaderResponse { leader: leader.0 }))
    }
}
