//! Placement's decision logic, as deterministic state machines without I/O.
//!
//! [`driver::PlacementDriver`] is one placement member. Its state has two parts, and the second
//! only reads the first:
//! * **Replicated state** ([`replicated::state::ClusterState`]) holds what must survive a failover.
//!   The same commands yield the same state on every member.
//! * **Leader state** ([`leader::Leader`]) holds what stores report and what is being scheduled. It
//!   is rebuilt after every election.
//!
//! The modules are layers. Each imports only from those below it in this table, and a `tidy` test
//! enforces that.
//!
//! | Layer | Contents |
//! |---|---|
//! | [`driver`] | a whole member: requests, periodic tasks, startup and recovery |
//! | [`leader`] | one term's state and decisions, the timestamp oracle and deadlock detection |
//! | [`health`] | detectors of failed stores, partitions, uncovered key ranges and other events |
//! | [`scheduling`] | checkers and schedulers, which propose operators from a view of the cluster |
//! | [`replicated`] | the Raft state machine: commands, state, settings and the on-disk format |
//! | [`changes`] | changes in progress: operators, the member lifecycle and store limits |
//! | [`cluster`] | the data model: regions, stores, reports, load and placement rules |
//!
//! Time is always an argument: the monotonic clock as [`Instant`], and the wall clock as
//! milliseconds since the Unix epoch.
//!
//! [`Instant`]: quorate_consensus::time::Instant

pub mod changes;
pub mod cluster;
pub mod driver;
pub mod health;
pub mod leader;
pub mod replicated;
pub mod scheduling;
