//! The `Clock` gRPC service, and the calls that read the other members' wall clocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::NodeId;
use quorate_proto::identity::Recipient;
use quorate_proto::tls::endpoint;
use quorate_proto::wire::placement::clock_client::ClockClient;
use quorate_proto::wire::placement::clock_server::{Clock, ClockServer};
use quorate_proto::wire::placement::{
    ClockRequest, ClockResponse, WallClockRequest, WallClockResponse,
};
use quorate_server::listen::Caller;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::DriverEvent;
use crate::core::driver::majority_clock::{MemberClock, ROUND_TIMEOUT};

/// Implements the `Clock` gRPC service.
pub(super) struct ClockService(Arc<ServiceContext>);

pub(super) fn server(context: &Arc<ServiceContext>) -> ClockServer<ClockService> {
    ClockServer::new(ClockService(Arc::clone(context)))
}

#[tonic::async_trait]
impl Clock for ClockService {
    async fn read_wall(&self, request: Request<WallClockRequest>) -> GrpcResult<WallClockResponse> {
        let WallClockRequest { fingerprint, member_id } = *request.get_ref();
        if (fingerprint, member_id) != (self.0.local.fingerprint, self.0.local.me.id.0) {
            return Err(Status::not_found("another placement member runs at this address"));
        }
        // The connection of a member must not count against the limit on client connections.
        if let Some(caller) = request.extensions().get::<Caller>() {
            caller.mark_as_peer();
        }
        Ok(Response::new(WallClockResponse { wall_ms: clock::wall_ms() }))
    }

    async fn get(&self, request: Request<ClockRequest>) -> GrpcResult<ClockResponse> {
        self.0.handle(request).await
    }
}

/// Reads the members' clocks. All rounds share one connection to each address until a call on it
/// fails, so that a slow member does not also get a new connection in every round.
#[derive(Default)]
pub(super) struct ClockReader(Arc<Mutex<BTreeMap<String, Arc<Channel>>>>);

impl ClockReader {
    /// Starts the calls of one round. Each response becomes an event of the driver.
    pub(super) fn read(
        &self,
        ctx: &ServiceContext,
        round: Instant,
        members: Vec<(NodeId, String)>,
    ) {
        let mut channels = self.0.lock();
        channels.retain(|known, _| members.iter().any(|(_, address)| address == known));
        for (member, address) in members {
            let Ok(endpoint) = endpoint(&address) else { continue };
            let connect = || {
                Arc::new(
                    ctx.security.dialer().connect_lazy(&endpoint.connect_timeout(ROUND_TIMEOUT)),
                )
            };
            let channel = Arc::clone(channels.entry(address).or_insert_with(connect));
            let (events, all) = (ctx.events.clone(), Arc::clone(&self.0));
            let request =
                WallClockRequest { fingerprint: ctx.local.fingerprint, member_id: member.0 };
            let request = Recipient::member(ctx.cluster_id(), member).request(request);
            tokio::spawn(async move {
                let mut client = ClockClient::new(Channel::clone(&channel));
                let wall_ms = match timeout(ROUND_TIMEOUT, client.read_wall(request)).await {
                    Ok(Ok(response)) => response.into_inner().wall_ms,
                    Ok(Err(_)) | Err(_) => {
                        all.lock().retain(|_, open| !Arc::ptr_eq(open, &channel));
                        return;
                    }
                };
                // This fails only during shutdown.
                let _ = events.send(DriverEvent::ClockRead(MemberClock { round, member, wall_ms }));
            });
        }
    }
}
