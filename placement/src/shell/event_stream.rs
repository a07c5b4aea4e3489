//! Streams cluster events to a client.

use std::time::Duration;

use quorate_proto::access::Requirement;
use quorate_proto::wire::placement as wire;
use quorate_server::listen::Caller;
use tokio::sync::mpsc;
use tonic::Status;

use super::context::ServiceContext;
use crate::core::cluster::events::ClusterEvent;
use crate::core::driver::requests;

/// Interval at which the event log is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends the retained events, then new ones as they are replicated. Ends when leadership is lost;
/// the client resumes at the next leader from its last sequence number.
pub(super) async fn send_events(
    ctx: &ServiceContext,
    caller: &Caller,
    mut events: Vec<ClusterEvent>,
    mut after: u64,
    follow: bool,
    sender: &mpsc::Sender<Result<wire::Event, Status>>,
) -> Result<(), Status> {
    let term = ctx.leader_term();
    loop {
        for event in events.drain(..) {
            after = event.sequence;
            if sender.send(Ok(requests::event(event))).await.is_err() {
                return Ok(());
            }
        }
        if !follow {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = sender.closed() => return Ok(()),
        }
        if ctx.leader_term() != term || *ctx.stopping.borrow() {
            return Err(ctx.not_leader());
        }
        {
            let state = ctx.state.read();
            if state.events().last() > after {
                events = state.events().after(after, 0);
            }
        }
        // Check permissions after reading, so that no event newer than a revocation is sent.
        let allowed = caller.permissions().check(Requirement::Monitor);
        allowed.map_err(|denial| Status::permission_denied(denial.to_string()))?;
    }
}
