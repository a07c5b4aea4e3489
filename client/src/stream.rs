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

/// The pages of a scan, each read when it is asked for. An error is the last item.
pub(crate) type ScanPages = BoxStream<'static, Result<Vec<KvPair>>>;

/// The pairs of a range, in the order of their keys: see [`Client::range`].
///
/// It holds one page, and asks for the next when that is used up. Each page has a deadline of its
/// own, so the reader may take its time. The stream ends after an error.
#[must_use = "nothing is read until the stream is polled"]
pub struct Scan {
    request: ScanRequest,
    open: Box<dyn Fn(ScanRequest) -> ScanPages + Send>,
    pairs: Option<BoxStream<'static, Result<KvPair>>>,
    /// The key that was handed out last.
    last: Option<Bytes>,
}

impl Client {
    /// The pairs of `range` as a stream: `"a".."m"`, `..`, [`prefix`](crate::prefix). Each page is read
    /// as [`Client::get`] reads, and fails as that does; all together are no snapshot.
    pub fn range(&self, range: impl IntoKeyRange) -> Scan {
        let client = self.clone();
        Scan::new(range.into_key_range(), move |scan| {
            let paging = client.inner.paging(scan);
            stream::try_unfold((client.clone(), paging), |(client, paging)| async move {
                let (mut paging, mut page) = (paging?, Vec::new());
                // A deadline for each page, and for each region that turns out to be empty.
                let mut attempt = client.inner.read("scan", client.inner.reads);
                let more = client.inner.turn_page(&mut attempt, &mut paging, &mut page).await?;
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

    /// From the other end of the range. A limit counts from there, whenever it was set.
    pub fn rev(mut self) -> Self {
        self.rest().reverse ^= true;
        self
    }

    /// At most so many pairs. Unlike `take`, it also keeps stores from reading more.
    pub fn limit(mut self, pairs: usize) -> Self {
        self.rest().limit = pairs.min(self.request.limit);
        self
    }

    /// Only the keys; stores do not send the values.
    pub fn keys(mut self) -> impl Stream<Item = Result<Bytes>> + Send + Unpin {
        self.rest().key_only = true;
        self.map_ok(|(key, _)| key)
    }

    /// What is not handed out yet, to be asked for anew.
    fn rest(&mut self) -> &mut ScanRequest {
        self.pairs = None;
        if let Some(last) = self.last.take() {
            self.request.pass(&last);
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
