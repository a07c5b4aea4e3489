//! The store's deterministic logic: no threads, sockets, clocks or randomness.
//!
//! The production shell and the simulator run the same code.
//!
//! * [`keys`] and [`value`]: the key layout in the engine and the encoding of raw values.
//! * [`command`]: the commands in a region's Raft log. Requests are encoded and checked against
//!   size limits here; the applier decodes them without copying.
//! * [`directory`]: the regions on this store. Network threads validate requests against it; only
//!   the applier changes initialized regions.
//! * [`apply`]: the state machine of all regions. [`machine`] adapts it to the Raft workers.
//! * [`journal`]: the deduplication table and the change feed of raw writes.
//! * [`snapshot`]: creating Raft snapshots and installing them crash-safely.
//! * [`quarantine`]: replicas with damaged data, until a snapshot rebuilds them.
//! * [`ingest`]: bulk loading of SST files, bypassing the log.
//! * [`startup`]: loading regions at startup, and bootstrapping the first ones.
//! * [`unsafe_recovery`]: unsafe recovery of regions that have lost their quorum.
//! * [`read`]: lease, ReadIndex and stale reads.
//! * [`request`]: the state machine of a client request.
//! * [`mvcc`]: MVCC and the Percolator operations. [`txn_scheduler`]: the scheduler that runs
//!   transactional requests under latches.
//! * [`peers`]: turns placement's membership steps into Raft configuration changes.
//! * [`merge`]: turns placement's merge steps into commands.
//! * [`split`]: decides when and where to split a region, and builds the command.
//! * [`report`]: reports to placement about changed regions. [`follower_report`]: rotating reports about
//!   replicas that this store does not lead.
//! * [`cluster_cache`]: the persistent cache of store addresses, the cluster version and placement's time.
//! * [`agent`]: background work: reports, orders, splits, GC, missing and stale replicas, and the
//!   leader drain at shutdown.
//!
//! A write: [`request::WriteRequest::propose`] validates and encodes it → Raft replicates it →
//! [`Applier::apply`] checks the epoch again, writes and responds.
//!
//! A read: [`ReadPath::admit`] → [`ReadPath::get`] → [`ReadPath::confirm`], driven by [`request`].

pub mod agent;
pub mod apply;
pub mod backoff;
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
pub mod snapshot;
pub mod split;
pub mod startup;
mod traffic;
pub mod txn_scheduler;
pub mod unsafe_recovery;
pub mod value;

pub use apply::{AppliedRequest, Applier, ApplyResponse, WriteOutput};
pub use directory::{AdmittedRegion, LocalRegion, PeerAdmission, RegionDirectory, ReplicaState};
pub use error::RegionError;
pub use follower_report::{leaderless_region, leaderless_replica};
pub use machine::{ApplyListener, StoreMachine};
pub use read::{
    AdmittedRead, ConfirmError, RawScan, ReadAdmission, ReadError, ReadMode, ReadPath, StaleClock,
};
pub use report::{RegionReports, Reporter, add_snapshots};
pub use split::{SplitOptions, SplitPlan};
