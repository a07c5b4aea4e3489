//! Faults of the machine that runs a process, and of its data directory.
//!
//! [`conditions`] detects faults such as a full or stalled disk from periodic samples.
//! `run_history` detects a data directory that was restored from an older copy. The shell takes the
//! samples and exchanges the histories.

pub mod conditions;
pub(crate) mod run_history;
