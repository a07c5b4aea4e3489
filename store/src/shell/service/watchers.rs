//! Serves the long polls of watches. Each watched region has one task, which works in rounds: a
//! round responds to those pending polls ([`WatchPolls`]) that have changes or have timed out.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use quorate_budgets::{Budget, Reservation};
use quorate_consensus::api::RaftRefusal;
use quorate_consensus::shell::clock;
use quorate_proto::RegionId;
use tokio::sync::{Semaphore, mpsc};

use super::RequestHandler;
use crate::core::execution::read::{WatchPoll, WatchPolls};
use crate::core::execution::result::RequestFailure;
use crate::shell::in_flight::budget::{ResponseQuota, share_name};
use crate::shell::in_flight::token::{RequestToken, WaitOutcome};

/// A pending poll's completion handle, its connection's response quota, and its permit from the
/// limit on pending polls.
type Poller = (RequestToken, ResponseQuota, Reservation);
type QueuedPoll = (Box<WatchPoll>, Poller);

/// The channels to the per-region tasks, and the limits that those tasks share.
pub(super) struct Watchers {
    regions: Mutex<HashMap<RegionId, mpsc::UnboundedSender<QueuedPoll>>>,
    permits: Budget,
    round_permits: Semaphore,
}

impl Watchers {
    /// Limits pending polls to half of the store's limit of `requests`.
    pub(super) fn new(requests: usize) -> Self {
        let permits = Budget::halving(requests.div_ceil(2));
        Self {
            regions: Mutex::default(),
            permits,
            round_permits: Semaphore::new(crate::config::background_tasks()),
        }
    }
}

impl RequestHandler {
    pub(super) fn poll_feed(
        self: &Arc<Self>,
        poll: Box<WatchPoll>,
        token: RequestToken,
        quota: Option<&ResponseQuota>,
    ) {
        let caller = quota.and_then(|quota| share_name(quota.outbox()?.caller()));
        let Some(permit) = self.watchers.permits.share_of(caller.as_deref()).try_acquire(1) else {
            let reason = "too many watchers: the limit is half of this store's `limits.requests`, \
                          and with roles each caller has a share of it";
            return token.complete(WaitOutcome::Refused(RaftRefusal::Busy { reason }));
        };
        let quota = quota.cloned().unwrap_or_else(|| self.budget.quota(None));
        let (region, mut regions) = (poll.region(), self.watchers.regions.lock());
        let task = regions.entry(region).or_insert_with(|| {
            let (task, arrivals) = mpsc::unbounded_channel();
            self.runtime.spawn(Arc::clone(self).serve_feed(region, arrivals));
            task
        });
        // If the process is exiting, dropping the token completes the request.
        let _ = task.send((poll, (token, quota, permit)));
    }

    async fn serve_feed(
        self: Arc<Self>,
        region: RegionId,
        mut arrivals: mpsc::UnboundedReceiver<QueuedPoll>,
    ) {
        let mut polls = WatchPolls::<Poller>::default();
        loop {
            let round_permit = self.watchers.round_permits.acquire().await;
            let (handler, now) = (Arc::clone(&self), clock::now());
            while let Ok((poll, poller)) = arrivals.try_recv() {
                polls.push(poll, poller, now);
            }
            let round = self.runtime.spawn_blocking(move || {
                let (mut streams, now) = (Vec::new(), clock::now());
                let next =
                    polls.run_round(&handler.reads, now, |(token, quota, _permit), mut result| {
                        if let Err(RequestFailure::Engine(error)) = &result {
                            handler.fatal.report_engine_error(error);
                        }
                        handler.budget.charge(&mut result, &quota);
                        streams.extend(
                            token.complete_without_wake(WaitOutcome::Completed(Box::new(result))),
                        );
                    });
                streams.iter().for_each(|stream| stream.wake());
                (polls, next)
            });
            let Ok((waiting, next)) = round.await else { return };
            polls = waiting;
            drop(round_permit);
            tokio::time::sleep(next.pause).await;
            let Some(latest) = next.deadline else {
                // New polls are sent under this lock, so none can arrive while the task is removed.
                let mut regions = self.watchers.regions.lock();
                if arrivals.is_empty() {
                    return drop(regions.remove(&region));
                }
                continue;
            };
            let Some(local) = self.directory.get(region) else { continue };
            let changed = poll_fn(|cx| {
                local.raw().wake_on_change(cx.waker());
                if local.raw().revision() >= next.revision {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep(latest.since(clock::now())) => {}
                Some((poll, poller)) = arrivals.recv() => polls.push(poll, poller, clock::now()),
            }
        }
    }
}
