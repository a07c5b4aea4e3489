//! Read barriers over the simulated network. Before a follower serves a transactional read, it
//! sends a barrier (a special `ScanRequest`) to its leader, so that the read cannot miss a commit
//! in flight.

use quorate_proto::StoreId;
use quorate_proto::wire::kvrpcpb::{ScanRequest, ScanResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::request::to_wire;

use super::StoreRole;
use super::reading::PendingRead;
use super::serving::{ServingJob, TokenWaiter};
use crate::event_queue::MS;
use crate::messages::Body;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::LinkLane;

const TIMEOUT: u64 = 2_000 * MS;

impl StoreRole {
    pub(super) fn send_barrier(
        &mut self,
        leader: StoreId,
        barrier: Box<ScanRequest>,
        mut read: Box<PendingRead>,
        host: &mut Host<'_>,
    ) {
        read.is_on_follower = true;
        let call = self.new_token(TokenWaiter::Read(read)).0;
        if host.cx.has_mutant(Mutant::FollowerWithoutBarrier) {
            let cleared = ResponseCmd::Scan(Box::<ScanResponse>::default());
            return self.on_barrier_response(call, Some(&cleared), host);
        }
        let body = Body::KvRequest { call, request: Box::new(RequestCmd::Scan(barrier)) };
        host.cx.send(host.node, leader.into(), LinkLane::Services, body);
        self.schedule_after(TIMEOUT, ServingJob::BarrierTimeout(call), host);
    }

    /// Handles a read barrier's response. `None` means that the leader is down or timed out.
    pub(crate) fn on_barrier_response(
        &mut self,
        call: u64,
        response: Option<&ResponseCmd>,
        host: &mut Host<'_>,
    ) {
        let Some(TokenWaiter::Read(mut read)) = self.waiting.remove(&call) else { return };
        let response = response.map(|response| match response {
            ResponseCmd::Scan(response) => &**response,
            other => panic!("unexpected response to a read barrier: {other:?}"),
        });
        match read.read.on_barrier_response(response) {
            Ok(()) => self.schedule(ServingJob::Next(read), host),
            // A read behind the GC safe point is an expected error. Respond directly, because
            // `fail` treats an invalid request as a bug and fails the simulation.
            Err(RequestFailure::Invalid(reason)) if reason.contains("is too old") => {
                let refusal = to_wire(read.caller.kind, Err(RequestFailure::Invalid(reason)));
                self.respond(read.caller, Ok(refusal.into()), host);
            }
            Err(failure) => self.fail(read.caller, failure, host),
        }
    }
}
