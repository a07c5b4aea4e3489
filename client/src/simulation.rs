//! Runs a [`Client`] in a simulated [`Environment`] (ADR 74). **Not part of the stable API.**
//!
//! Raw operations and transactions work unchanged. Calls that need a gRPC connection or a Tokio
//! task of their own panic: [`Client::placement`], ingestion, and the drivers of watches and change
//! feeds. The functions here expose the steps of those two drivers instead.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::{Tso, wire::raw::WatchResponse};
use quorate_wire::{
    kvrpcpb::LockInfo,
    raw::{Cursor, OperationId},
};

pub use crate::{
    base::limits::TxnLimits,
    transport::environment::{Environment, SendError},
};
use crate::{
    base::{error::Result, options::ClientOptions},
    dispatch::{client::Client, execute::RegionLookup},
    router::{Route, routers::KeyMode},
    transport::io::Io,
    txn::TxnOutcome,
};

/// Creates a client that runs in `environment`.
pub fn client(
    environment: Arc<dyn Environment>,
    options: ClientOptions,
    limits: TxnLimits,
) -> Client {
    Client::new(Io::Simulated(environment), Arc::default(), options.clamped(), limits)
}

/// Returns a clone whose raw writes carry `id`, so that a failed call can be repeated safely.
pub fn with_operation_id(client: &Client, id: OperationId) -> Client {
    client.clone_with(|inner| inner.fixed_operation_id = Some(Box::new(id)))
}

/// Makes one long poll of a watch.
pub async fn poll_changes(
    client: &Client,
    cursor: &Cursor,
    limit_bytes: u64,
) -> Result<WatchResponse> {
    let page = client.poll_changes(cursor, limit_bytes, false).await?;
    Ok(WatchResponse { changes: page.changes, next: page.next, ..WatchResponse::default() })
}

/// Returns the route of a transactional key, from the cache if possible.
pub async fn txn_route(client: &Client, key: &Bytes) -> Result<Arc<Route>> {
    let lookup = RegionLookup::At(KeyMode::Transactional.routing_key(key));
    client.inner.route(&mut client.inner.txn_retry_state("route"), &lookup).await
}

/// Brings the cached route of a transactional key up to date, by reading the key at `at`.
pub async fn refresh_txn_route(client: &Client, key: Bytes, at: Tso) -> Result<()> {
    client.refresh_txn_route("route", key, at).await
}

/// Resolves the locks that block a change feed. Returns the start timestamps of the live
/// transactions that were pushed past `now`.
pub async fn resolve_or_push(client: &Client, locks: Vec<LockInfo>, now: Tso) -> Vec<Tso> {
    let outcomes = client.resolve_or_push(locks, now).await.into_iter();
    outcomes
        .filter(|(_, outcome)| matches!(outcome, Ok(TxnOutcome::Alive { pushed: true })))
        .map(|(lock, _)| Tso(lock.lock_version))
        .collect()
}
