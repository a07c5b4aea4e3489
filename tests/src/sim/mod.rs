//! The whole cluster in one thread, under virtual time and one seed.
//!
//! The real cores run here (raft groups, workers and transfers of snapshots of `consensus`,
//! directory, applier and read path of `store`, state, leader and oracle of `placement`) behind a
//! second interpreter: a heap of events ordered by virtual time instead of threads and sockets,
//! [`MemoryEngine`]s that lose what was not synced instead of disks, and links that delay, lose,
//! repeat and reorder. Everything that chance decides follows from the seed (`chance`), so that a
//! seed replays exactly: [`SeedOutcome::hash`] is over every event.
//!
//! One story each (`world::story`): start, work, trouble, healing; then there must be progress,
//! equal replicas, sleep, and a linearizable history, also after a last act (`world::last_act`).
//! Invariants are checked all along (`checks`).
//!
//! [`MemoryEngine`]: quorate_consensus::engine::MemoryEngine

mod agenda;
mod careless;
mod case;
mod chance;
mod checks;
mod client;
mod clock;
mod cx;
mod messages;
mod mutant;
mod network;
mod placement;
mod process;
mod promises;
mod settings;
mod stamper;
mod store;
mod trace;
mod transactor;
mod world;

pub use case::Case;
pub use checks::Transfers;
pub use mutant::Mutant;
pub use world::{DisasterOutcome, SeedOutcome};

/// Lives through a case.
pub fn run(case: Case) -> SeedOutcome {
    world::World::new(case).run()
}
