//! A consumer of the SDK's [`ChangeFeed`]. It sometimes pauses, and sometimes crashes and resumes
//! from the timestamp up to which it has received all commits.

use futures::{FutureExt as _, StreamExt as _};
use quorate_client::change_feed::{ChangeFeed, FeedError, FeedEvent, FeedOptions};
use quorate_client::{Client, Timestamp};
use quorate_proto::KeyRange;
use quorate_tests::change_feed::FeedLog;

use super::probes::{MAX_PAUSE_MS, Probe, Waiting};
use crate::client::environment::SdkEnvironment;
use crate::client::host::SimHandle;
use crate::mutant::Mutant;

/// The reason why a consumer stops reading.
enum FeedEnd {
    Crashed,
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
        let environment = SdkEnvironment::new(&sim);
        environment.faults.lock().keeps_feed_routes = true;
        Self { sdk: environment.client(), sim, waiting: None }
    }

    /// Creates a consumer that has no faults of its own, and records its progress.
    pub(super) fn probe(sdk: Client, sim: SimHandle, waiting: Waiting) -> Self {
        Self { sdk, sim, waiting: Some(waiting) }
    }

    pub(super) async fn run(self, mutant: Option<Mutant>) {
        let mut log = self.new_log(0);
        loop {
            let end = self.consume(&mut log, mutant).await;
            log.discard_partial_commit();
            match end {
                Ok(FeedEnd::Crashed) => {}
                Ok(FeedEnd::Finished) => return self.sim.state().feeds.push(log),
                Err(FeedError::TooOld { safe_point }) if safe_point.as_u64() > log.position => {
                    self.sim.state().feeds.push(log);
                    log = self.new_log(self.sim.timestamp().await);
                }
                Err(error) if error.is_retryable() => self.sim.sleep(20).await,
                Err(error) => return self.sim.fail(format!("a feed failed with {error:?}")),
            }
        }
    }

    fn new_log(&self, after: u64) -> FeedLog {
        let (start, end) = if self.sim.once_in(3) { ("k001", "k004") } else { ("", "") };
        FeedLog::new(KeyRange::new(start, end), after)
    }

    async fn consume(
        &self,
        log: &mut FeedLog,
        mutant: Option<Mutant>,
    ) -> Result<FeedEnd, FeedError> {
        let options = FeedOptions::default()
            .after(Timestamp::from_u64(log.position))
            .previous_values(true)
            .buffer_bytes(if self.sim.once_in(3) { 1 } else { 64 << 10 });
        let mut feed = self.sdk.change_feed(log.range.clone(), options).await?;
        let mut last_ts = None;
        while last_ts.is_none_or(|last_ts| log.position < last_ts) {
            let event = match self.next_event(&mut feed).await.expect("a feed ends with an error") {
                Err(error) if error.is_retryable() => continue,
                event => event?,
            };
            let odds = if matches!(event, FeedEvent::Commit(_)) { 12 } else { 150 };
            if self.waiting.is_none() && self.sim.once_in(odds) {
                if mutant == Some(Mutant::FeedResumesAfterUnreadEvents) {
                    log.position = feed.position().as_u64();
                }
                return Ok(FeedEnd::Crashed);
            }
            log.record(event).unwrap_or_else(|violation| self.sim.fail(violation));
            if self.sim.is_stopped() && last_ts.is_none() {
                last_ts = Some(self.sim.timestamp().await);
            }
        }
        Ok(FeedEnd::Finished)
    }

    /// Returns the next event. If it has not arrived yet, may first pause or request a round.
    async fn next_event(&self, feed: &mut ChangeFeed) -> Option<Result<FeedEvent, FeedError>> {
        if let Some(event) = feed.next().now_or_never() {
            return event;
        }
        let Some(waiting) = &self.waiting else {
            if !self.sim.is_stopped() && self.sim.once_in(200) {
                self.sim.sleep(self.sim.random_below(4_000)).await;
            } else if self.sim.once_in(2) {
                self.sim.sleep(self.sim.random_below(40)).await;
                feed.trigger().request_round();
            }
            return feed.next().await;
        };
        // Only an event that was not read ahead during the last pause shows availability.
        let event = feed.next().await;
        if let Some(Ok(_)) = event {
            waiting.borrow_mut().remove(&Probe::Feed);
            if !self.sim.is_stopped() {
                self.sim.sleep(self.sim.random_below(MAX_PAUSE_MS)).await;
            }
            waiting.borrow_mut().insert(Probe::Feed, self.sim.now());
        }
        event
    }
}
