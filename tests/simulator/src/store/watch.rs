//! Serves watch long-polls in a simulated store.

use quorate_proto::RegionId;
use quorate_store::core::execution::read::WatchPoll;

use super::StoreRole;
use super::serving::{ServingJob, SimCaller};
use crate::event_queue::MS;
use crate::process::role::Host;

/// The interval between passes over a region's waiting polls, long enough for several polls to
/// share one.
const PASS_INTERVAL: u64 = 60 * MS;

impl StoreRole {
    pub(super) fn poll_feed(
        &mut self,
        poll: Box<WatchPoll>,
        caller: SimCaller,
        host: &mut Host<'_>,
    ) {
        let region = poll.region();
        if !self.polls.contains_key(&region) {
            self.schedule(ServingJob::WatchRound(region), host);
        }
        self.polls.entry(region).or_default().push(poll, caller, host.now);
    }

    pub(super) fn serve_feed(&mut self, region: RegionId, host: &mut Host<'_>) {
        let Some(mut polls) = self.polls.remove(&region) else { return };
        let next = polls.run_round(&self.reads, host.now, |caller, response| {
            self.respond(caller, response, host)
        });
        if next.deadline.is_some() {
            self.polls.insert(region, polls);
            self.schedule_after(PASS_INTERVAL, ServingJob::WatchRound(region), host);
        }
    }
}
