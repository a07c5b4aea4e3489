//! Detectors that the placement leader feeds with store reports. All their state is in memory.
//!
//! They find lagging replicas ([`responsiveness`]), [`slow_stores`], stores with repeated
//! [`faults`], network [`partition`]s and [`holes`] (key ranges that no known region covers).
//! [`conditions`] holds the problems that processes report about themselves, and
//! [`change_detector`] turns changes in the cluster into events. [`links`] names the broken links
//! for the status, and [`saved_copies`] the stores whose removal could lose disputed data.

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
