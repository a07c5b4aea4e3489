// The mock servers pass large protobuf messages by value; their speed does not matter.
#![allow(clippy::unwrap_used, clippy::large_enum_variant, clippy::result_large_err)]
//! Tests of the client against real gRPC servers on loopback with scripted responses, and
//! against a mock cluster in virtual time.

mod cancellation;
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
mod spawnable;
mod stale;
mod store;
mod transactions;
mod unresponsive;
mod virtual_cluster;

use std::error::Error;
use std::time::Duration;

/// A client timeout that no test outlasts, which shows that a result did not wait for it.
const NEVER: Duration = Duration::from_secs(3_600);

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

/// Runs a scenario in which an operation must wait until its deadline, which is the argument.
///
/// A scheduling delay can make a short deadline expire at another step, or during an attempt. The
/// scenario returns the resulting error, and then runs with twice the deadline.
async fn with_short_deadline(scenario: impl AsyncFn(Duration) -> Result<(), Box<dyn Error>>) {
    let mut deadline = Duration::from_millis(400);
    while let Err(error) = completed(scenario(deadline)).await {
        assert!(deadline < Duration::from_secs(10), "{error}");
        deadline *= 2;
    }
}

/// Fails with the message of `error` unless it contains `text`.
fn expect_message<E: Error>(error: &E, text: &str) -> Result<(), String> {
    let message = error.to_string();
    if message.contains(text) { Ok(()) } else { Err(message) }
}
