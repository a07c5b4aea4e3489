//! A raw client's response handling: region cache updates and retries.

use std::sync::Arc;

use quorate_proto::Region;
use quorate_store::core::RegionError;

use super::{SimClient, SimRoute};
use crate::sim::cx::SimContext;
use crate::sim::event_queue::MS;
use crate::sim::messages::{OpFailure, OpOutput, PdReply};

impl SimClient {
    /// Handles a response from placement.
    pub(crate) fn placement_reply(
        &mut self,
        call: u64,
        placement_reply: PdReply,
        cx: &mut SimContext,
    ) {
        if call != self.calls {
            return;
        }
        match placement_reply {
            PdReply::Region(Some((region, leader))) => {
                let id = region.id;
                self.cache_region(Arc::new(region));
                if let Some(route) = self.routes.get_mut(&id)
                    && route.leader.is_none()
                {
                    route.leader = leader;
                }
            }
            PdReply::NotLeader(Some(leader)) => self.placement = leader,
            PdReply::NotLeader(None) | PdReply::Refused(_) => {
                self.placement = cx.next_member(self.placement);
            }
            PdReply::Region(None)
            | PdReply::Joined { .. }
            | PdReply::Orders(_)
            | PdReply::Ids(_)
            | PdReply::Timestamp(_)
            | PdReply::Deadlock(_)
            | PdReply::MemberJoined { .. }
            | PdReply::Done => {}
        }
        self.retry_after(10 * MS, cx);
    }

    fn cache_region(&mut self, region: Arc<Region>) {
        let newer = |route: &SimRoute| {
            route.region.range.overlaps(&region.range)
                && route.region.epoch.version > region.epoch.version
        };
        if self.routes.values().any(newer) {
            return;
        }
        let leader = self.routes.get(&region.id).and_then(|route| route.leader);
        self.routes.retain(|_, route| !route.region.range.overlaps(&region.range));
        self.routes.insert(region.id, SimRoute { region, leader });
    }

    /// Handles a response from a store.
    pub(crate) fn on_response(
        &mut self,
        call: u64,
        result: Result<OpOutput, OpFailure>,
        cx: &mut SimContext,
    ) {
        let Some(current) = &mut self.current else { return };
        let Some(attempt) = current.in_flight.take_if(|attempt| attempt.call == call) else {
            return;
        };
        if let Err(failure) = &result {
            cx.note(format_args!("client {} is refused: {failure:?}", self.number));
        }
        let region_error = match result {
            Ok(output) => {
                if !current.follower
                    && let Some(route) = self.routes.get_mut(&attempt.region.id)
                {
                    route.leader = Some(attempt.peer);
                }
                return self.complete(output, cx);
            }
            Err(OpFailure::Undetermined) => return self.end(cx),
            Err(OpFailure::Unreachable) => {
                self.unreachable_attempts += 1;
                if self.unreachable_attempts.is_multiple_of(10) {
                    // Look the region up again: all its cached peers may have been removed.
                    self.routes.remove(&attempt.region.id);
                } else if let Some(route) = self.routes.get_mut(&attempt.region.id) {
                    route.leader = None;
                }
                return self.retry_after(20 * MS, cx);
            }
            Err(OpFailure::Region(region_error)) => region_error,
        };
        let id = attempt.region.id;
        match region_error {
            // Another store may be healthier and become the leader.
            RegionError::NoQuorum { .. } | RegionError::DiskFull { .. } => {
                if let Some(route) = self.routes.get_mut(&id) {
                    route.leader = None;
                }
                self.retry_after(25 * MS, cx);
            }
            RegionError::NotLeader { leader, .. } => {
                if let Some(route) = self.routes.get_mut(&id) {
                    route.leader = leader.filter(|leader| leader.id != attempt.peer.id);
                }
                let pause = if self.follows_leader() { 10 * MS } else { 25 * MS };
                self.retry_after(pause, cx);
            }
            RegionError::EpochNotMatch { current } => {
                for region in current {
                    self.cache_region(region);
                }
                self.retry_after(5 * MS, cx);
            }
            RegionError::StoreNotMatch { .. }
            | RegionError::RegionNotFound(_)
            | RegionError::MismatchPeer { .. }
            | RegionError::KeyNotInRegion { .. } => {
                self.routes.remove(&id);
                self.retry_after(20 * MS, cx);
            }
            // Fall back to a linearizable read, as the SDK does.
            RegionError::DataIsNotReady { .. } => {
                (current.stale_ms, current.follower) = (0, false);
                self.retry_after(5 * MS, cx);
            }
            RegionError::NotInitialized(_)
            | RegionError::StaleCommand
            | RegionError::Busy(_)
            | RegionError::Merging(_)
            | RegionError::ReadNotReady(_) => self.retry_after(20 * MS, cx),
            error @ (RegionError::EntryTooLarge { .. }
            | RegionError::ResponseTooLarge { .. }
            | RegionError::EmptyKey
            | RegionError::TooManyItems { .. }
            | RegionError::OperationIdOutOfWindow { .. }
            | RegionError::NoOperationIds
            | RegionError::BadSplit { .. }
            | RegionError::BadMerge { .. }
            | RegionError::BadPeers { .. }) => {
                let client = self.number;
                cx.checks.fail(|| format!("client {client} got an unexpected error: {error}"));
            }
        }
    }
}
