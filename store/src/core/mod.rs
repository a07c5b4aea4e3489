//! The store's deterministic logic: no threads, sockets, clocks or randomness.
//!
//! The production server and the simulator run the same code.
//!
//! The modules are layers. Each imports only from those below it in this table, and a `tidy` test
//! enforces that.
//!
//! | Layer | Contents |
//! |---|---|
//! | [`background`] | reports to placement, its operator steps, splits and GC |
//! | [`request`] | parses, authorizes and paces a client request, and builds its response |
//! | [`execution`] | runs reads, transactional commands and the reads of change feeds |
//! | [`replica`] | the Raft state machine: apply, snapshots, startup and recovery |
//! | [`state`] | the regions on this store, and what it knows about the cluster |
//! | [`mvcc`] | the Percolator operations, as functions from a view of the engine to writes |
//! | [`format`](mod@format) | the encodings of keys, values, Raft commands and region errors |
//!
//! ```text
//!             ┌─ read ─────────► read ───────────► mvcc (if transactional)
//! request ────┼─ transaction ──► txn_scheduler ──► mvcc ──┐
//!             └─ raw write ───────────────────────────────┴─► command ──► Raft ──► apply
//! ```

pub mod background;
pub mod execution;
pub mod format;
pub mod mvcc;
pub mod replica;
pub mod request;
pub mod state;

pub use background::follower_report::{leaderless_region, leaderless_replica};
pub use background::report::{RegionReports, Reporter, add_snapshots};
pub use background::split::SplitOptions;
pub use execution::read::{
    AdmittedRead, ConfirmError, RawScan, ReadAdmission, ReadError, ReadMode, ReadPath, StaleClock,
};
pub use format::region_error::RegionError;
pub use replica::apply::{AppliedRequest, Applier, ApplyResponse, SharedApplier, WriteOutput};
pub use replica::machine::{ApplyListener, StoreMachine};
pub use state::directory::{
    AdmittedRegion, LocalRegion, PeerAdmission, RegionDirectory, ReplicaState,
};
