//! Pauses the stream of a background client according to its [`BackgroundQuota`].

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use quorate_consensus::node::clock;
use tokio::time::Sleep;

use super::Serving;
use crate::config::CORES;
use crate::core::quota::BackgroundQuota;

/// The throttle of one stream.
pub(super) struct StreamThrottle {
    quota: BackgroundQuota,
    /// Number of responses sent on this stream.
    own: u64,
    pause: Option<Pin<Box<Sleep>>>,
}

impl StreamThrottle {
    pub(super) fn new(serving: &Serving, percent: u8) -> Self {
        let quota = BackgroundQuota::new(percent, *CORES as u32, work(serving));
        Self { quota, own: 0, pause: None }
    }

    /// Returns `Ready` if the stream may read further requests.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }

    pub(super) fn began(&mut self) {
        self.quota.began(clock::now());
    }

    /// Records that `answers` responses are sent. `more` is true if requests are still pending.
    pub(super) fn answered(&mut self, serving: &Serving, answers: usize, more: bool) {
        let now = clock::now();
        self.own += answers as u64;
        self.quota.answered(now, work(serving).saturating_sub(self.own), more);
        let pause = self.quota.pause(now);
        self.pause = (!pause.is_zero()).then(|| Box::pin(tokio::time::sleep(pause)));
        serving.metrics.background_pauses.fetch_add(self.pause.is_some().into(), Ordering::Relaxed);
    }
}

/// Returns a counter of the store's load. It includes applied entries, because writes also wait for
/// followers.
fn work(serving: &Serving) -> u64 {
    serving.metrics.operations() + serving.raft.applied_entries()
}
