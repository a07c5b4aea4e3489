//! What a store decides, as plain values: no threads, sockets, clocks or randomness.
//!
//! The production shell and the simulator run the same code. The parts, and how they meet:
//!
//! * [`keys`]: where things lie in the engine. [`value`]: what a stored value looks like.
//! * [`command`]: what is in a region's log. Requests become commands here, with every limit
//!   checked; the applier parses them back without copying.
//! * [`directory`]: which regions this store has. Network threads look them up and check requests
//!   against them; only the applier changes them.
//! * [`applier`]: the state machine of all regions. [`machine`] fits it into the production shell.
//! * [`journal`]: what regions remember of raw writes, to apply each once and to tell watchers.
//! * [`snapshot`]: what leaves as a snapshot and what a received one does, crash by crash.
//! * [`quarantine`]: replicas with damaged data, until a snapshot rebuilds them.
//! * [`ingest`]: records that come as files, beside the log.
//! * [`recover`]: what a store finds at its start, and its first regions.
//! * [`recovery`]: new regions on the data of those that have lost their majority.
//! * [`read`]: reads without the log, under a lease or at a read index.
//! * [`serving`]: the steps of a client's request through the store.
//! * [`txn`]: transactions, evaluated from what the engine has; [`transacting`]: the steps of a
//!   transactional request, and whose turn it is.
//! * [`peers`]: placement's steps about replicas, made into changes of the group's members.
//! * [`merge`]: placement's steps of a merge, made into commands.
//! * [`split`]: when and where a region is split, and the command for it.
//! * [`report`]: what placement is told, changed regions only. [`hosted`]: and of replicas that
//!   others lead, in turn.
//! * [`known`]: what is kept of what placement says: the other stores, the version, its time.
//! * [`agent`]: when it is told, and whatever else a store does beside serving: orders, splits,
//!   replicas that are missing or left over, leaders that go elsewhere at the end.
//!
//! A write: [`serving::WriteRequest::propose`] checks it and makes it a command → proposed →
//! [`Applier::apply`] checks the epoch again, writes, answers.
//!
//! A read: [`ReadPath::admit`] → [`ReadPath::get`] → [`ReadPath::confirm`], as [`serving`] says.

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
