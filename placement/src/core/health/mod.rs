//! Detectors that the placement leader feeds with store reports. All their state is in memory.
//!
//! They find unresponsive stores ([`responsiveness`]), [`slow_stores`], network [`partition`]s and
//! [`holes`] (key ranges that no known region covers). [`conditions`] holds the problems that
//! processes report about themselves, and [`change_detector`] turns changes in the cluster into
//! events. [`links`] names the broken links for the status.

pub mod change_detector;
pub mod clocks;
pub mod conditions;
pub mod holes;
pub mod links;
pub mod partition;
pub mod responsiveness;
pub mod slow_stores;
