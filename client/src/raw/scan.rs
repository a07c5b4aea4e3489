//! Scans, which proceed region by region and page by page.
//!
//! Each page is linearizable, but a scan of several pages is not a snapshot. If a page would be too
//! large, the store rejects it and the client retries with a smaller limit. Later limits adapt to
//! the size of the pairs. A page shorter than its limit marks the end of its region.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{
    Stream, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, Region, limits};

use crate::{
    base::{
        bytes::IntoBytes,
        error::{Error, Result},
        limits::check_range,
        range::IntoKeyRange,
    },
    dispatch::{
        client::{Client, Inner, KvPair, unexpected_response},
        execute::{Exchange, RegionLookup, RetryState},
    },
    transport::command::StoreResponse,
};

/// Target page size. Larger pages delay other responses on the connection.
pub(crate) const PAGE_BYTES: usize = 1024 * 1024;
/// The factor by which the page limit shrinks after an oversized response, and the maximum factor
/// by which it grows after a small one.
const PAGE_LIMIT_FACTOR: u32 = 8;

/// The parameters of a scan.
#[derive(Clone)]
pub(crate) struct ScanRequest {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) limit: usize,
    pub(crate) key_only: bool,
    pub(crate) reverse: bool,
    pub(crate) cf: &'static str,
}

/// The state of a scan in progress.
pub(crate) struct Paging {
    /// The scan's parameters. Their `limit` is the number of pairs still wanted.
    scan: ScanRequest,
    /// The first key of the next page, or its exclusive upper bound in a reverse scan. `None` at
    /// the end.
    cursor: Option<Bytes>,
    /// Maximum pairs in the next page.
    page_limit: u32,
    pub(crate) page_bytes: usize,
}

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

impl fmt::Debug for Scan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan")
            .field("start", &self.request.start)
            .field("end", &self.request.end)
            .field("reverse", &self.request.reverse)
            .finish_non_exhaustive()
    }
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
                let mut attempt = client.inner.read_retry_state("scan", client.inner.read_from);
                let more =
                    client.inner.read_next_page(&mut attempt, &mut paging, &mut page).await?;
                Ok(more.then(|| (page, (client, Ok(paging)))))
            })
            .boxed()
        })
    }

    /// Returns the first `limit` pairs of `[start, end)` in key order. An empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn scan<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> Result<Vec<KvPair>> {
        let (start, end) = (start.into_owned_bytes(), end.into_owned_bytes());
        let scan = ScanRequest { start, end, limit, key_only: false, reverse: false, cf: "" };
        self.inner.scan("scan", scan).await
    }

    /// Returns the last `limit` pairs of `[start, end)` in descending key order. An empty `end` is
    /// unbounded.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn reverse_scan<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> Result<Vec<KvPair>> {
        let (start, end) = (start.into_owned_bytes(), end.into_owned_bytes());
        let scan = ScanRequest { start, end, limit, key_only: false, reverse: true, cf: "" };
        self.inner.scan("reverse_scan", scan).await
    }

    /// Like [`Self::scan`], but returns only the keys.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn scan_keys<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> Result<Vec<Bytes>> {
        let (start, end) = (start.into_owned_bytes(), end.into_owned_bytes());
        let scan = ScanRequest { start, end, limit, key_only: true, reverse: false, cf: "" };
        let pairs = self.inner.scan("scan_keys", scan).await?;
        Ok(pairs.into_iter().map(|(key, _)| key).collect())
    }

    /// Scans several ranges concurrently, up to `each_limit` pairs each. Results are in the order
    /// of `ranges`.
    ///
    /// # Errors
    /// As [`Client::get`]. There are no partial results.
    pub async fn batch_scan(
        &self,
        ranges: Vec<(Bytes, Bytes)>,
        each_limit: usize,
    ) -> Result<Vec<Vec<KvPair>>> {
        let scans = ranges.into_iter().map(|(start, end)| {
            let scan = ScanRequest {
                start,
                end,
                limit: each_limit,
                key_only: false,
                reverse: false,
                cf: "",
            };
            self.inner.scan("batch_scan", scan)
        });
        let concurrency = self.inner.options.batch_concurrency.max(1);
        stream::iter(scans).buffered(concurrency).try_collect().await
    }
}

impl Inner {
    pub(crate) async fn scan(
        &self,
        operation: &'static str,
        scan: ScanRequest,
    ) -> Result<Vec<KvPair>> {
        let mut paging = self.paging(scan)?;
        let mut attempt = self.read_retry_state(operation, self.read_from);
        let mut found = Vec::new();
        while self.read_next_page(&mut attempt, &mut paging, &mut found).await? {}
        Ok(found)
    }

    pub(crate) fn paging(&self, scan: ScanRequest) -> Result<Paging> {
        check_range(&scan.start, &scan.end)?;
        let cursor = Some(if scan.reverse { scan.end.clone() } else { scan.start.clone() });
        Ok(Paging { scan, cursor, page_limit: self.max_page_limit(), page_bytes: PAGE_BYTES })
    }

