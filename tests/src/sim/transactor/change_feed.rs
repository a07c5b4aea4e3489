//! A consumer of the change feed, which runs the SDK's [`FeedMerger`]. It sometimes pauses, and
//! sometimes crashes and resumes from the timestamp up to which it has received all commits.

use futures::future::join_all;
use quorate_client::change_feed::{FeedEvent, FeedMerger, FeedOptions, NextRound};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::{KeyRange, StoreId, Tso};

use super::client::TxnClient;
use super::routes::CachedRegion;
use super::{IoRequest, IoResult};
use crate::sim::feed_checker::FeedLog;
use crate::sim::mutant::Mutant;

/// The reason why a consumer stops reading.
enum FeedEnd {
    Crashed,
    /// The feed has fallen behind the GC safe point.
    TooOld,
    /// The workload has stopped, and the feed has caught up.
    Finished,
}

impl TxnClient {
    pub(super) async fn follow_feed(self, mutant: Option<Mutant>) {
        let mut after = 0;
        loop {
            let (start, end) = if self.sim.once_in(3) { ("k001", "k004") } else { ("", "") };
            let mut log = FeedLog::new(KeyRange::new(start, end), after);
            let mut end = FeedEnd::Crashed;
            while matches!(end, FeedEnd::Crashed) {
                end = self.consume(&mut log, mutant).await;
                log.discard_partial_commit();
            }
            self.sim.0.borrow_mut().feeds.push(log);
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
        let (mut routes, mut last_ts) = (Vec::new(), u64::MAX);
        while log.position < last_ts {
            if routes.is_empty() {
                routes = self.covering_routes(&log.range).await;
                merger.set_routes(routes.iter().map(|it| (&it.region, it.target(&self.sim))));
            }
            let to_ts = self.sim.timestamp().await;
            let requests = merger.start_round(Tso(to_ts), self.sim.once_in(4));
            let reads = requests.into_iter().map(|request| async {
                (StoreId(request.store_id), self.sim.io(IoRequest::Feed(request.into())).await)
            });
            let mut locks = Vec::new();
            for (store, response) in join_all(reads).await {
                let result = if let IoResult::Feed(it) = response { Some(*it) } else { None };
                match result {
                    Some(ReadResult::Page(mut page)) => {
                        locks.append(&mut page.locks);
                        merger.add_page(store, page);
                    }
                    Some(ReadResult::SafePoint(at)) if at > log.position => return FeedEnd::TooOld,
                    // Usually keep the routes to a store that does not respond, so that reads also
                    // reach a leader that was deposed while it was paused.
                    None if !self.sim.once_in(6) => {}
                    Some(ReadResult::Retry(_)) | None => {
                        routes.drain(..).for_each(|route| self.routes.forget(&route.region));
                    }
                    Some(other) => self.fail(format!("a feed failed with {other:?}")),
                }
            }
            for lock in locks {
                if mutant == Some(Mutant::FeedPassesLocks)
                    || self.resolve_for_read(&lock, to_ts).await.is_some()
                {
                    merger.on_pushed(Tso(lock.lock_version), Tso(to_ts));
                }
            }
            for event in merger.take_events() {
                if self.sim.once_in(if matches!(event, FeedEvent::Commit(_)) { 12 } else { 150 }) {
                    if mutant == Some(Mutant::FeedResumesAfterUnreadEvents) {
                        log.position = merger.resolved_ts().0;
                    }
                    return FeedEnd::Crashed;
                }
                log.record(event).unwrap_or_else(|violation| self.fail(violation));
            }
            if self.sim.0.borrow().stopped {
                last_ts = last_ts.min(to_ts);
            }
            if merger.next_round() != NextRound::Now {
                let longest_ms = if self.sim.once_in(100) { 4_000 } else { 40 };
                self.sim.sleep(self.sim.random_below(longest_ms)).await;
            }
        }
        FeedEnd::Finished
    }

    async fn covering_routes(&self, range: &KeyRange) -> Vec<CachedRegion> {
        let (mut routes, mut key) = (Vec::new(), range.start.to_vec());
        loop {
            let route = self.routes.find(&self.sim, &key).await;
            key = route.end();
            routes.push(route);
            if key.is_empty() || !range.contains(&key) {
                return routes;
            }
        }
    }
}
