//! Deterministic simulation of a whole cluster in one thread, with virtual time and one seed.
//!
//! The production cores (the logic without I/O) run here: Raft groups, workers and snapshot
//! transfer from `consensus`; the region directory, applier and read path from `store`; the state
//! machine, leader and timestamp oracle from `placement`. An event queue replaces threads and
//! sockets, [`MemoryEngine`]s that lose unsynced writes replace disks, and links delay, drop,
//! duplicate and reorder packets. All randomness derives from the seed, so a seed replays exactly;
//! [`SeedOutcome::hash`] covers every event.
//!
//! Each run starts a cluster, applies load and faults, and heals. The cluster must then make
//! progress, replicas must be equal, groups must become quiescent, and the history must be
//! linearizable. Some runs end with a scripted scenario and repeat these checks. Safety invariants
//! (`checks`) are checked throughout. A [`Script`] replaces the random faults with one race.
//!
//! [`MemoryEngine`]: quorate_engine::MemoryEngine

mod api_mutants;
mod case;
mod checks;
mod client;
mod clock;
mod cx;
mod event_queue;
mod link_fault;
mod messages;
mod mutant;
mod network;
mod overload;
mod paths;
mod placement;
mod process;
mod random;
mod range_rules;
mod settings;
mod store;
mod timestamp_client;
mod trace;
mod transactor;
mod txn_guarantees;
mod world;

pub use case::Case;
pub use checks::Transfers;
pub use mutant::Mutant;
pub use world::{DisasterOutcome, Script, SeedOutcome};

/// Runs one simulation.
pub fn run(case: Case) -> SeedOutcome {
    world::World::new(case).run()
}
