//! Harness for end-to-end tests: clusters of real processes, fault injection and a checked
//! workload.
//!
//! A test starts a [`Cluster`] in its own directory, on free ports. Every placement member and
//! store is a `quorate` child process that the test can kill, pause, terminate and restart.
//! [`TestLoad`] reads and writes through the SDK. It records the history of a few contended keys
//! for the linearizability checker, and all acknowledged writes, which it reads back at the end.
//! A [`Witness`] polls all regions and records any configuration with an even number of voters.
//!
//! Invariants:
//! - Child processes never outlive a test. `Drop` kills them; if the test binary is killed, Linux
//!   does (each child is bound to a thread that lives as long as the binary).
//! - Only child processes are signalled, through their own handle.
//! - Tests wait for conditions instead of sleeping, and every wait has a timeout.
//! - At most [`CLUSTERS`] clusters run at once, however many tests do.
//!
//! Network faults and lost disk writes are deliberately left to the simulator.

mod accounts;
mod background;
mod cluster;
mod copy;
mod load;
mod names;
mod node;
mod permit;
mod ports;
mod preload;
mod program;
pub mod spawner;
mod stuck;
pub mod tikv;
mod up;
mod wait;
mod wall;
mod witness;

pub use accounts::Accounts;
pub use background::BackgroundCommand;
pub use cluster::{Cluster, ClusterShape};
pub use copy::copy_folder;
pub use load::{LoadOptions, TestLoad, letter_key, letters, split_keys};
pub use names::HostNames;
pub use node::{HttpPage, TestProcess};
pub use permit::{CLUSTERS, ClusterPermit};
pub use ports::{free_pair, free_port, free_ports};
pub use program::{Ran, apart, finish, finish_within, program, run};
pub use stuck::StuckDisk;
pub use up::Up;
pub use wait::{eventually, until};
pub use wall::WallClock;
pub use witness::{Witness, WitnessReport};
