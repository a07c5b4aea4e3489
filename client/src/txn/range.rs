//! Range reads of a transaction or a snapshot, as a stream.
//!
//! The stream fetches stored pairs by the page, but merges them with the transaction's writes and
//! records them as read one key at a time. Neither its items nor its conflicts therefore depend on
//! the size of the pages, or on how far it has read ahead.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{FutureExt, Stream, TryStreamExt, future::BoxFuture};
use quorate_proto::KeyRange;
use quorate_proto::range_set::has_keys;

use super::{Snapshot, Transaction, TxnResult, read_set::ReadSet, writes::WriteBuffer};
use crate::{
    base::{error::Error, limits::check_range, range::IntoKeyRange},
    dispatch::client::KvPair,
    raw::scan::{PAGE_BYTES, key_after, next_page_limit},
};

/// A stream of the pairs of a range in key order, created by [`Transaction::range`] or
/// [`Snapshot::range`].
///
/// It buffers one page and fetches the next when that is consumed. Each page has its own deadline.
/// The stream ends after an error, which is one of those of [`Transaction::get`].
#[must_use = "nothing is read until the stream is polled"]
pub struct TxnScan {
    source: Source,
    /// The keys that the stream has not passed yet, or `None` at its end.
    rest: Option<KeyRange>,
    /// The first item, if the range is invalid.
    invalid: Option<Error>,
    /// The number of pairs still wanted.
    limit: usize,
    reverse: bool,
    key_only: bool,
    /// The number of pairs that are estimated to fill [`PAGE_BYTES`].
    page_limit: usize,
    /// The number of keys that were passed because the transaction has deleted them. Pages grow by
    /// as many, so that a small limit does not cost a request for each.
    deleted: usize,
    paging: Paging,
}

#[derive(Clone)]
enum Source {
    Transaction(Transaction),
    Snapshot(Snapshot),
}

enum Paging {
    Idle,
    Fetching(BoxFuture<'static, TxnResult<Page>>),
    Reading(Page),
}

/// The stored pairs of a part of the range.
struct Page {
    /// That part.
    range: KeyRange,
    /// The pairs that the stream has not passed yet, in its direction.
    pairs: VecDeque<KvPair>,
    /// The part of `range` that is in the transaction's read set.
    recorded: Option<KeyRange>,
}

/// The result of passing one key, or the end of a page.
enum Step {
    Pair(KvPair),
    Deleted,
    PageEnd,
}

impl Transaction {
    /// Streams the pairs of `range`, such as `"a".."m"`, `..` or a [`prefix`](crate::prefix).
    ///
    /// Each item reflects the transaction's own writes until then, so a key that is written ahead
    /// of the stream is yielded too: to copy keys within the range, collect them first.
    ///
    /// A serializable transaction conflicts only with changes among the keys that the stream has
    /// passed, whether it reached its end or its limit or was dropped. After [`TxnScan::keys`], a
    /// changed value is no conflict.
    ///
    /// The stream holds a clone of the transaction.
    ///
    /// ```no_run
    /// # async fn example(txn: quorate_client::Transaction) -> quorate_client::TxnResult<()> {
    /// use futures::TryStreamExt;
    /// use quorate_client::prefix;
    ///
    /// let newest = txn.range(prefix("order/")).rev().limit(1).try_next().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn range(&self, range: impl IntoKeyRange) -> TxnScan {
        TxnScan::new(Source::Transaction(self.clone()), range.into_key_range())
    }
}

impl Snapshot {
    /// Streams the pairs of `range`, such as `"a".."m"`, `..` or a [`prefix`](crate::prefix).
    pub fn range(&self, range: impl IntoKeyRange) -> TxnScan {
        TxnScan::new(Source::Snapshot(self.clone()), range.into_key_range())
    }
}

impl TxnScan {
    fn new(source: Source, range: KeyRange) -> Self {
        Self {
            source,
            invalid: check_range(&range.start, &range.end).err(),
            rest: Some(range).filter(has_keys),
            limit: usize::MAX,
            reverse: false,
            key_only: false,
            page_limit: usize::MAX,
            deleted: 0,
            paging: Paging::Idle,
        }
    }

    /// Reverses the direction. A limit applies in the new direction, even if it was set earlier.
    pub fn rev(self) -> Self {
        Self { reverse: !self.reverse, paging: Paging::Idle, ..self }
    }

    /// Limits the number of pairs. Unlike `take`, it also keeps stores from reading more.
    pub fn limit(self, pairs: usize) -> Self {
        Self { limit: self.limit.min(pairs), ..self }
    }

    /// Yields only the keys. Stores do not send the values.
    pub fn keys(self) -> impl Stream<Item = TxnResult<Bytes>> + Send + Unpin + fmt::Debug {
        Self { key_only: true, ..self }.map_ok(|(key, _)| key)
    }

