//! Stores that stand still: their connections are open, and nobody answers.
//!
//! For a process that hangs, the system goes on accepting connections and taking in bytes. So a
//! connection is of use once the store has said a word on it ([`answers`]), and where requests wait
//! and nothing comes, the store is asked for a word beside them ([`watch`]). One that has none to say
//! gets no new requests, nor those that wait to be sent: others lead its regions by now, or are about
//! to. What it was sent before is waited for as long as the connection stands, since it may go on.
//!
//! On a slow link the health check is queued behind large messages. The store therefore also counts as
//! alive if any bytes arrive, or if it responds on a new connection while an upload may be in transit.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_proto::{
    StoreId,
    tls::LinkActivity,
    wire::health::{HealthCheckRequest, health_client::HealthClient},
};
use tonic::transport::Channel;
use tracing::info;

use crate::{lane::Lane, stores::StoreDirectory};

/// Between two looks at whether anything has come.
const LOOK: Duration = Duration::from_millis(250);
/// How long a word may take, and how often one is asked for: a client that was held up itself hears
/// the second one.
const WORD: Duration = Duration::from_millis(500);
const WORDS: usize = 2;

/// True where somebody answers on the connection within that time. Any answer will do, also that
/// there is no such service.
pub(crate) async fn answers(channel: &Channel, within: Duration) -> bool {
    let mut health = HealthClient::new(channel.clone());
    tokio::time::timeout(within, health.check(HealthCheckRequest::default())).await.is_ok()
}

/// Looks after one lane until it is closed.
pub(crate) async fn watch(
    lane: Weak<Lane>,
    channel: Channel,
    activity: Arc<LinkActivity>,
    store: StoreId,
    directory: Arc<StoreDirectory>,
) {
    let mut before = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(lane) = lane.upgrade().filter(|lane| !lane.is_closed()) else { return };
        let (waiting, heard) = lane.pulse();
        let is_silent = waiting > 0 && heard == before;
        before = heard;
        if !lane.takes_requests() {
            if waiting == 0 {
                lane.close("the store stood still");
                return;
            }
            continue;
        }
        if !is_silent {
            continue;
        }
        let received = activity.received();
        let is_uploading = async {
            tokio::time::sleep(LOOK).await;
            activity.has_backlog() && directory.dial(store).await.is_ok()
        };
        let is_alive = tokio::select! {
            biased;
            answered = has_a_word(&channel) => answered || activity.received() != received,
            true = is_uploading => {
                lane.upload_continues();
                true
            }
        };
        if is_alive {
            continue;
        }
        let why = format!("{store} does not answer, though its connection is open");
        info!(%store, waiting, "the store stands still: it gets no new requests");
        // First, so that what comes back from the queue does not dial it again.
        directory.failed(store, &why);
        lane.retire(&why);
    }
}

async fn has_a_word(channel: &Channel) -> bool {
    for _ in 0..WORDS {
        if answers(channel, WORD).await {
            return true;
        }
    }
    false
}
