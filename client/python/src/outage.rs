//! Lets watches and change feeds outlast outages. The SDK's streams continue without loss after a
//! retryable error, so that error only has to be logged instead of raised.

use std::task::{Context, Poll};
use std::time::Duration;

use tracing::warn;

use crate::failure::Failure;
use crate::runtime::Runtime;
use crate::source::{Outcome, Producer};
use crate::value::Value;

/// The delay between attempts to open a stream, each of which has its own retries.
const OPEN_DELAY: Duration = Duration::from_millis(200);

/// Runs `open`, which returns a stream. If `retries`, neither fails with a retryable error.
pub(crate) async fn open_stream<F, P>(retries: bool, open: impl Fn() -> F) -> Outcome
where
    F: Future<Output = Result<P, Failure>>,
    P: Producer + 'static,
{
    loop {
        match open().await {
            Ok(stream) if retries => return Ok(Value::source(Retrying(stream))),
            Ok(stream) => return Ok(Value::source(stream)),
            Err(failure) if retries && failure.is_retryable => report(&failure),
            Err(failure) => return Err(failure),
        }
        tokio::time::sleep(OPEN_DELAY).await;
    }
}

struct Retrying<P>(P);

impl<P: Producer> Producer for Retrying<P> {
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome> {
        loop {
            match self.0.poll(runtime, context) {
                Poll::Ready(Err(failure)) if failure.is_retryable => report(&failure),
                polled => return polled,
            }
        }
    }

    fn position(&self) -> Option<String> {
        self.0.position()
    }
}

fn report(failure: &Failure) {
    warn!(target: "quorate", error = %failure.message, "a stream is waiting for the cluster");
}
