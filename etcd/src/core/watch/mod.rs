//! The Watch service (`docs/adr/0099`).
//!
//! `feed` reads the commits of all of etcd's keys into the `hub`, which decides what each stream
//! receives. `service` connects clients' streams to the hub.

mod catch_up;
mod feed;
mod hub;
#[cfg(test)]
mod hub_tests;
mod intervals;
mod log;
mod service;
mod watcher;

pub use self::hub::WatchStats;
pub use self::service::{Responses, Watches};
