//! Transactions, request by request, on the engine in memory. Each test says one rule of TiKV's
//! protocol, or one way in which others broke it.
#![allow(clippy::unwrap_used)]

mod async_commit;
mod collect;
mod commits;
mod large_locks;
mod latches;
mod late;
mod pessimistic;
mod prewrites;
mod reads;
mod scans;
mod status;
mod wire;
mod world;
