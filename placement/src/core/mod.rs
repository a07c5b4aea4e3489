//! Placement's decision logic, as deterministic state machines without I/O.
//!
//! [`driver::PlacementDriver`] is one placement member. It has two parts, and the second only reads
//! the first:
//! * **Replicated state**: [`state::ClusterState`] applies [`command::Command`]s in log order and
//!   returns a result and a write batch ([`record`] defines the on-disk format). The same commands
//!   yield the same state on every member. It holds what must survive a failover: [`stores`], ids,
//!   [`settings`], [`safe_points`], running and [`operator_history`] [`operators`], [`lifecycle`] records and
//!   [`events`].
//! * **Leader state**: [`leader::Leader`] holds the [`tree::RegionTree`], what stores report
//!   ([`report`], [`load`], [`deadlocks`]), and the running [`operators::OperatorController`], including
//!   [`merge`]s. [`schedule::Schedulers`] and [`checker`]s plan from an immutable
//!   [`view::ClusterView`]. They follow the cluster's [`policy::Policy`] (placement [`rule`]s and
//!   the failure domains in [`labels`]), the store [`filter`]s and [`limit`]s, and any requested
//!   store [`replacement`]. [`oracle::TimestampOracle`] issues timestamps below a replicated ceiling.
//!
//! Time is always an argument: the monotonic clock as [`Instant`], and the wall clock as
//! milliseconds since the Unix epoch.
//!
//! [`Instant`]: quorate_consensus::time::Instant

pub(crate) mod bootstrap;
pub mod change_detector;
pub mod checker;
pub mod command;
pub mod conditions;
pub mod consistency;
pub mod deadlocks;
pub mod driver;
pub mod events;
pub mod filter;
pub mod heat;
pub mod history;
pub mod holes;
pub mod ids;
pub mod journal;
pub mod keyspaces;
pub mod labels;
pub mod leader;
pub mod lifecycle;
pub mod lifecycle_records;
pub mod limit;
pub mod load;
pub mod merge;
pub mod operator_history;
pub mod operators;
pub mod oracle;
pub mod partition;
pub mod policy;
pub mod record;
pub mod recovery;
pub mod replacement;
pub mod report;
pub mod responsiveness;
pub mod rule;
pub mod safe_points;
pub mod schedule;
pub mod settings;
pub mod split;
pub mod state;
pub mod stores;
pub mod tree;
pub mod view;
