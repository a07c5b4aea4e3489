//! What the leader is asked: by clients ([`routes`], [`time`]), by stores ([`stores`]), by other members
//! of its group ([`group`]) and by people ([`regions`], [`people`]).
//!
//! Most requests are the messages themselves. Each is a [`LeaderRequest`](super::LeaderRequest),
//! and all that there is to it stands here; a service of the shell only hands it in.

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

/// What evaluating a request leads to.
type EvaluationResult<R> =
    Result<Evaluation<<R as super::LeaderRequest>::Answer>, PlacementRefusal>;

/// Pause before another look at whether something was replicated.
const GLANCE: Duration = Duration::from_millis(20);
/// How long an answer waits for that.
const REPLICATED: Duration = Duration::from_secs(3);
/// Pause before another look at whether stores have done something; a report that says so is news.
const LOOK: Duration = Duration::from_millis(200);

impl Leading<'_> {
    /// The cluster's id.
    fn cluster_id(&self) -> u64 {
        self.state.cluster().map_or(0, |cluster| cluster.id)
    }

    /// Placement's clock, which no timestamp that was given is ahead of.
    pub(super) fn clock_ms(&mut self) -> u64 {
        self.oracle.clock_ms(self.at)
    }

    /// Refuses a request for another cluster; 0 is for any.
    fn check_cluster(&self, theirs: u64) -> Result<(), PlacementRefusal> {
        let ours = self.cluster_id();
        if theirs != 0 && theirs != ours {
            return Err(PlacementRefusal::wrong_cluster(theirs, ours));
        }
        Ok(())
    }

    /// Begins an operator, once, and answers once it is replicated or has ended.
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

    /// An answer once something is replicated. What is not in time goes on all the same.
    fn once(&self, is_durable: bool) -> Evaluation<()> {
        match is_durable || self.waited >= REPLICATED {
            true => Evaluation::Answer(()),
            false => Evaluation::Wait(GLANCE),
        }
    }
}
