//! The replicated state machine of all regions, and the lifecycle of their replicas.
//!
//! * [`apply`]: applies committed commands, and checks each against the region's epoch again.
//!   [`machine`] adapts it to the Raft workers.
//! * [`merge_rules`]: when two regions can be merged, and when a merge can be rolled back.
//! * [`startup`]: loads regions at startup, and bootstraps the first ones.
//! * [`snapshot`]: creates Raft snapshots and installs them crash-safely.
//! * [`ingest`]: bulk loading of SST files, bypassing the log.
//! * [`quarantine`]: replicas with damaged data, until a snapshot rebuilds them.
//! * [`release`]: the gate that every overwrite or removal of a replica's data passes.
//!   [`saved`] keeps the copies that it makes of disputed replicas.
//! * [`export`]: reads one replica's data, for a repair.
//! * [`unsafe_recovery`]: recovers regions that have lost their quorum.

pub mod apply;
pub mod export;
pub mod ingest;
pub mod machine;
pub mod merge_rules;
pub mod quarantine;
pub mod release;
pub mod saved;
pub mod snapshot;
pub mod startup;
pub mod unsafe_recovery;
