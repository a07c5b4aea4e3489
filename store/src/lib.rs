//! The store node: many regions on one engine.
//!
//! A client request passes through these layers, from the top down:
//!
//! | Layer | Module | Job |
//! |---|---|---|
//! | Service | `service` | gRPC, batched streams, backpressure, threads and timeouts |
//! | Request | [`core::request`] | parses and authorizes a request, and chooses its steps |
//! | Transaction scheduler | [`core::txn_scheduler`] | runs transactional commands under latches |
//! | MVCC | [`core::mvcc`] | evaluates Percolator commands to plain writes |
//! | Raft | [`quorate_consensus`] | replicates a [`core::command`] |
//! | Apply | [`core::apply`] | writes committed commands to the engine |
//!
//! A raw write skips the scheduler and MVCC. A read goes from the request layer to [`core::read`],
//! and normally bypasses the Raft log.
//!
//! [`core`] holds the deterministic logic, without IO. The rest of this crate is the IO layer (the
//! *shell*) that runs it:
//!
//! * `run`: startup and shutdown; the entry point is [`run()`].
//! * [`config`]: the settings.
//! * [`identity`], `addresses`: this store's ids, and the addresses of other stores.
//! * `service`: the gRPC service for clients, which is the hot path.
//! * `placement`: joining the cluster, and the background work that [`core::agent`] decides on.
//! * `status_pages`, `metrics`: the HTTP status pages and Prometheus metrics.
//! * `performance`: the samples for the console's charts.
//!
//! The shell deliberately has no region state of its own, no per-region timers, and no connection
//! to placement other than the SDK's client.

pub mod config;
pub mod core;
pub mod error;
pub mod identity;
pub mod roles;
mod run;

mod addresses;
mod budget;
mod consistency;
mod damage;
mod fatal;
mod ingest;
mod metrics;
mod outbox;
mod performance;
mod placement;
mod raft;
mod raft_callbacks;
mod recovery;
mod service;
mod shutdown;
mod status_pages;
#[cfg(test)]
mod testing;

use self::core::agent::placement_time;
pub use config::StoreConfig;
pub use error::StoreError;
pub use run::{run, run_with};
