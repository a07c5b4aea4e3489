//! A workload for etcd gateways, and the checker of its history.
//!
//! The [`Workload`] reaches gateways, time and randomness only through `Endpoints`, so the same
//! clients run in the simulator and, as a [`GrpcLoad`], against real processes.

mod check;
mod grpc;
mod history;
mod messages;
mod model;
mod watcher;
mod workload;

pub use check::Coverage;
pub(crate) use check::check;
pub use grpc::{GrpcLoad, split_or_merge};
pub(crate) use history::{Failure, History, LOCK_NAME, Reply, Request, Step, Txn, lock_key};
pub(crate) use model::Log;
pub use workload::{Activity, Workload};
pub(crate) use workload::{Endpoints, WatchResponses, region_boundaries};
