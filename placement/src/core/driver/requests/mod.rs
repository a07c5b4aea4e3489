//! The leader's request handlers: for clients ([`routes`], [`tso`]), stores ([`stores`]), other
//! placement members ([`group`]) and administrators ([`regions`], `admin`).
//!
//! Most request types are the protobuf messages themselves. Each implements
//! [`LeaderRequest`](super::LeaderRequest) with all its logic; the gRPC services only forward
//! requests. An administrative change implements [`once::AdminChange`] instead.

mod admin;
pub mod audit;
pub mod backups;
mod clocks;
mod conditions;
mod convert;
mod deadlocks;
mod explain;
pub mod gc_holds;
pub mod group;
mod history;
pub mod key_lookup;
mod keyspaces;
mod learners;
mod nodes;
pub mod once;
pub mod passwords;
pub mod pre_split;
pub mod query;
mod quotas;
pub mod readiness;
mod recovery;
pub mod regions;
pub mod resilience;
mod roles;
pub mod routes;
mod rules;
mod safe_points;
mod scatter;
pub mod stores;
mod traffic;
pub mod tso;
pub mod upgrade;

use std::time::Duration;

pub use self::explain::event;
use super::refusal::PlacementRefusal;
use super::{LeaderContext, RequestStep};

/// The result of evaluating a request.
type RequestResult<R> =
    Result<RequestStep<<R as super::LeaderRequest>::Response>, PlacementRefusal>;

/// The polling interval while waiting for replication.
const REPLICATION_POLL: Duration = Duration::from_millis(20);
/// How long a response waits for replication.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The polling interval while waiting for stores. A store report that changes a region's routing
/// information wakes the waiting requests earlier.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl LeaderContext<'_> {
    fn cluster_id(&self) -> u64 {
        self.state.cluster().map_or(0, |cluster| cluster.id)
    }

    /// Returns the timestamp oracle's physical time. No issued timestamp is ahead of it.
    pub(super) fn clock_ms(&mut self) -> u64 {
        self.oracle.lock().clock_ms(self.at)
    }

    /// Refuses a request for another cluster; 0 matches any cluster.
    fn check_cluster(&self, theirs: u64) -> Result<(), PlacementRefusal> {
        let ours = self.cluster_id();
        if theirs != 0 && theirs != ours {
            return Err(PlacementRefusal::wrong_cluster(theirs, ours));
        }
        Ok(())
    }

    /// Completes once events are replicated, or after a timeout; they stay queued either way.
    fn when_durable(&self, is_durable: bool) -> RequestStep<()> {
        match is_durable || self.waited >= REPLICATION_TIMEOUT {
            true => RequestStep::Response(()),
            false => RequestStep::Wait(REPLICATION_POLL),
        }
    }
}
