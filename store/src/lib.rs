//! The store node: many regions on one engine.
//!
//! [`core`] holds the deterministic logic, without IO. `shell` runs it with threads, sockets and
//! clocks; its entry point is [`run()`], and its settings are in [`config`]. Both consist of
//! layers, which their module docs list.
//!
//! A client request takes this path:
//!
//! | Step | Module | Job |
//! |---|---|---|
//! | Service | `shell::service` | gRPC, batched streams, backpressure, threads and timeouts |
//! | Request | [`core::request`] | parses and authorizes a request, and chooses its steps |
//! | Transaction scheduler | [`core::execution::txn_scheduler`] | runs transactional commands under latches |
//! | MVCC | [`core::mvcc`] | evaluates Percolator commands to plain writes |
//! | Raft | [`quorate_consensus`] | replicates a [`core::format::command`] |
//! | Apply | [`core::replica::apply`] | writes committed commands to the engine |
//!
//! A raw write skips the scheduler and MVCC. A read goes from the request layer to
//! [`core::execution::read`], and normally bypasses the Raft log.

pub mod config;
pub mod core;
pub mod error;
mod shell;

pub use config::StoreConfig;
pub use error::StoreError;
pub use shell::process::{identity, roles};
pub use shell::run::{StoreLink, run};
