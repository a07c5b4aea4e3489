// The mock servers pass large protobuf messages by value; their speed does not matter.
#![allow(clippy::unwrap_used, clippy::large_enum_variant, clippy::result_large_err)]
//! Tests of the client against real gRPC servers on loopback with scripted responses.

mod cluster;
mod durations;
mod failures;
mod mvcc;
mod operations;
mod placement;
mod placement_calls;
mod proxy;
mod quorum;
mod slow_links;
mod stale;
mod store;
mod transactions;
mod unresponsive;
