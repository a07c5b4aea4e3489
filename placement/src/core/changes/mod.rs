//! Changes to regions and Raft groups that are in progress.
//!
//! [`operators`] tracks each change to a region until it ends. [`lifecycle`] derives the steps of a
//! membership change, [`rule_guard`] checks each against the placement rules, and [`limit`] bounds
//! the rate of replica moves per store. Which changes to start is decided in
//! [`scheduling`](super::scheduling).

pub mod lifecycle;
pub mod limit;
pub mod operators;
pub mod rule_guard;
