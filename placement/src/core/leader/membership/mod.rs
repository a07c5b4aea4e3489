//! The cluster's own membership: its stores, its nodes, and the members of the placement group.
//!
//! This part approves removals and decides when they are complete, and chooses the nodes that run a
//! placement member. It moves no replica: the scheduling rounds do, once a store is marked as
//! leaving.

pub mod drains;
pub(crate) mod nodes;
pub(crate) mod placement_membership;
mod removal_targets;
pub(crate) mod seats;
pub(crate) mod store;
pub(crate) mod store_removal;

use std::collections::BTreeMap;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use self::nodes::NodeContact;

/// What the leader knows about membership, besides the replicated lists and records.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    node_contacts: BTreeMap<StoreId, NodeContact>,
    /// Stores whose removal was approved but is not yet applied, with the time of approval.
    approved_removals: BTreeMap<StoreId, Instant>,
    /// A description of what the placement group's own membership change is waiting for.
    placement_wait_reason: String,
}
