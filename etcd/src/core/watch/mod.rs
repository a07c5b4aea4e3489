//! The Watch service (`docs/design/etcd.md#watches`).
//!
//! `feed` reads the commits of all of etcd's keys into the `hub`, which decides what each stream
//! receives. `service` connects clients' streams to the hub, and `start` prepares their watchers.
//! `reread` gets the events of a revision that the hub could not keep.

mod catch_up;
mod feed;
mod holes;
mod hub;
#[cfg(test)]
mod hub_tests;
mod intervals;
mod log;
mod paging;
mod quiet;
mod reread;
mod service;
mod start;
mod upkeep;
mod watcher;

pub use self::hub::WatchStats;
pub use self::reread::EventPage;
pub use self::service::{Responses, WatchOutput, Watches};
