//! The placement driver: regions, stores, timestamps, scheduling.
//!
//! One Raft group of 1, 3 or 5 members (group `r0`, on the same Raft implementation as the
//! regions) replicates the cluster's durable metadata: its id, its stores, and the high-water marks
//! of allocated ids and timestamps. The group's leader also keeps soft state that it can rebuild
//! from store heartbeats: the region tree and the load of each store. It persists the tree in the
//! background, so that the next leader can serve routes immediately.
//!
//! [`core`] is deterministic: it has no IO, clock, randomness or threads. [`run`] is the IO layer
//! around it: gRPC, HTTP, the Raft node and the disk. Start reading at [`core::driver`] (a whole
//! member), [`core::replicated::state::ClusterState`] (the replicated state) and
//! [`core::leader::Leader`] (the leader's soft state).
//!
//! This crate does not contain the store's side of the protocol, and never touches user data.

pub mod config;
pub mod core;
pub mod error;
mod shell;

pub use config::PlacementConfig;
pub use error::PlacementError;
#[doc(hidden)]
pub use shell::pd_http;
pub use shell::recovery::MemberDataDir;
pub use shell::{ExtraPages, run};
