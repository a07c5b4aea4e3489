//! Manages a local cluster: `quorate up`, `down`, `store add` and `rolling-restart`.
//!
//! `cluster.toml` in the data directory lists the processes, their addresses and their last pids.
//! Placement members keep their addresses in their replicated state, so addresses are chosen once
//! and never change. Processes are detached and outlive the command. `down` stops exactly those
//! that `up` started, even if the directory has been moved. In a copy of the directory, it stops
//! none of the original's processes.

mod add;
mod config;
pub mod description;
mod down;
mod etcd;
pub mod find;
pub mod local;
mod location;
pub(crate) mod lock;
mod members;
mod memory;
mod packaged;
pub mod pid;
mod ports;
pub mod probe;
mod restart;
pub mod shutdown;
pub mod spawn;
mod temporary_node;
pub(crate) mod tls;
mod up;

pub use add::{AddArgs, add, describe_rebalance};
pub use down::{DownArgs, down};
pub use restart::{RestartArgs, restart};
pub use temporary_node::TemporaryNode;
pub use up::{UpArgs, plan_temporary, up};
