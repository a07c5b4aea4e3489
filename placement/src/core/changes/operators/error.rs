//! Errors from starting or cancelling an operator (a scheduling task, as in PD).

use quorate_proto::{NodeId, RegionId, StoreId};
use thiserror::Error;

use super::{MAX_OPERATORS, Operator};
use crate::core::changes::lifecycle::MemberChangeError;

/// The reason why a request to start or cancel an operator is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum OperatorError {
    #[error("{region} is busy with operator {operator} ({reason}); try again once it has ended")]
    Busy { region: RegionId, operator: u64, reason: String },
    #[error("{MAX_OPERATORS} operators are already running; try again later")]
    Full,
    #[error("{0} is not known; `quorate region list` shows the known regions")]
    UnknownRegion(RegionId),
    #[error("{0} has no known leader now; try again in a few seconds")]
    NoLeader(RegionId),
    #[error("{0} {1}: name a store that is up; `quorate store list` shows them")]
    NoStore(StoreId, &'static str),
    #[error("{0} has no running operator")]
    NoOperator(RegionId),
    #[error(
        "operator {operator} of {region} ({what}) does not involve {store}; cancel it with `quorate \
         operator cancel {operator}`"
    )]
    UnrelatedStore { region: RegionId, store: StoreId, operator: u64, what: String },
    #[error(transparent)]
    Rule(#[from] MemberChangeError),
    #[error(transparent)]
    Merge(#[from] MergeError),
    #[error(
        "no voter of placement would be left: add a member and have it replace the \
         last one, or add two members"
    )]
    LastMember,
    #[error("placement-{} is not a placement member; `quorate member list placement` shows them", .0.0)]
    NoMember(NodeId),
    #[error("operator {0} is not running")]
    UnknownOperator(u64),
    #[error("operator {0} cannot be cancelled: {1}")]
    NotCancellable(u64, &'static str),
}

impl OperatorError {
    pub(crate) fn busy(region: RegionId, running: &Operator) -> Self {
        OperatorError::Busy { region, operator: running.id, reason: running.reason.clone() }
    }
}

/// The reason why two regions cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum MergeError {
    #[error("{0} cannot be merged into itself: specify an adjacent region as the target")]
    SameRegion(RegionId),
    #[error("{0} is the cluster's last region, which is never merged")]
    Sentinel(RegionId),
    /// The region starts at `SENTINEL_START`, the boundary created at bootstrap, which is never
    /// removed.
    #[error(
        "{0} starts at the boundary created at bootstrap, which is permanent; it cannot be merged"
    )]
    FixedBoundary(RegionId),
    #[error("{source_region} and {target} are not neighbours: only adjacent regions can be merged")]
    NotNeighbours { source_region: RegionId, target: RegionId },
    #[error("{0} has no neighbour that it could be merged into")]
    NoNeighbour(RegionId),
    #[error("{0} is in a joint configuration: try again once it has left it")]
    Joint(RegionId),
    #[error("{region} is frozen for a merge into {target}")]
    Frozen { region: RegionId, target: RegionId },
    #[error("no leader of {0} has reported to placement; try again in a few seconds")]
    NoLeader(RegionId),
    #[error("{region} is unhealthy: its replica on {store} {what}; retry once it is healthy")]
    Unhealthy { region: RegionId, store: StoreId, what: &'static str },
    #[error("{region} has {voters} voters, {wanted} required: retry once it has that many")]
    Voters { region: RegionId, voters: usize, wanted: usize },
    #[error(
        "{source_region} is on {here}, {target} is on {there}: a merge requires both regions to \
         have their replicas on the same stores"
    )]
    OtherStores { source_region: RegionId, here: String, target: RegionId, there: String },
    #[error("merging {source_region} into {target} would cross a placement rule boundary at {at}")]
    OtherRules { source_region: RegionId, target: RegionId, at: String },
    #[error("merging {source_region} into {target} would cross a quota boundary at {at}")]
    OtherQuotas { source_region: RegionId, target: RegionId, at: String },
    #[error("a replica of {0} is being changed: see `quorate member list {0}`")]
    PendingChange(RegionId),
}
