//! The store's deterministic logic: no threads, sockets, clocks or randomness.
//!
//! The production server and the simulator run the same code.
//!
//! # The layers of a request
//!
//! ```text
//!             ┌─ read ─────────► read ───────────► mvcc (if transactional)
//! request ────┼─ transaction ──► txn_scheduler ──► mvcc ──┐
//!             └─ raw write ───────────────────────────────┴─► command ──► Raft ──► apply
//! ```
//!
//! * [`request`]: parses, authorizes and validates a client request, chooses its steps and builds
//!   its response.
//! * [`admission`]: delays writes while a replica's engine is close to a write stall.
//! * [`read`]: lease, ReadIndex and stale reads: [`ReadPath::admit`], then [`ReadPath::get`] or a
//!   scan, then [`ReadPath::confirm`].
//! * [`txn_scheduler`]: orders transactional commands with latches, and queues lock waiters.
//! * [`mvcc`]: the Percolator operations, as pure functions from a view of the engine to writes.
//! * [`change_feed`]: reads MVCC versions in the order of their commit timestamps.
//! * [`command`]: encodes and decodes the commands in a region's Raft log.
//! * [`apply`]: the replicated state machine of all regions. It checks each command against the
//!   region's epoch again. [`machine`] adapts it to the Raft workers.
//!
//! # State that the layers share
//!
//! * [`directory`]: the regions on this store. Network threads validate requests against it; only
//!   the applier changes initialized regions.
//! * [`keys`] and [`value`]: the key layout in the engine and the encoding of raw values.
//! * [`journal`]: the deduplication table and the recorded changes of watched raw keys.
//! * `shares`: divides the limits of watches and change feeds among callers.
//! * [`error`]: the region errors that make a client retry.
//!
//! # Replica lifecycle
//!
//! * [`startup`]: loads regions at startup, and bootstraps the first ones.
//! * [`snapshot`]: creates Raft snapshots and installs them crash-safely.
//! * [`ingest`]: bulk loading of SST files, bypassing the log.
//! * [`quarantine`]: replicas with damaged data, until a snapshot rebuilds them.
//! * [`unsafe_recovery`]: recovers regions that have lost their quorum.
//!
//! # Background work
//!
//! * [`agent`]: schedules reports, operator steps from placement, splits, GC, the creation and
//!   removal of replicas, and the leader drain at shutdown.
//! * [`split`]: decides when and where to split a region, and builds the command.
//! * [`peers`], [`merge`]: turn placement's membership and merge steps into proposals.
//! * [`report`], [`follower_report`]: reports to placement about the regions that this store leads,
//!   and about its other replicas.
//! * [`cluster_cache`]: persists store addresses, the cluster version and placement's time.

pub mod admission;
pub mod agent;
pub mod apply;
pub mod backoff;
pub mod change_feed;
pub mod cluster_cache;
pub mod command;
pub mod directory;
pub mod error;
pub mod follower_report;
pub mod ingest;
pub mod journal;
pub mod keys;
pub mod machine;
pub mod merge;
pub mod mvcc;
pub mod peers;
pub mod quarantine;
pub(crate) mod quota;
pub mod read;
pub mod report;
pub mod request;
pub(crate) mod shares;
pub mod snapshot;
pub mod split;
pub mod startup;
mod traffic;
pub mod txn_scheduler;
pub mod unsafe_recovery;
pub mod value;

pub use apply::{AppliedRequest, Applier, ApplyResponse, SharedApplier, WriteOutput};
pub use directory::{AdmittedRegion, LocalRegion, PeerAdmission, RegionDirectory, ReplicaState};
pub use error::RegionError;
pub use follower_report::{leaderless_region, leaderless_replica};
pub use machine::{ApplyListener, StoreMachine};
pub use read::{
    AdmittedRead, ConfirmError, RawScan, ReadAdmission, ReadError, ReadMode, ReadPath, StaleClock,
};
pub use report::{RegionReports, Reporter, add_snapshots};
pub use split::{SplitOptions, SplitPlan};
