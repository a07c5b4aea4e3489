//! Health checks that detect hung stores, whose connections are open but which do not respond.
//!
//! The kernel keeps accepting connections and bytes for a hung process. A new connection is
//! therefore used only after a successful health check ([`probe`]), and the check is repeated
//! when requests are in flight but no response arrives ([`monitor`]). A store that fails it gets no
//! new or queued requests, because its regions have or will soon have other leaders. Requests
//! already sent stay pending while the connection is open, because the store may resume.
//!
//! On a slow link the health check is queued behind large messages. The store therefore also counts
//! as alive if any bytes arrive, or if it responds on a new connection while an upload may be in
//! transit.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_proto::{StoreId, tls::LinkActivity};
use quorate_wire::health::{HealthCheckRequest, health_client::HealthClient};
use tonic::transport::Channel;
use tracing::info;

use crate::{lane::Lane, stores::StoreDirectory};

/// Interval between checks for progress on a lane (a connection to a store).
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout and number of attempts of a health check. There are two attempts because the first also
/// times out if the client process itself was paused.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const PROBE_ATTEMPTS: usize = 2;

/// Returns true if a health check gets any response within the timeout, even `Unimplemented`.
pub(crate) async fn probe(channel: &Channel, within: Duration) -> bool {
    let mut health = HealthClient::new(channel.clone());
    tokio::time::timeout(within, health.check(HealthCheckRequest::default())).await.is_ok()
}

/// Monitors one lane until it is closed, and stops new requests on it if the store hangs.
pub(crate) async fn monitor(
    lane: Weak<Lane>,
    channel: Channel,
    activity: Arc<LinkActivity>,
    store: StoreId,
    directory: Arc<StoreDirectory>,
) {
    let mut previous_messages = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(lane) = lane.upgrade().filter(|lane| !lane.is_closed()) else { return };
        let (waiting, messages) = lane.progress();
        let is_silent = waiting > 0 && messages == previous_messages;
        previous_messages = messages;
        if !lane.accepts_requests() {
            if waiting == 0 {
                lane.close("the store was unresponsive");
                return;
            }
            continue;
        }
        if !is_silent {
            continue;
        }
        let received = activity.received();
        let is_uploading = async {
            tokio::time::sleep(CHECK_INTERVAL).await;
            activity.has_backlog() && directory.dial(store).await.is_ok()
        };
        let is_alive = tokio::select! {
            biased;
            responded = probe_with_retry(&channel) => responded || activity.received() != received,
            true = is_uploading => {
                lane.record_upload_progress();
                true
            }
        };
        if is_alive {
            continue;
        }
        let why = format!("{store} does not respond, although its connection is open");
        info!(%store, waiting, "store is unresponsive; sending it no new requests");
        // Mark the store as down first, so that the retries of queued requests do not reconnect.
        directory.record_failure(store, &why);
        lane.retire(&why);
    }
}

async fn probe_with_retry(channel: &Channel) -> bool {
    for _ in 0..PROBE_ATTEMPTS {
        if probe(channel, PROBE_TIMEOUT).await {
            return true;
        }
    }
    false
}
