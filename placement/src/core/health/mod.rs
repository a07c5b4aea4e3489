//! Detectors that the placement leader feeds with store reports. All their state is in memory.
//!
//! They find lagging replicas ([`responsiveness`]), [`slow_stores`], stores with repeated
//! [`faults`], network [`partition`]s and [`holes`] (key ranges that no known region covers).
//! [`conditions`] holds the problems that processes report about themselves, and
//! [`change_detector`] turns changes in the cluster into events. [`links`] names the broken links
//! for the status, and [`saved_copies`] the stores whose removal could lose disputed data.
//! [`Health`] holds the detectors of one term.

pub mod change_detector;
pub mod clocks;
pub mod conditions;
pub mod faults;
pub mod holes;
pub mod links;
pub mod partition;
pub mod responsiveness;
pub mod saved_copies;
pub mod slow_stores;

use std::collections::BTreeMap;

use quorate_proto::StoreId;
use quorate_wire::placement::Saturation;

use self::change_detector::ChangeDetector;
use self::conditions::ClusterConditions;
use self::faults::FaultHistory;
use self::holes::Holes;
use self::partition::Partitions;
use self::responsiveness::LagDetector;
use self::saved_copies::SavedCopies;
use self::slow_stores::SlowStoreDetector;
use crate::core::replicated::state::ClusterState;

/// The detectors of one placement leader.
#[derive(Debug)]
pub struct Health {
    pub(super) responsiveness: LagDetector,
    pub(super) faults: FaultHistory,
    pub(super) slow_stores: SlowStoreDetector,
    pub(super) partitions: Partitions,
    pub(super) holes: Holes,
    /// The write queue in the last report of each store.
    pub(super) saturation: BTreeMap<StoreId, Option<Saturation>>,
    /// Host problems, such as a full disk, reported by stores and placement members.
    pub(super) conditions: ClusterConditions,
    pub(super) changes: ChangeDetector,
    pub(super) saved_copies: SavedCopies,
}

impl Health {
    /// Creates the detectors for a new term.
    pub fn new(state: &ClusterState) -> Self {
        Self {
            responsiveness: LagDetector::default(),
            faults: FaultHistory::default(),
            slow_stores: SlowStoreDetector::new(state.slow_stores().clone()),
            partitions: Partitions::default(),
            holes: Holes::default(),
            saturation: BTreeMap::new(),
            conditions: ClusterConditions::default(),
            changes: ChangeDetector::new(state),
            saved_copies: SavedCopies::default(),
        }
    }
}
