//! The Raft machinery shared by placement and store.
//!
//! A *group* is one Raft group. A *Raft worker* drives many groups on a few threads
//! ([`multi_raft`]). A *node* is a process that hosts peers of groups. All decision logic is
//! deterministic and free of IO (see `docs/ARCHITECTURE.md`). Only [`shell`], the production IO
//! layer, uses threads, sockets and clocks.
//!
//! The modules are layers. Each imports only from those below it in this table:
//!
//! | Layer | Contents |
//! |---|---|
//! | [`shell`] | the threads, streams and clock that run the workers in production |
//! | [`consistency`] | comparing the checksums of replicas |
//! | [`worker`] | the order in which a worker's effects are executed |
//! | [`snapshot`] | resumable snapshot transfers |
//! | [`multi_raft`] | the groups of one worker |
//! | `group` | the local peer of one group, around raft-rs |
//! | [`api`] | the events that groups consume and the effects that they produce |
//! | [`view`] | the state that a group publishes to other threads |
//! | [`changed`] | the list of groups whose published state has changed |
//! | [`liveness`] | heartbeats between nodes, and what they carry for all groups |
//! | [`host`] | faults of the machine and of the data directory |
//! | [`members`] | a group's membership and its legal changes |
//! | [`options`] | the Raft settings |
//! | [`time`] | instants of the monotonic clock |
//!
//! Storage is in [`quorate_engine`]. Listeners, TLS and status pages are in [`quorate_server`].

pub mod api;
pub mod changed;
pub mod consistency;
mod group;
pub mod host;
pub mod liveness;
pub mod members;
pub mod multi_raft;
pub mod options;
pub mod shell;
pub mod snapshot;
pub mod time;
pub mod view;
pub mod worker;

// Keeps the published import path of engine types used in server configurations and errors.
#[doc(hidden)]
pub use quorate_engine as engine;

// Keeps the published import paths of types used in server configurations and entry points.
#[doc(hidden)]
pub use shell as node;
