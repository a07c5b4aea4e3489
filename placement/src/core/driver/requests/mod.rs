//! The leader's request handlers: for clients ([`routes`], [`time`]), stores ([`stores`]), other
//! placement members ([`group`]) and administrators ([`regions`], `people`).
//!
//! Most request types are the protobuf messages themselves. Each implements
//! [`LeaderRequest`](super::LeaderRequest) with all its logic; the shell's services only forward.

pub mod audit;
pub mod borders;
mod conditions;
mod convert;
mod deadlocks;
mod explain;
pub mod group;
mod keyspaces;
mod people;
pub mod query;
mod recovery;
pub mod regions;
mod resilience;
mod roles;
pub mod routes;
mod safe_points;
mod scatter;
pub mod stores;
pub mod time;
mod traffic;
pub mod upgrade;

use std::time::Duration;

use quorate_consensus::time::Instant;

pub use self::explain::event;
use super::refusal::PlacementRefusal;
use super::{Evaluation, Leading};
use crate::core::leader::Leader;
use crate::core::operators::Refused;
use crate::core::state::ClusterState;

/// The result of evaluating a request.
type EvaluationResult<R> =
    Result<Evaluation<<R as super::LeaderRequest>::Answer>, PlacementRefusal>;

/// The polling interval while waiting for replication.
const GLANCE: Duration = Duration::from_millis(20);
/// How long a response waits for replication.
const REPLICATED: Duration = Duration::from_secs(3);
/// The polling interval while waiting for stores. A report that changes a route also wakes calls.
const LOOK: Duration = Duration::from_millis(200);

impl Leading<'_> {
    /// Returns the cluster id.
    fn cluster_id(&self) -> u64 {
        self.state.cluster().map_or(0, |cluster| cluster.id)
    }

    /// Returns placement's clock. No issued timestamp is ahead of it.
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
    fn operator(
        &mut self,
        begin: impl FnOnce(&mut Leader, &ClusterState, Instant) -> Result<u64, Refused>,
    ) -> Result<Evaluation<u64>, PlacementRefusal> {
        let id = match *self.begun {
            Some(id) => id,
            None => *self.begun.insert(begin(self.leader, self.state, self.at.now)?),
        };
        let is_durable = id == 0
            || self.state.operators().contains_key(&id)
            || self.leader.operator(id).is_none();
        Ok(self.once(is_durable).map(|()| id))
    }

    /// Completes once a change is replicated, or after a timeout; the change continues either way.
    fn once(&self, is_durable: bool) -> Evaluation<()> {
        match is_durable || self.waited >= REPLICATED {
            true => Evaluation::Answer(()),
            false => Evaluation::Wait(GLANCE),
        }
    }
}
