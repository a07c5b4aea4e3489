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

pub use check::{Coverage, check};
pub use grpc::{GrpcLoad, split_or_merge};
pub use history::{Call, Failure, History, LOCK_NAME, Reply, Request, Step, Txn, Watch, lock_key};
pub use model::Log;
pub use workload::{Activity, Endpoints, WatchResponses, Workload, region_boundaries};
