//! The work that a store does on its own or for placement.
//!
//! * [`agent`]: schedules reports, operator steps from placement, splits, GC, the creation and
//!   removal of replicas, and the leader drain at shutdown.
//! * [`measure`]: decides when to scan a region for its size, and scans it.
//! * [`split`]: decides where to split a region, and builds the command.
//! * [`peers`], [`merge`]: turn placement's membership and merge steps into proposals.
//! * [`report`], [`follower_report`]: reports to placement about the regions that this store leads,
//!   and about its other replicas.

pub mod agent;
pub mod backoff;
pub mod follower_report;
pub mod measure;
pub mod merge;
pub mod peers;
pub mod report;
pub mod split;
mod traffic;
