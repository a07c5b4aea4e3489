//! Reads from any replica that is fresh enough, without asking anybody.
//!
//! A replica is as fresh as the newest claim of its leader that it has caught up with
//! ([`GroupView::closed_timestamp`]); where its group slept, as fresh as the beats then said
//! ([`StoreLiveness`]). How old that is, two clocks tell, and the greater age counts: placement's,
//! which may be ahead of what this store believes by as much as an answer takes, so its latest
//! possible reading is taken; and the local one, since it was heard. So a clock that jumps at
//! placement hides no more than the time for which the claim was on its way.
//!
//! [`GroupView::closed_timestamp`]: quorate_consensus::view::GroupView::closed_timestamp
//! [`StoreLiveness`]: quorate_consensus::liveness::StoreLiveness

use std::time::Duration;

use quorate_consensus::liveness::{Vouched, agreed};
use quorate_consensus::time::Instant;
use quorate_consensus::view::{ClosedTimestamp, Quiesced};
use quorate_proto::{NodeId, Role};
use quorate_wire::kvrpcpb::Context;

use super::{Admitted, AdmittedRead, Grant, ReadPath, RegionError};

/// What the age of a replica is told by.
pub struct StaleClock<'a> {
    /// The local clock.
    pub now: Instant,
    /// Placement's clock (ms), never behind it; 0 where it is not known.
    pub latest_ms: u64,
    /// What beats say of a group that slept here then.
    pub vouched: &'a dyn Fn(Quiesced) -> Option<Vouched>,
}

impl ReadPath {
    /// Admits a read from this replica if it is not older than `bound`.
    ///
    /// # Errors
    /// [`RegionError::DataIsNotReady`] where it is, or cannot tell; otherwise what the client must
    /// look up again.
    pub fn admit_stale(
        &self,
        context: &Context,
        bound: Duration,
        clock: &StaleClock<'_>,
    ) -> Result<AdmittedRead, RegionError> {
        let admitted = self.directory.admit(context)?;
        let closed = closed_timestamp(&admitted, clock);
        if closed.time_ms == 0 || clock.latest_ms == 0 {
            return Err(too_old(&admitted, 0));
        }
        let by_placement = Duration::from_millis(clock.latest_ms.saturating_sub(closed.time_ms));
        let age = by_placement.max(clock.now.since(closed.heard));
        match bound.checked_sub(age) {
            Some(left) => Ok(AdmittedRead::new(admitted, Grant::Fresh(clock.now + left))),
            None => Err(too_old(&admitted, closed.time_ms)),
        }
    }
}

fn closed_timestamp(admitted: &Admitted, clock: &StaleClock<'_>) -> ClosedTimestamp {
    let (closed, quiesced) = admitted.local.view().age();
    if quiesced.until == 0 {
        return closed;
    }
    let Some(vouched) = (clock.vouched)(quiesced) else { return closed };
    let voters = admitted.region.peers.iter().filter(|peer| peer.role == Role::Voter);
    let voters: Vec<NodeId> = voters.map(|peer| peer.store.into()).collect();
    let time_ms = agreed(&vouched.times, &voters);
    if time_ms > closed.time_ms {
        ClosedTimestamp { time_ms, heard: vouched.heard }
    } else {
        closed
    }
}

pub(super) fn too_old(admitted: &Admitted, fresh_ms: u64) -> RegionError {
    let (region, peer) = (admitted.region.id, admitted.local.peer());
    RegionError::DataIsNotReady { region, peer, fresh_ms }
}
