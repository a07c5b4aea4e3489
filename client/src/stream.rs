//! Scans as streams.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use quorate_proto::KeyRange;

use crate::{Client, IntoKeyRange, KvPair, Result, scan::ScanRequest};

/// The pages of a scan, each read on demand. The stream ends after an error.
pub(crate) type ScanPages = BoxStream<'static, Result<Vec<KvPair>>>;

/// A stream of the pairs of a range in key order, created by [`Client::range`].
///
/// It buffers one page and fetches the next when that is consumed. Each page has its own deadline,
/// so a slow consumer causes no timeout. The stream ends after an error.
#[must_use = "nothing is read until the stream is polled"]
pub struct Scan {
    request: ScanRequest,
    open: Box<dyn Fn(ScanRequest) -> ScanPages + Send>,
    pairs: Option<BoxStream<'static, Result<KvPair>>>,
    /// The last key yielded.
    last: Option<Bytes>,
}

impl Client {
    /// Streams the pairs of `range`, such as `"a".."m"`, `..` or a [`prefix`](crate::prefix). Each
    /// page has the consistency and errors of [`Client::get`], but the whole scan is not a
    /// snapshot.
    pub fn range(&self, range: impl IntoKeyRange) -> Scan {
        let client = self.clone();
        Scan::new(range.into_key_range(), move |scan| {
            let paging = client.inner.paging(scan);
            stream::try_unfold((client.clone(), paging), |(client, paging)| async move {
                let (mut paging, mut page) = (paging?, Vec::new());
                // Each page gets its own deadline, including the empty page of an empty region.
                let mut attempt = client.inner.read("scan", client.inner.reads);
                let more =
                    client.inner.read_next_page(&mut attempt, &mut paging, &mut page).await?;
                Ok(more.then(|| (page, (client, Ok(paging)))))
            })
            .boxed()
        })
    }
}

impl Scan {
    pub(crate) fn new(
        KeyRange { start, end }: KeyRange,
        open: impl Fn(ScanRequest) -> ScanPages + Send + 'static,
    ) -> Self {
        let request =
            ScanRequest { start, end, limit: usize::MAX, key_only: false, reverse: false, cf: "" };
        Self { request, open: Box::new(open), pairs: None, last: None }
    }

    /// Reverses the direction. A limit counts from the new starting end, even if it was set
    /// earlier.
    pub fn rev(mut self) -> Self {
        self.rest().reverse ^= true;
        self
    }

    /// Limits the number of pairs. Unlike `take`, it also keeps stores from reading more.
    pub fn limit(mut self, pairs: usize) -> Self {
        self.rest().limit = pairs.min(self.request.limit);
        self
    }

    /// Yields only the keys. Stores do not send the values.
    pub fn keys(mut self) -> impl Stream<Item = Result<Bytes>> + Send + Unpin {
        self.rest().key_only = true;
        self.map_ok(|(key, _)| key)
    }

    /// Discards the buffered page and returns the request for the pairs not yet yielded.
    fn rest(&mut self) -> &mut ScanRequest {
        self.pairs = None;
        if let Some(last) = self.last.take() {
            self.request.skip_past(&last);
        }
        &mut self.request
    }
}

impl Stream for Scan {
    type Item = Result<KvPair>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { request, open, pairs, last } = self.get_mut();
        let pairs = pairs.get_or_insert_with(|| {
            let pages = open(request.clone()).map_ok(|page| stream::iter(page).map(Ok));
            pages.try_flatten().fuse().boxed()
        });
        let next = ready!(pairs.poll_next_unpin(context));
        if let Some(Ok((key, _))) = &next {
            *last = Some(key.clone());
            request.limit = request.limit.saturating_sub(1);
        }
        Poll::Ready(next)
    }
}
