//! Raft machinery that placement and store share.
//!
//! A *group* is one Raft group; a *raft worker* is a thread that steps many of
//! them ([`multi_raft`]); a *node* is a process that hosts peers of groups. Everything
//! that decides is a plain value without IO (see `docs/ARCHITECTURE.md`); only
//! [`node`], the production shell, knows threads, sockets and clocks.

pub mod build_info;
pub mod conditions;
pub mod consistency;
pub mod engine;
mod group;
pub mod hash;
pub mod liveness;
pub mod multi_raft;
pub mod node;
pub mod quiescence;
mod run_history;
pub mod snapshot;
pub mod time;
pub mod view;
pub mod worker;