    fn poll_pair(&mut self, context: &mut Context<'_>) -> Poll<TxnResult<Option<KvPair>>> {
        self.invalid.take().map_or(Ok(()), Err)?;
        while let Some(rest) = self.rest.as_mut().filter(|_| self.limit > 0) {
            let (reverse, key_only) = (self.reverse, self.key_only);
            let page = match &mut self.paging {
                Paging::Idle => {
                    let Some(unread) = self.source.skip_emptied(rest.clone(), reverse)? else {
                        break;
                    };
                    *rest = unread;
                    let limit = self.limit.saturating_add(self.deleted).min(self.page_limit);
                    let page = self.source.clone().fetch(rest.clone(), limit, reverse, key_only);
                    self.paging = Paging::Fetching(page.boxed());
                    continue;
                }
                Paging::Fetching(page) => {
                    let page = ready!(page.poll_unpin(context))?;
                    let bytes = page.pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
                    if !page.pairs.is_empty() {
                        self.page_limit =
                            next_page_limit(PAGE_BYTES, page.pairs.len(), bytes) as usize;
                    }
                    self.paging = Paging::Reading(page);
                    continue;
                }
                Paging::Reading(page) => page,
            };
            let step = match &self.source {
                Source::Snapshot(_) => page.step(rest, reverse, key_only, None, None),
                Source::Transaction(Transaction { shared }) => shared.with_pending(|pending| {
                    let reads = shared.is_serializable().then_some(&mut pending.reads);
                    page.step(rest, reverse, key_only, Some(&mut pending.writes), reads)
                })?,
            };
            let is_last_page = match reverse {
                false => page.range.end == rest.end,
                true => page.range.start == rest.start,
            };
            // TiKV's clients can write the empty key, which as an end would mean no bound.
            let is_exhausted = !has_keys(rest) || (reverse && rest.end.is_empty());
            if is_exhausted || (is_last_page && matches!(step, Step::PageEnd)) {
                self.rest = None;
            }
            match step {
                Step::Pair(pair) => {
                    self.limit -= 1;
                    return Poll::Ready(Ok(Some(pair)));
                }
                Step::Deleted => self.deleted += 1,
                Step::PageEnd => self.paging = Paging::Idle,
            }
        }
        Poll::Ready(Ok(None))
    }
}

impl Stream for TxnScan {
    type Item = TxnResult<KvPair>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let scan = self.get_mut();
        let item = ready!(scan.poll_pair(context)).transpose();
        if !matches!(item, Some(Ok(_))) {
            (scan.rest, scan.paging) = (None, Paging::Idle);
        }
        Poll::Ready(item)
    }
}

impl fmt::Debug for TxnScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TxnScan")
            .field("rest", &self.rest)
            .field("reverse", &self.reverse)
            .finish_non_exhaustive()
    }
}

impl Source {
    fn skip_emptied(&self, range: KeyRange, reverse: bool) -> TxnResult<Option<KeyRange>> {
        match self {
            Self::Transaction(Transaction { shared }) => {
                shared.with_pending(|pending| pending.writes.emptied.skip(range, reverse))
            }
            Self::Snapshot(_) => Ok(Some(range)),
        }
    }

    /// Reads the first page of `range`, or the last with `reverse`.
    async fn fetch(
        self,
        range: KeyRange,
        limit: usize,
        reverse: bool,
        key_only: bool,
    ) -> TxnResult<Page> {
        let reader = match &self {
            Self::Transaction(transaction) => transaction.snapshot(),
            Self::Snapshot(snapshot) => snapshot.reader(),
        };
        let read = reader.page(&range.start, &range.end, limit, reverse, key_only).await;
        let (pairs, next) = match &self {
            Self::Transaction(transaction) => transaction.shared.observe(read),
            Self::Snapshot(_) => read,
        }?;
        let range = match next {
            Some(start) if reverse => KeyRange { start, ..range },
            Some(end) => KeyRange { end, ..range },
            None => range,
        };
        Ok(Page { range, pairs: pairs.into(), recorded: None })
    }
}

impl Page {
    /// Moves the near end of `rest` past the next stored or written key of this page, or else to
    /// the page's far end. Records what it has passed in `reads`, and the empty part in `writes`.
    fn step(
        &mut self,
        rest: &mut KeyRange,
        reverse: bool,
        key_only: bool,
        writes: Option<&mut WriteBuffer>,
        reads: Option<&mut ReadSet>,
    ) -> Step {
        // The bound between a key and the keys that follow it in the stream.
        let beyond = |key: &Bytes| if reverse { key.clone() } else { key_after(key) };
        let until = |from: &KeyRange, bound: Bytes| match reverse {
            false => KeyRange { start: from.start.clone(), end: bound },
            true => KeyRange { start: bound, end: from.end.clone() },
        };
        let far_end = if reverse { &self.range.start } else { &self.range.end };
        let mut bound = self.pairs.front().map_or_else(|| far_end.clone(), |(key, _)| beyond(key));
        let own = writes
            .as_ref()
            .and_then(|writes| writes.first_in(&until(rest, bound.clone()), reverse));
        let is_stored = match &own {
            Some((key, _)) => {
                bound = beyond(key);
                self.pairs.front().is_some_and(|(stored, _)| stored == key)
            }
            None => true,
        };
        let stored = if is_stored { self.pairs.pop_front() } else { None };
        if let Some(reads) = reads {
            let passed = until(&self.range, bound.clone());
            reads.widen(self.recorded.take(), &passed);
            self.recorded = Some(passed);
            if let Some((key, value)) = &stored {
                reads.record_row(key, (!key_only).then_some(value));
            }
        }
        let step = match (own, stored) {
            (Some((key, Some(value))), _) | (None, Some((key, value))) => Step::Pair((key, value)),
            (Some((_, None)), _) => Step::Deleted,
            (None, None) => Step::PageEnd,
        };
        if let Some(emptied) = writes.map(|writes| &mut writes.emptied) {
            match &step {
                Step::Deleted => emptied.insert(until(rest, bound.clone())),
                Step::PageEnd => emptied.extend(until(rest, bound.clone())),
                // As an end, the empty key would mean no bound.
                Step::Pair((key, _)) if emptied.is_empty() || key.is_empty() => {}
                Step::Pair((key, _)) => {
                    emptied.extend(until(rest, if reverse { key_after(key) } else { key.clone() }));
                }
            }
        }
        *(if reverse { &mut rest.end } else { &mut rest.start }) = bound;
        step
    }
}