    /// Appends the next page, which may be empty, to `found`. Returns false at the end of the scan.
    pub(crate) fn read_next_page<'a>(
        &'a self,
        attempt: &'a mut RetryState,
        Paging { scan, cursor, page_limit, page_bytes }: &'a mut Paging,
        found: &'a mut Vec<KvPair>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let Some(from) = cursor.clone().filter(|at| scan.limit > 0 && !scan.is_exhausted(at))
            else {
                return Ok(false);
            };
            let before = found.len();
            while cursor.as_ref() == Some(&from) {
                *cursor = self.page(attempt, scan, &from, (page_limit, *page_bytes), found).await?;
            }
            scan.limit = scan.limit.saturating_sub(found.len() - before);
            Ok(true)
        })
    }

    fn max_page_limit(&self) -> u32 {
        self.options.scan_page.clamp(1, limits::MAX_SCAN_LIMIT)
    }

    /// Reads one page of at most `page_limit` pairs, and adapts that limit. Returns the next
    /// cursor, or `None` at the end of the key space. An unchanged cursor means that the page must
    /// be retried.
    async fn page(
        &self,
        attempt: &mut RetryState,
        scan: &ScanRequest,
        cursor: &Bytes,
        (page_limit, page_bytes): (&mut u32, usize),
        found: &mut Vec<KvPair>,
    ) -> Result<Option<Bytes>> {
        let limit = u32::try_from(scan.limit).map_or(*page_limit, |left| left.min(*page_limit));
        let make = |region: &Region, context| {
            let (start_key, end_key) = scan.clip(cursor, region);
            Some(RequestCmd::RawScan(kvrpcpb::RawScanRequest {
                context: Some(context),
                start_key,
                limit,
                key_only: scan.key_only,
                cf: scan.cf.to_owned(),
                reverse: scan.reverse,
                end_key,
            }))
        };
        let lookup = match scan.reverse {
            false => RegionLookup::At(cursor.clone()),
            true => RegionLookup::Below(cursor.clone()),
        };
        let (response, route) = match self.send_with_retry(attempt, &lookup, &make).await? {
            Exchange::Response(response, route) => (response, route),
            Exchange::Moved => return Ok(Some(cursor.clone())),
            Exchange::TooLarge(_) if limit > 1 => {
                *page_limit = (limit / PAGE_LIMIT_FACTOR).max(1);
                return Ok(Some(cursor.clone()));
            }
            Exchange::TooLarge(reason) => {
                return Err(Error::Refused { operation: attempt.operation, reason });
            }
        };
        let pairs = match response {
            StoreResponse::Pairs(pairs) => pairs,
            other => return Err(unexpected_response(attempt, &other)),
        };
        let full = pairs.len() >= limit as usize;
        let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let max_next_limit =
            page_limit.saturating_mul(PAGE_LIMIT_FACTOR).min(self.max_page_limit());
        *page_limit = next_page_limit(page_bytes, pairs.len(), bytes).clamp(1, max_next_limit);
        for pair in pairs {
            if let Some(error) = pair.error {
                let operation = attempt.operation;
                return Err(Error::Refused { operation, reason: error.abort });
            }
            let ordered = match found.last() {
                Some((last, _)) if scan.reverse => pair.key < *last,
                Some((last, _)) => pair.key > *last,
                None if scan.reverse => cursor.is_empty() || pair.key < *cursor,
                None => pair.key >= *cursor,
            };
            if !ordered {
                return Err(Error::Refused {
                    operation: attempt.operation,
                    reason: format!("{} sent keys out of order", route.region.id),
                });
            }
            found.push((pair.key, pair.value));
        }
        Ok(match found.last() {
            Some((last, _)) if full && scan.reverse => Some(last.clone()),
            Some((last, _)) if full => Some(key_after(last)),
            Some(_) | None => {
                let range = &route.region.range;
                let boundary = if scan.reverse { &range.start } else { &range.end };
                (!boundary.is_empty()).then(|| boundary.clone())
            }
        })
    }
}

/// Estimates how many pairs fill `page_bytes`, from a page that had `pairs` pairs and `bytes`
/// bytes.
pub(crate) fn next_page_limit(page_bytes: usize, pairs: usize, bytes: usize) -> u32 {
    let fits = (page_bytes * pairs.max(1)) / bytes.max(1);
    u32::try_from(fits).unwrap_or(u32::MAX)
}

impl ScanRequest {
    /// Advances the scan past `key`, in the scan's direction.
    pub(crate) fn skip_past(&mut self, key: &Bytes) {
        match self.reverse {
            false => self.start = key_after(key),
            true => self.end = key.clone(),
        }
    }

    fn is_exhausted(&self, cursor: &Bytes) -> bool {
        match self.reverse {
            false => !self.end.is_empty() && *cursor >= self.end,
            true => !cursor.is_empty() && *cursor <= self.start,
        }
    }

    /// Returns the request's start and end keys, clipped to `region`. A reverse scan starts at its
    /// upper bound.
    fn clip(&self, cursor: &Bytes, region: &Region) -> (Bytes, Bytes) {
        match self.reverse {
            false => (cursor.clone(), lower_end(&self.end, &region.range.end)),
            true => (
                lower_end(cursor, &region.range.end),
                self.start.clone().max(region.range.start.clone()),
            ),
        }
    }
}

/// Returns the lower of two end keys. An empty end key is unbounded.
pub(crate) fn lower_end(a: &Bytes, b: &Bytes) -> Bytes {
    quorate_proto::region::lower_end(a, b).clone()
}

/// Returns the smallest key greater than `key`.
pub(crate) fn key_after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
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

    /// Reverses the direction. A limit applies in the new direction, even if it was set earlier.
    pub fn rev(mut self) -> Self {
        self.reset_to_remaining().reverse ^= true;
        self
    }

    /// Limits the number of pairs. Unlike `take`, it also keeps stores from reading more.
    pub fn limit(mut self, pairs: usize) -> Self {
        self.reset_to_remaining().limit = pairs.min(self.request.limit);
        self
    }

    /// Yields only the keys. Stores do not send the values.
    pub fn keys(mut self) -> impl Stream<Item = Result<Bytes>> + Send + Unpin + fmt::Debug {
        self.reset_to_remaining().key_only = true;
        self.map_ok(|(key, _)| key)
    }

    /// Discards the buffered page and returns the request for the pairs not yet yielded.
    fn reset_to_remaining(&mut self) -> &mut ScanRequest {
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
