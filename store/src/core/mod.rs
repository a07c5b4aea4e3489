//! The store's deterministic logic: no threads, sockets, clocks or randomness.
//!
//! The production shell and the simulator run the same code.
//!
//! * [`keys`] and [`value`]: the key layout in the engine and the encoding of raw values.
//! * [`command`]: the commands in a region's Raft log. Requests are encoded and checked against
//!   size limits here; the applier decodes them without copying.
//! * [`directory`]: the regions on this store. Network threads validate requests against it; only
//!   the applier changes initialized regions.
//! * [`applier`]: the state machine of all regions. [`machine`] adapts it to the Raft workers.
//! * [`journal`]: the deduplication table and the change feed of raw writes.
//! * [`snapshot`]: creating Raft snapshots and installing them crash-safely.
//! * [`quarantine`]: replicas with damaged data, until a snapshot rebuilds them.
//! * [`ingest`]: bulk loading of SST files, bypassing the log.
//! * [`recover`]: loading regions at startup, and bootstrapping the first ones.
//! * [`recovery`]: unsafe recovery of regions that have lost their quorum.
//! * [`read`]: lease, ReadIndex and stale reads.
//! * [`serving`]: the state machine of a client request.
//! * [`txn`]: MVCC and the Percolator operations. [`transacting`]: the scheduler that runs
//!   transactional requests under latches.
//! * [`peers`]: turns placement's membership steps into Raft configuration changes.
//! * [`merge`]: turns placement's merge steps into commands.
//! * [`split`]: decides when and where to split a region, and builds the command.
//! * [`report`]: reports to placement about changed regions. [`hosted`]: rotating reports about
//!   replicas that this store does not lead.
//! * [`known`]: the persistent cache of store addresses, the cluster version and placement's time.
//! * [`agent`]: background work: reports, orders, splits, GC, missing and stale replicas, and the
//!   leader drain at shutdown.
//!
//! A write: [`serving::WriteRequest::propose`] validates and encodes it → Raft replicates it →
//! [`Applier::apply`] checks the epoch again, writes and responds.
//!
//! A read: [`ReadPath::admit`] → [`ReadPath::get`] → [`ReadPath::confirm`], driven by [`serving`].

pub mod agent;
pub mod applier;
pub mod command;
pub mod directory;
pub mod error;
pub mod hosted;
pub mod ingest;
pub mod journal;
pub mod keys;
pub mod known;
pub mod machine;
pub mod merge;
pub mod patience;
pub mod peers;
pub mod quarantine;
pub(crate) mod quota;
pub mod read;
pub mod recover;
pub mod recovery;
pub mod report;
pub mod serving;
pub mod snapshot;
pub mod split;
mod traffic;
pub mod transacting;
pub mod txn;
pub mod value;

pub use applier::{AppliedRequest, Applier, ApplyAnswer, WriteOutput};
pub use directory::{Admitted, LocalRegion, PeerAdmission, RegionDirectory, ReplicaState};
pub use error::RegionError;
pub use hosted::{unheard, unled};
pub use machine::{ApplyListener, StoreMachine};
pub use read::{
    AdmittedRead, Effort, RawScan, ReadAdmission, ReadError, ReadPath, StaleClock, Unconfirmed,
};
pub use report::{Regions, Reporter, add_snapshots};
pub use split::{SplitOptions, SplitPlan};
