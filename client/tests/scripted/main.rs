// The mock servers pass large protobuf messages by value; their speed does not matter.
#![allow(clippy::unwrap_used, clippy::large_enum_variant, clippy::result_large_err)]
//! Tests of the client against real gRPC servers on loopback with scripted responses, and
//! against a mock cluster in virtual time.

mod admin;
mod arguments;
mod cancellation;
mod cluster;
mod durations;
mod ended_runtime;
mod failures;
mod fallback;
mod floor;
mod lock_expiry;
mod mvcc;
mod operations;
mod placement;
mod placement_calls;
mod quiet;
mod quorum;
mod ranges;
mod reservations;
mod retries;
mod skipped_locks;
mod slow_links;
mod spans;
mod spawnable;
mod stale;
mod store;
mod suspension;
mod transactions;
mod unresponsive;
mod validation;
mod virtual_cluster;
mod virtual_link;

use std::time::Duration;

/// A client timeout that no test outlasts, which shows that a result did not wait for it.
const NEVER: Duration = Duration::from_secs(3_600);

/// The deadline of an operation that must wait until it expires. Use it only in virtual time.
const SHORT_DEADLINE: Duration = Duration::from_millis(400);

/// Awaits `future`, and fails the test if it hangs.
async fn completed<F: IntoFuture>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("the operation hangs")
}

/// Waits until `condition` holds.
async fn until(condition: impl Fn() -> bool) {
    completed(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}
