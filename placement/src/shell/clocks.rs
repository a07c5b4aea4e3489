//! The `Clock` gRPC service, and the calls that read the other members' wall clocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_consensus::time::Instant;
use quorate_proto::NodeId;
use quorate_server::listen::Caller;
use quorate_wire::placement::clock_client::ClockClient;
use quorate_wire::placement::clock_server::{Clock, ClockServer};
use quorate_wire::placement::{ClockRequest, ClockResponse, WallClockRequest, WallClockResponse};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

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

/// Reads the members' clocks. Keeps the connection to each address whose last call got a response.
#[derive(Default)]
pub(super) struct ClockReader(Arc<Mutex<BTreeMap<String, Channel>>>);

impl ClockReader {
    /// Starts the calls of one round. Each response becomes an event of the driver.
    pub(super) fn read(
        &self,
        ctx: &ServiceContext,
        round: Instant,
        members: Vec<(NodeId, String)>,
    ) {
        // Taking all connections also closes those to former members.
        let mut channels = std::mem::take(&mut *self.0.lock());
        for (member, address) in members {
            let (channel, idle) = (channels.remove(&address), Arc::clone(&self.0));
            let (events, dialer) = (ctx.events.clone(), ctx.security.dialer());
            let request =
                WallClockRequest { fingerprint: ctx.local.fingerprint, member_id: member.0 };
            tokio::spawn(timeout(ROUND_TIMEOUT, async move {
                let channel = match channel {
                    Some(channel) => channel,
                    None => dialer.dial(&address).await.ok()?,
                };
                let wall_ms = match ClockClient::new(channel.clone()).read_wall(request).await {
                    Ok(response) => Some(response.into_inner().wall_ms),
                    Err(status) if status.code() == Code::Unimplemented => None,
                    Err(_) => return None,
                };
                idle.lock().insert(address, channel);
                events.send(DriverEvent::ClockRead(MemberClock { round, member, wall_ms })).ok()
            }));
        }
    }
}
