//! Ranges, watches and change feeds as producers.

use std::task::{Context, Poll};

use futures::{Stream, StreamExt as _};
use quorate_client::change_feed::{ChangeFeed, FeedEvent};
use quorate_client::{WatchEvent, Watcher};

use crate::failure::Failure;
use crate::runtime::Runtime;
use crate::source::{Outcome, Producer};
use crate::value::{Value, tuple};

/// The pairs or keys of a range.
pub(crate) struct Rows<S> {
    stream: S,
    has_failed: bool,
}

impl<S> Rows<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, has_failed: false }
    }
}

impl<S, V: Into<Value>, E: Into<Failure>> Producer for Rows<S>
where
    S: Stream<Item = Result<V, E>> + Send + Unpin,
{
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome> {
        // The SDK's stream ends after an error, which would look like the end of the range.
        if self.has_failed {
            return Poll::Ready(Err(Failure::failed_range()));
        }
        let polled = poll_stream(&mut self.stream, runtime, context);
        self.has_failed = matches!(polled, Poll::Ready(Err(_)));
        polled
    }
}

impl Producer for Watcher {
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome> {
        poll_stream(self, runtime, context)
    }

    fn position(&self) -> Option<String> {
        Some(self.revision().to_string())
    }
}

impl Producer for ChangeFeed {
    fn poll(&mut self, runtime: &Runtime, context: &mut Context<'_>) -> Poll<Outcome> {
        poll_stream(self, runtime, context)
    }

    fn position(&self) -> Option<String> {
        Some(ChangeFeed::position(self).to_string())
    }
}

fn poll_stream<V: Into<Value>, E: Into<Failure>>(
    stream: &mut (impl Stream<Item = Result<V, E>> + Unpin),
    runtime: &Runtime,
    context: &mut Context<'_>,
) -> Poll<Outcome> {
    runtime.check_open()?;
    runtime.log.attach();
    let _entered = runtime.handle.enter();
    stream.poll_next_unpin(context).map(|item| item.transpose().map(Value::from).map_err(E::into))
}

impl From<WatchEvent> for Value {
    fn from(event: WatchEvent) -> Self {
        match event {
            WatchEvent::Put { key, value } => tuple!["Put", key, value],
            WatchEvent::Delete { key } => tuple!["Delete", key],
            WatchEvent::Expire { key } => tuple!["Expire", key],
            WatchEvent::DeleteRange { range } => tuple!["DeleteRange", range.start, range.end],
            WatchEvent::Missed { range } => tuple!["Missed", range.start, range.end],
        }
    }
}

impl From<FeedEvent> for Value {
    fn from(event: FeedEvent) -> Self {
        match event {
            FeedEvent::Commit(commit) => {
                let changes = commit.changes.into_iter();
                let changes = changes.map(|it| tuple![it.key, it.value, it.previous, it.start_ts]);
                tuple![commit.commit_ts, Value::Tuple(changes.collect()), commit.is_partial]
            }
            FeedEvent::Resolved(at) => at.into(),
            _ => unreachable!("the package is built with an SDK that has no other feed event"),
        }
    }
}
