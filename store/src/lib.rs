//! The store node: many regions on one engine.
//!
//! [`core`] decides and is plain values; the rest of this crate is the shell that runs it:
//!
//! * [`run`](mod@run): a store from its start to its end; the one entry point, [`run()`].
//! * [`config`]: every setting.
//! * [`identity`], `addresses`: who this store is, and how the others are reached.
//! * `serve`: requests from the wire to their answer: the hot path.
//! * `placement`: joining, and what the store does beside serving, as [`core::agent`] decides.
//! * `pages`, `metrics`: what can be seen from outside.
//!
//! Absent on purpose: any state about a region that the cores do not have, any timer per region,
//! and any way to placement beside the SDK's client.

pub mod config;
pub mod core;
pub mod error;
pub mod identity;
pub mod roles;
mod run;

mod addresses;
mod answering;
mod budget;
mod consistency;
mod damage;
mod fatal;
mod ingest;
mod leaving;
mod metrics;
mod outbox;
mod pages;
mod placement;
mod raft;
mod recovery;
mod serve;
#[cfg(test)]
mod testing;

use self::core::agent::placement_time;
pub use config::StoreConfig;
pub use error::StoreError;
pub use run::{run, run_with};
