//! The `Admin` gRPC service: inspects the cluster, changes it, and streams its events.
//!
//! A change is acknowledged only after it is replicated, so it survives a leader change.

use std::sync::Arc;

use quorate_proto::wire::placement::{self as wire, admin_server};
use quorate_server::listen::Caller;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use super::{event_stream, upgrade};
use crate::core::driver;
use crate::core::driver::requests::once::AdminChange;

/// Events buffered for a slow reader before backpressure applies.
const EVENT_BUFFER: usize = 256;

/// Implements the `Admin` gRPC service.
pub(crate) struct AdminService(pub(crate) Arc<ServiceContext>);

/// Generates the service's methods. Each one but the event stream delegates to its request type's
/// `LeaderRequest` implementation. The methods in the second list change the cluster and are
/// audited.
macro_rules! admin_methods {
    ($($name:ident($request:ident),)* ; $($action:ident($change:ident),)*) => {
        #[tonic::async_trait]
        impl admin_server::Admin for AdminService {
            $(
                async fn $name(
                    &self,
                    request: Request<wire::$request>,
                ) -> GrpcResult<<wire::$request as driver::LeaderRequest>::Response> {
                    self.0.handle(request).await
                }
            )*

            async fn change_settings(
                &self,
                request: Request<wire::ChangeSettingsRequest>,
            ) -> GrpcResult<wire::SettingsResponse> {
                upgrade::check(&self.0, request.get_ref()).await?;
                self.0.administer(request, |action| action).await
            }

            $(
                async fn $action(
                    &self,
                    request: Request<wire::$change>,
                ) -> GrpcResult<<wire::$change as AdminChange>::Response> {
                    self.0.administer(request, |action| action).await
                }
            )*

            type EventsStream = ReceiverStream<Result<wire::Event, Status>>;

            async fn events(
                &self,
                request: Request<wire::EventsRequest>,
            ) -> GrpcResult<Self::EventsStream> {
                let caller = Caller::of(request.extensions())?.clone();
                let request = request.into_inner();
                let wire::EventsRequest { follow, after, .. } = request;
                let backlog = self.0.execute(request).await?;
                let (sender, receiver) = mpsc::channel(EVENT_BUFFER);
                let context = Arc::clone(&self.0);
                tokio::spawn(async move {
                    let result =
                        event_stream::send_events(&context, &caller, backlog, after, follow, &sender).await;
                    if let Err(status) = result {
                        // The client may have disconnected.
                        let _ = sender.send(Err(status)).await;
                    }
                });
                Ok(Response::new(ReceiverStream::new(receiver)))
            }
        }
    };
}

admin_methods! {
    explain_region(ExplainRegionRequest),
    list_regions(ListRegionsRequest),
    traffic(TrafficRequest),
    operators(OperatorsRequest),
    schedulers(SchedulersRequest),
    members(MembersRequest),
    settings(SettingsRequest),
    begin_change(BeginChangeRequest),
    ;
    cancel_operator(CancelOperatorRequest),
    set_scheduler(SetSchedulerRequest),
    change_member(ChangeMemberRequest),
    change_replica(ChangeReplicaRequest),
    prune_learners(PruneLearnersRequest),
    merge_region(MergeRegionRequest),
    remove_store(RemoveStoreRequest),
    drain_store(DrainStoreRequest),
    correct_rules(CorrectRulesRequest),
}
