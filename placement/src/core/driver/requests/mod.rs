//! The leader's request handlers: for clients ([`routes`], [`tso`]), stores ([`stores`]), other
//! placement members ([`group`]) and administrators ([`regions`], `admin`).
//!
//! Most request types are the protobuf messages themselves. Each implements
//! [`LeaderRequest`](super::LeaderRequest) with all its logic; the gRPC services only forward
//! requests.

mod admin;
pub mod audit;
mod conditions;
mod convert;
mod deadlocks;
mod explain;
pub mod gc_holds;
pub mod group;
mod history;
pub mod key_lookup;
mod keyspaces;
pub mod pre_split;
pub mod query;
mod recovery;
pub mod regions;
pub mod resilience;
mod roles;
pub mod routes;
mod safe_points;
mod scatter;
pub mod stores;
mod traffic;
pub mod tso;
pub mod upgrade;

use std::time::Duration;

use quorate_consensus::time::Instant;

pub use self::explain::event;
use super::refusal::PlacementRefusal;
use super::{LeaderContext, RequestStep};
use crate::core::changes::operators::OperatorError;
use crate::core::leader::Leader;
use crate::core::replicated::state::ClusterState;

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
        self.oracle.clock_ms(self.at)
    }

    /// Refuses a request for another cluster; 0 matches any cluster.
    fn check_cluster(&self, theirs: u64) -> Result<(), PlacementRefusal> {
        let ours = self.cluster_id();
        if theirs != 0 && theirs != ours {
            return Err(PlacementRefusal::wrong_cluster(theirs, ours));
        }
        Ok(())
    }

    /// Starts an operator exactly once, and completes when it is replicated or has ended.
    fn start_operator(
        &mut self,
        begin: impl FnOnce(&mut Leader, &ClusterState, Instant) -> Result<u64, OperatorError>,
    ) -> Result<RequestStep<u64>, PlacementRefusal> {
        let id = match *self.side_effect_id {
            Some(id) => id,
            None => *self.side_effect_id.insert(begin(self.leader, self.state, self.at.now)?),
        };
        let is_durable = id == 0
            || self.state.operators().contains_key(&id)
            || self.leader.operator(id).is_none();
        Ok(self.when_durable(is_durable).map(|()| id))
    }

    /// Completes once a change is replicated, or after a timeout; the change continues either way.
    fn when_durable(&self, is_durable: bool) -> RequestStep<()> {
        match is_durable || self.waited >= REPLICATION_TIMEOUT {
            true => RequestStep::Response(()),
            false => RequestStep::Wait(REPLICATION_POLL),
        }
    }
}
