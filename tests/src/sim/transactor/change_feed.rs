//! A consumer of the change feed, which runs the SDK's [`FeedMerger`]. It sometimes pauses, and
//! sometimes crashes and resumes from the timestamp up to which it has received all commits.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::change_feed::{FeedEvent, FeedMerger, FeedOptions, NextRound};
use quorate_client::router::Route;
use quorate_client::{Client, simulation};
use quorate_proto::{KeyRange, StoreId, Tso, memcomparable};
use quorate_wire::change_feed::read_response::Result as ReadResult;

use super::probes::{MAX_PAUSE_MS, Probe, Waiting};
use crate::sim::client::environment::SdkEnvironment;
use crate::sim::client::host::{IoRequest, REQUEST_TIMEOUT, SimHandle};
use crate::sim::feed_checker::FeedLog;
use crate::sim::messages::Body;
use crate::sim::mutant::Mutant;

/// The reason why a consumer stops reading.
enum FeedEnd {
    Crashed,
    /// The feed has fallen behind the GC safe point.
    TooOld,
    /// The workload has stopped, and the feed has caught up.
    Finished,
}

pub(super) struct FeedConsumer {
    sdk: Client,
    sim: SimHandle,
    /// Set if the consumer measures availability.
    waiting: Option<Waiting>,
}

impl FeedConsumer {
    pub(super) fn new(sim: SimHandle) -> Self {
        Self { sdk: SdkEnvironment::new(&sim).client(), sim, waiting: None }
    }

    /// Creates a consumer that has no faults of its own, and records its progress.
    pub(super) fn probe(sdk: Client, sim: SimHandle, waiting: Waiting) -> Self {
        Self { sdk, sim, waiting: Some(waiting) }
    }

    pub(super) async fn run(self, mutant: Option<Mutant>) {
        let mut after = 0;
        loop {
            let (start, end) = if self.sim.once_in(3) { ("k001", "k004") } else { ("", "") };
            let mut log = FeedLog::new(KeyRange::new(start, end), after);
            let mut end = FeedEnd::Crashed;
            while matches!(end, FeedEnd::Crashed) {
                end = self.consume(&mut log, mutant).await;
                log.discard_partial_commit();
            }
            self.sim.state().feeds.push(log);
            if matches!(end, FeedEnd::Finished) {
                return;
            }
            after = self.sim.timestamp().await;
        }
    }

    async fn consume(&self, log: &mut FeedLog, mutant: Option<Mutant>) -> FeedEnd {
        let buffer_bytes = if self.sim.once_in(3) { 1 } else { 64 << 10 };
        let options = FeedOptions::default().previous_values(true).buffer_bytes(buffer_bytes);
        let ids = (0, self.sim.random_below(u64::MAX));
        let mut merger = FeedMerger::new(ids, log.range.clone(), Tso(log.position), options);
        let (mut last_ts, has_faults) = (u64::MAX, self.waiting.is_none());
        while log.position < last_ts {
            let resolved_before = merger.resolved_ts();
            let Some(routes) = self.covering_routes(&log.range).await else { continue };
            merger
                .set_routes(routes.iter().filter_map(|(_, it)| Some((&*it.region, it.target()?))));
            let to_ts = self.sim.timestamp().await;
            let requests = merger.start_round(Tso(to_ts), self.sim.once_in(4));
            let reads = requests.into_iter().map(|request| async {
                (
                    StoreId(request.store_id),
                    self.sim.io(IoRequest::Feed(request.into()), REQUEST_TIMEOUT).await,
                )
            });
            let (mut locks, mut failed_stores) = (Vec::new(), Vec::new());
            for (store, response) in join_all(reads).await {
                let result = if let Some(Body::FeedResponse { result: it, .. }) = response {
                    Some(*it)
                } else {
                    None
                };
                match result {
                    Some(ReadResult::Page(mut page)) => {
                        locks.append(&mut page.locks);
                        merger.add_page(store, page);
                    }
                    Some(ReadResult::SafePoint(at)) if at > log.position => return FeedEnd::TooOld,
                    // Usually keep the routes to a store that does not respond, so that reads also
                    // reach a leader that was deposed while it was paused.
                    None if has_faults && !self.sim.once_in(6) => {}
                    Some(ReadResult::Retry(_)) | None => failed_stores.push(store),
                    Some(other) => self.sim.fail(format!("a feed failed with {other:?}")),
                }
            }
            let stale = routes.iter().filter(|(_, route)| {
                route.target().is_none_or(|peer| failed_stores.contains(&peer.store))
            });
            join_all(
                stale.map(|(key, _)| {
                    simulation::refresh_txn_route(&self.sdk, key.clone(), Tso(to_ts))
                }),
            )
            .await;
            let pushed = match mutant == Some(Mutant::FeedPassesLocks) {
                true => locks.iter().map(|lock| Tso(lock.lock_version)).collect(),
                false => simulation::resolve_or_push(&self.sdk, locks, Tso(to_ts)).await,
            };
            for start in pushed {
                merger.on_pushed(start, Tso(to_ts));
            }
            for event in merger.take_events() {
                if has_faults
                    && self.sim.once_in(if matches!(event, FeedEvent::Commit(_)) {
                        12
                    } else {
                        150
                    })
                {
                    if mutant == Some(Mutant::FeedResumesAfterUnreadEvents) {
                        log.position = merger.resolved_ts().0;
                    }
                    return FeedEnd::Crashed;
                }
                log.record(event).unwrap_or_else(|violation| self.sim.fail(violation));
            }
            if self.sim.is_stopped() {
                last_ts = last_ts.min(to_ts);
            }
            if let Some(waiting) = &self.waiting
                && merger.resolved_ts() > resolved_before
            {
                waiting.borrow_mut().remove(&Probe::Feed);
                if merger.next_round() != NextRound::Now {
                    self.sim.sleep(self.sim.random_below(MAX_PAUSE_MS)).await;
                }
                waiting.borrow_mut().insert(Probe::Feed, self.sim.now());
            } else if merger.next_round() != NextRound::Now {
                let longest_ms = if has_faults && self.sim.once_in(100) { 4_000 } else { 40 };
                self.sim.sleep(self.sim.random_below(longest_ms)).await;
            }
        }
        FeedEnd::Finished
    }

    /// Returns the routes of `range`, each with its first key, or `None` if placement is down.
    async fn covering_routes(&self, range: &KeyRange) -> Option<Vec<(Bytes, Arc<Route>)>> {
        let (mut routes, mut key) = (Vec::new(), range.start.clone());
        loop {
            let route = simulation::txn_route(&self.sdk, &key).await.ok()?;
            let end = memcomparable::decode(&route.region.range.end).unwrap_or_default();
            routes.push((std::mem::replace(&mut key, end.into()), route));
            if key.is_empty() || !range.contains(&key) {
                return Some(routes);
            }
        }
    }
}
