//! The Raft machinery shared by placement and store.
//!
//! A *group* is one Raft group. A *Raft worker* drives many groups on a few threads
//! ([`multi_raft`]). A *node* is a process that hosts peers of groups. All decision logic is
//! deterministic and free of IO (see `docs/ARCHITECTURE.md`). Only [`shell`], the production IO
//! layer, uses threads, sockets and clocks.
//!
//! Storage is in [`quorate_engine`]. Listeners, TLS and status pages are in [`quorate_server`].

pub mod conditions;
pub mod connectivity;
pub mod consistency;
mod group;
pub mod liveness;
pub mod multi_raft;
pub mod pressure;
pub mod quiescence;
mod run_history;
pub mod shell;
pub mod snapshot;
pub mod support;
pub mod time;
pub mod view;
pub mod worker;

// Keeps the published import path of engine types used in server configurations and errors.
#[doc(hidden)]
pub use quorate_engine as engine;

// Keeps the published import paths of types used in server configurations and entry points.
#[doc(hidden)]
pub use shell as node;
