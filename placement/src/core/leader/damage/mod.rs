//! What the leader knows about damaged data (`docs/design/damage.md`): keys whose replicas differ
//! without a majority, regions that have lost part of their history, and replicas that are stale.
//!
//! This part changes no region itself. It answers whether a change is safe, and returns the orders
//! that repair a region.

mod dispute_alerts;
mod disputed_keys;
mod forks;
pub(crate) mod stale_replicas;

use std::collections::BTreeMap;

pub(crate) use disputed_keys::DISPUTED;
pub use forks::{CLAIM_GRACE, HISTORY_FORKED};
pub(crate) use forks::{ForkInputs, Forks};
use quorate_proto::{KeyRange, RegionId, Term};

/// The keys that are disputed according to the event log. The replicated state has the others.
#[derive(Debug)]
pub(crate) struct Disputes {
    /// The term of this leader, whose own events have taken effect before they reach the log.
    term: Term,
    /// The sequence number of the last event that was read.
    last_read: u64,
    /// The keys of each region with an open alert, once placement knows the region.
    open: BTreeMap<RegionId, Option<KeyRange>>,
}

impl Disputes {
    pub(crate) fn new(term: Term) -> Self {
        Self { term, last_read: 0, open: BTreeMap::new() }
    }
}
