//! Spans around boxed futures.

use futures::future::BoxFuture;
use tracing::{Instrument as _, Span};

/// Runs `future` in `span`. A disabled span leaves the future as it is, so that it costs neither
/// memory nor time in each poll.
pub(crate) fn traced<'a, T: 'a>(span: Span, future: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
    if span.is_disabled() { future } else { Box::pin(future.instrument(span)) }
}
