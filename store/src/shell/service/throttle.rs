//! Pauses the request stream of a background client, such as a backup, according to its
//! [`BackgroundThrottle`].

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_consensus::shell::clock;
use quorate_server::machine::Machine;
use tokio::time::Sleep;

use super::RequestHandler;
use crate::core::request::background_throttle::BackgroundThrottle;

/// The throttle of one stream.
pub(super) struct StreamThrottle {
    policy: BackgroundThrottle,
    /// Number of responses sent on this stream.
    own_responses: u64,
    pause: Option<Pin<Box<Sleep>>>,
}

impl StreamThrottle {
    pub(super) fn new(handler: &RequestHandler, percent: u8) -> Self {
        let policy =
            BackgroundThrottle::new(percent, Machine::current().cores as u32, store_load(handler));
        Self { policy, own_responses: 0, pause: None }
    }

    /// Returns `Ready` if the stream may read further requests.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }

    pub(super) fn on_request(&mut self) {
        self.policy.on_request(clock::now());
    }

    /// Records that `responses` responses are sent. `has_pending` is true if requests are still
    /// pending.
    pub(super) fn on_responses(
        &mut self,
        handler: &RequestHandler,
        responses: usize,
        has_pending: bool,
    ) {
        let now = clock::now();
        self.own_responses += responses as u64;
        self.policy.on_response(
            now,
            store_load(handler).saturating_sub(self.own_responses),
            has_pending,
        );
        let pause = self.policy.required_pause(now);
        self.pause = (!pause.is_zero()).then(|| Box::pin(tokio::time::sleep(pause)));
        handler.metrics.background_pauses.add(self.pause.is_some().into());
    }
}

/// Returns a counter of the store's load. It includes applied entries, so that the store's work as
/// a follower counts too: writes on other stores wait for that work.
fn store_load(handler: &RequestHandler) -> u64 {
    handler.metrics.operations() + handler.raft.applied_entries()
}
