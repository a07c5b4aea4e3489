//! What the tests of all crates share: clusters of real processes, fault injection, ports and waits.
//!
//! A test starts a [`Cluster`] in its own directory, on free ports. Every placement member and
//! store is a `quorate` child process that the test can kill, pause, terminate and restart.
//! A [`VoterMonitor`] polls all regions and records any configuration with an even number of
//! voters. A [`Proxy`] injects faults into the connections to one server.
//!
//! Invariants:
//! - Child processes never outlive a test. `Drop` kills them; if the test binary is killed, Linux
//!   does (each child is bound to a thread that lives as long as the binary).
//! - Only child processes are signalled, through their own handle.
//! - Tests wait for conditions instead of sleeping, and every wait has a timeout.
//! - A [`ClusterPermit`] limits the clusters per core, however many tests run at once.
//!
//! `tests/examples/faults` adds network faults and lost disk writes, which need root.

mod background;
mod build;
mod cluster;
mod copy;
mod fake_dns;
pub mod http;
mod many_cores;
mod node;
mod permit;
mod ports;
pub mod power;
mod prefixes;
pub mod preload;
mod program;
mod proxy;
mod shape;
mod signals;
mod skip;
pub mod spawner;
mod stuck_disk;
pub mod tikv;
mod up;
mod voter_monitor;
mod wait;
mod wall_clock;

pub use background::BackgroundCommand;
pub use build::{example, program};
pub use cluster::Cluster;
pub use copy::copy_dir;
pub use fake_dns::FakeDns;
pub use many_cores::show_cores;
pub use node::TestProcess;
pub use permit::ClusterPermit;
pub use ports::{free_pair, free_port, free_ports};
pub use prefixes::{key_prefixes, split_keys};
pub use program::{CommandOutput, finish_within, isolated, run, run_to_exit};
pub use proxy::Proxy;
pub use shape::{ClusterShape, members_flag};
pub use signals::{pid, send_signal};
pub use skip::skip;
pub use stuck_disk::StuckDisk;
pub use up::UpCluster;
pub use voter_monitor::{VoterMonitor, VoterReport};
pub use wait::{eventually, until};
pub use wall_clock::WallClock;
