//! Runs a [`Client`] in a simulated [`Environment`] (`docs/simulator.md#clients`). **Not part of
//! the stable API.**
//!
//! Raw operations, transactions and change feeds work unchanged. Calls that need a gRPC connection
//! or a Tokio task of their own panic: [`Client::placement`], ingestion, and the driver of watches.
//! [`poll_changes`] exposes that driver's step instead.

use std::sync::Arc;

use quorate_proto::wire::raw::{Cursor, OperationId, WatchResponse};

pub use crate::{
    base::limits::TxnLimits,
    transport::environment::{Environment, SendError},
};
use crate::{
    base::{error::Result, options::ClientOptions},
    dispatch::client::Client,
    transport::io::Io,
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
