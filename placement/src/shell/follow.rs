//! Events for those who follow them.

use std::time::Duration;

use quorate_consensus::node::listen::Caller;
use quorate_proto::access::Requirement;
use quorate_proto::wire::placement as wire;
use tokio::sync::mpsc;
use tonic::Status;

use super::cluster::ServiceContext;
use crate::core::driver::requests;
use crate::core::events::ClusterEvent;

/// Pause between two looks at events.
const PAUSE: Duration = Duration::from_millis(100);

/// Sends the kept events, then new ones as they are replicated. Ends with this leadership, so that
/// the reader goes on at the next leader, after the last number it has.
pub(super) async fn send_events(
    cluster: &ServiceContext,
    caller: &Caller,
    mut events: Vec<ClusterEvent>,
    mut after: u64,
    follow: bool,
    sender: &mpsc::Sender<Result<wire::Event, Status>>,
) -> Result<(), Status> {
    let term = cluster.leads_in();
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
            () = tokio::time::sleep(PAUSE) => {}
            () = sender.closed() => return Ok(()),
        }
        if cluster.leads_in() != term || *cluster.stopping.borrow() {
            return Err(cluster.not_leader());
        }
        {
            let state = cluster.state.read();
            if state.events().last() > after {
                events = state.events().after(after, 0);
            }
        }
        // Checked after the read, so that no event from after a revocation is sent.
        let allowed = caller.permissions().check(Requirement::Monitor);
        allowed.map_err(|denial| Status::permission_denied(denial.to_string()))?;
    }
}
