//! Detectors that the placement leader feeds with store reports. All their state is in memory.
//!
//! They find unresponsive stores ([`responsiveness`]), [`slow_stores`], network [`partition`]s and
//! [`holes`] (key ranges that no known region covers). [`conditions`] holds the problems that
//! processes report about themselves, and [`change_detector`] turns changes in the cluster into
//! events. [`links`] names the broken links for the status. [`Health`] holds the detectors of one
//! term.

pub mod change_detector;
pub mod clocks;
pub mod conditions;
pub mod holes;
pub mod links;
pub mod partition;
pub mod responsiveness;
pub mod slow_stores;

use quorate_consensus::time::Instant;

use self::change_detector::ChangeDetector;
use self::conditions::ClusterConditions;
use self::holes::Holes;
use self::partition::Partitions;
use self::responsiveness::FailureDetector;
use self::slow_stores::SlowStoreDetector;
use crate::core::replicated::state::ClusterState;

/// The detectors of one placement leader.
#[derive(Debug)]
pub struct Health {
    pub(super) responsiveness: FailureDetector,
    pub(super) slow_stores: SlowStoreDetector,
    pub(super) partitions: Partitions,
    pub(super) holes: Holes,
    /// Host problems, such as a full disk, reported by stores and placement members.
    pub(super) conditions: ClusterConditions,
    pub(super) changes: ChangeDetector,
}

impl Health {
    /// Creates the detectors for a term that starts at `now`.
    pub fn new(state: &ClusterState, now: Instant) -> Self {
        Self {
            responsiveness: FailureDetector::new(now),
            slow_stores: SlowStoreDetector::new(state.slow_stores().clone()),
            partitions: Partitions::default(),
            holes: Holes::default(),
            conditions: ClusterConditions::default(),
            changes: ChangeDetector::new(state),
        }
    }
}
