//! Issues timestamps without the driver (`docs/design/placement.md#threads`).
//!
//! Every transaction waits for a timestamp, and one step of the driver can take tens of
//! milliseconds in a large cluster. So the driver shares its oracle, and publishes the little else
//! that a timestamp depends on. The [`TimestampIssuer`] then serves the common case on any thread.
//! Whatever must wait or fail is left to a [`LeaderCall`](super::LeaderCall), which uses the same
//! oracle.
//!
//! The published values may be one step old, and none of them is needed for safety. Timestamps are
//! unique because the oracle stays below its replicated ceiling. They are in real-time order because
//! the lease is checked before and after each allocation.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_consensus::time::Instant;
use quorate_consensus::view::GroupView;
use quorate_proto::Term;

use super::PlacementDriver;
use super::majority_clock::ClockCorrection;
use super::requests::tso::Timestamps;
use crate::core::leader::oracle::{ClockReading, GrantedTimestamp, TimestampOracle};
use crate::core::replicated::state::ClusterState;

/// Serves timestamps while this member leads and holds its lease.
#[derive(Debug)]
pub struct TimestampIssuer {
    view: Arc<GroupView>,
    /// Locked before the oracle.
    published: Mutex<Option<Published>>,
}

/// The response of a [`TimestampIssuer`].
#[derive(Debug)]
pub struct IssuedTimestamps {
    /// The id of the cluster.
    pub cluster_id: u64,
    /// The highest timestamp for each count of the request.
    pub granted: Vec<GrantedTimestamp>,
}

/// What a serving leader has published.
#[derive(Debug)]
struct Published {
    term: Term,
    cluster_id: u64,
    era_tag: Option<u32>,
    clock: ClockCorrection,
    oracle: Arc<Mutex<TimestampOracle>>,
    /// Whether a request has relied on the lease since then.
    has_used_lease: bool,
}

impl TimestampIssuer {
    pub(super) fn new(view: Arc<GroupView>) -> Self {
        Self { view, published: Mutex::default() }
    }

    /// Returns whether this member was serving as the leader at the driver's last step.
    pub fn is_serving(&self) -> bool {
        let term = self.published.lock().as_ref().map(|published| published.term);
        term.is_some() && term == self.view.led_term()
    }

    /// Serves a request, or returns `None` if the driver must handle it. `clock` reads the local
    /// clocks.
    pub fn issue(
        &self,
        request: &Timestamps,
        clock: impl Fn() -> ClockReading,
    ) -> Option<IssuedTimestamps> {
        let before = clock();
        let lease = self.view.leadership_lease(before.now)?;
        let issued = self.allocate(request, before)?;
        self.view.still_holds(lease, clock().now).then_some(issued)
    }

    /// Returns the percentage of timestamps that is used up, or 0 unless this member is serving.
    pub fn used_percent(&self, now: Instant) -> u32 {
        self.published.lock().as_ref().map_or(0, |it| it.oracle.lock().used_percent(now))
    }

    fn allocate(&self, request: &Timestamps, at: ClockReading) -> Option<IssuedTimestamps> {
        let mut published = self.published.lock();
        // The lease of a later term says nothing about this oracle.
        let published = published.as_mut().filter(|it| Some(it.term) == self.view.led_term())?;
        published.has_used_lease = true;
        let at = published.clock.apply(at);
        let mut oracle = published.oracle.lock();
        if !request.delay(&oracle, at).is_zero() {
            return None;
        }
        let granted = request.allocate(&mut oracle, published.era_tag, at).ok()?;
        Some(IssuedTimestamps { cluster_id: published.cluster_id, granted })
    }
}

impl PlacementDriver {
    /// Returns the issuer of this member, which outlasts its terms.
    pub fn timestamps(&self) -> &Arc<TimestampIssuer> {
        &self.issuer
    }

    /// Updates the issuer, and renews the lease on its behalf.
    pub(super) fn publish_to_issuer(&mut self, state: &ClusterState, now: Instant) {
        let session = self.session.as_ref().filter(|_| self.is_leader());
        let published = session.map(|session| Published {
            term: session.leader.term(),
            cluster_id: state.cluster().map_or(0, |cluster| cluster.id),
            era_tag: state.era_tag(),
            clock: self.clock.correction(),
            oracle: Arc::clone(&session.oracle),
            has_used_lease: false,
        });
        let previous = std::mem::replace(&mut *self.issuer.published.lock(), published);
        if previous.is_some_and(|previous| previous.has_used_lease) {
            self.lease(now);
        }
    }
}
