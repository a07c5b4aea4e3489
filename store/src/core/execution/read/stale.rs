//! Stale reads: any sufficiently fresh replica serves them without contacting another process.
//!
//! A replica is as fresh as the latest closed timestamp from its leader that it has caught up with
//! ([`GroupView::closed_timestamp`]). It has applied every write acknowledged up to that time. For
//! a quiescent (hibernated) group, liveness heartbeats between stores advance that timestamp
//! ([`StoreLiveness`]). The timestamp's age is the greater of two values: its distance from the
//! upper bound of placement's clock, and the local time since it was received. The second value
//! does not depend on placement's clock, so even if that clock jumps, the age is underestimated by
//! at most the timestamp's time in transit.
//!
//! [`GroupView::closed_timestamp`]: quorate_consensus::view::GroupView::closed_timestamp
//! [`StoreLiveness`]: quorate_consensus::liveness::StoreLiveness

use std::time::Duration;

use quorate_consensus::liveness::quiescence::QuiescentPeriod;
use quorate_consensus::liveness::{QuiescenceProof, quorum_time};
use quorate_consensus::time::Instant;
use quorate_consensus::view::ClosedTimestamp;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::{NodeId, Role};

use super::{AdmittedRead, AdmittedRegion, ReadGuarantee, ReadPath, RegionError};

/// The inputs for computing a replica's staleness.
pub struct StaleClock<'a> {
    /// The local clock.
    pub now: Instant,
    /// An upper bound of placement's clock in milliseconds, or 0 if unknown.
    pub latest_ms: u64,
    /// Returns the times up to which liveness heartbeats confirm that a group stayed quiescent.
    pub quiescence_proof: &'a dyn Fn(QuiescentPeriod) -> Option<QuiescenceProof>,
}

impl ReadPath {
    /// Admits a read from this replica if its staleness is at most `bound`.
    ///
    /// # Errors
    /// Returns [`RegionError::DataIsNotReady`] if the staleness is greater or unknown, or another
    /// region error if the client's route is stale.
    pub fn admit_stale(
        &self,
        context: &Context,
        bound: Duration,
        clock: &StaleClock<'_>,
    ) -> Result<AdmittedRead, RegionError> {
        let admitted = self.directory.admit(context)?;
        let closed = closed_timestamp(&admitted, clock);
        if closed.time_ms == 0 || clock.latest_ms == 0 {
            return Err(data_not_ready(&admitted, 0));
        }
        let by_placement = Duration::from_millis(clock.latest_ms.saturating_sub(closed.time_ms));
        let age = by_placement.max(clock.now.since(closed.received_at));
        match bound.checked_sub(age) {
            Some(left) => Ok(AdmittedRead::new(admitted, ReadGuarantee::Fresh(clock.now + left))),
            None => Err(data_not_ready(&admitted, closed.time_ms)),
        }
    }
}

fn closed_timestamp(admitted: &AdmittedRegion, clock: &StaleClock<'_>) -> ClosedTimestamp {
    let (closed, quiesced) = admitted.local.view().staleness();
    if quiesced.until == 0 {
        return closed;
    }
    let Some(proof) = (clock.quiescence_proof)(quiesced) else { return closed };
    let voters = admitted.region.peers.iter().filter(|peer| peer.role == Role::Voter);
    let voters: Vec<NodeId> = voters.map(|peer| peer.store.into()).collect();
    let time_ms = quorum_time(&proof.times, &voters);
    if time_ms > closed.time_ms {
        ClosedTimestamp { time_ms, received_at: proof.received_at }
    } else {
        closed
    }
}

pub(super) fn data_not_ready(admitted: &AdmittedRegion, fresh_ms: u64) -> RegionError {
    let (region, peer) = (admitted.region.id, admitted.local.peer());
    RegionError::DataIsNotReady { region, peer, fresh_ms }
}
