//! Consistency checks, which verify that a group's replicas hold the same state at one log index.
//!
//! 1. The leader announces a check to every replica, then proposes a command that has no effect and
//!    carries the check's id ([`mark`]).
//! 2. Each replica takes an engine snapshot right after the entry with that marker
//!    ([`apply_with_markers`]) and computes its [`checksum`] off the Raft worker.
//! 3. The leader collects the checksums in a report and sends it to every replica. Each derives the
//!    same verdict from it ([`judge`]) and acts on its own replica only.
//!
//! A marker has no effect on a replica that was not notified of the check, so replaying a log
//! starts no work. `shell::consistency` runs these steps in production.
//!
//! If no checksum has a majority, placement records the region's keys as *disputed* until all
//! replicas agree. No majority counts meanwhile, because any snapshot copies the leader, which may
//! be wrong. A *repair* is a check in which an administrator has chosen the right replica.

mod checksum;
mod history;
mod marker;
#[cfg(test)]
mod tests;
mod verdict;

pub use self::checksum::{ThrottleCallback, checksum, differing_parts};
pub use self::history::{CheckHistory, RESOLVED, UNRESOLVED};
pub use self::marker::{CheckId, PendingCheck, apply_with_markers, mark};
pub use self::verdict::{ConsistencyVerdict, checked_replica, judge, repair_source};
