//! Tests of the MVCC layer, request by request, on the memory engine. Each test covers one rule of
//! TiKV's Percolator protocol, or one bug that another implementation had.
#![allow(clippy::unwrap_used)]

mod async_commit;
mod commits;
mod gc;
mod large_locks;
mod latches;
mod pessimistic;
mod prewrites;
mod reads;
mod retries;
mod scans;
mod span_costs;
mod span_model;
mod status;
mod wire;
mod world;
