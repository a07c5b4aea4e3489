//! Runs a [`Client`] in a simulated [`Environment`] (ADR 74). **Not part of the stable API.**
//!
//! Raw operations and transactions work unchanged. Calls that need a gRPC connection or a Tokio
//! task of their own panic: [`Client::placement`], ingestion, and the drivers of watches and change
//! feeds. The functions here expose the steps of those two drivers instead.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{StoreId, Tso, wire::raw::WatchResponse};
use quorate_wire::{
    kvrpcpb::LockInfo,
    raw::{Cursor, OperationId},
    tikvpb::{
        batch_commands_request::request::Cmd as RequestCmd,
        batch_commands_response::response::Cmd as ResponseCmd,
    },
};

pub use crate::txn::TxnLimits;
use crate::{
    Client, ClientOptions, RegionInfo, Result, execute::RegionLookup, io::Io, lane::Outcome,
    router::Route, routers::KeyMode, txn::TxnOutcome,
};

/// Everything that a client needs from the outside.
pub trait Environment: Send + Sync {
    /// Returns the monotonic time.
    fn now(&self) -> Instant;
    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
    /// Returns a random number.
    fn random(&self) -> u64;
    /// Waits for `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;
    /// Runs `task` in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Sends a request once, and waits for its response until `deadline`.
    fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>>;
    /// Allocates `count` consecutive timestamps and returns the first.
    fn timestamps(&self, count: u8, timeout: Duration) -> BoxFuture<'_, Result<Tso>>;
    /// Looks up the region that contains `key`.
    fn region(&self, key: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
    /// Looks up the region that contains the keys just below `end`, which is unbounded if empty.
    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>>;
}

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendError {
    /// The store certainly did not receive the request.
    Unreachable,
    /// The connection broke after the request was sent.
    Disconnected,
    /// The deadline passed after the request was sent.
    TimedOut,
}

impl From<Result<ResponseCmd, SendError>> for Outcome {
    fn from(result: Result<ResponseCmd, SendError>) -> Self {
        match result {
            Ok(response) => Self::Response(response.into()),
            Err(SendError::Unreachable) => Self::NotSent("connection refused".into()),
            Err(SendError::Disconnected) => Self::Lost("connection lost".into()),
            Err(SendError::TimedOut) => Self::Expired { sent: true },
        }
    }
}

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
