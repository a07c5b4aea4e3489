//! Reads that return commit timestamps, scans in pages of bounded size, and counts.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future, future::BoxFuture, stream};
use quorate_proto::KeyRange;
use quorate_proto::limits::MAX_SCAN_LIMIT;
use quorate_proto::range_set::has_keys;
use quorate_proto::wire::kvrpcpb::ScanPage;

use super::{
    Snapshot, Transaction, TxnResult,
    read::{CONCURRENT_GETS, TxnSnapshot},
    read_set::Fingerprint,
};
use crate::{
    base::{
        bytes::IntoBytes,
        limits::{check_key, check_range},
    },
    dispatch::execute::RegionLookup,
    placement::Timestamp,
};

/// Keys that one request counts.
const COUNT_STEP: u32 = 65_536;

/// A committed value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// The value, or the prefix of it that a scan asked for.
    pub value: Bytes,
    /// The commit timestamp of the transaction that wrote it.
    pub commit_ts: Timestamp,
}

/// The bounds and the contents of one page of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageOptions {
    /// Maximum rows. The default and the cap are 10,240.
    pub limit: usize,
    /// Maximum bytes of the rows, which a single row may exceed. The default is 1 MiB, and the cap
    /// just under 4 MiB.
    pub max_bytes: usize,
    /// Returns only this many bytes of each value. With 0, the store reads no values.
    pub value_prefix: Option<usize>,
    /// Reads from the end of the range, in descending key order.
    pub reverse: bool,
}

impl Default for PageOptions {
    fn default() -> Self {
        let limit = MAX_SCAN_LIMIT as usize;
        Self { limit, max_bytes: 1 << 20, value_prefix: None, reverse: false }
    }
}

/// One page of a scan. It ends with its region, so it may be empty although more rows follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionedPage {
    /// The keys and their values, in scan order.
    pub rows: Vec<(Bytes, Versioned)>,
    /// The part of the range that remains to be read, if any.
    pub rest: Option<KeyRange>,
}

impl Snapshot {
    /// Returns the value of `key` with its commit timestamp, or `None` if it is absent.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_versioned<K>(&self, key: impl IntoBytes<K>) -> TxnResult<Option<Versioned>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        self.reader().get_versioned(&key).await
    }

    /// Like [`Self::get_versioned`] for several keys. Returns the results in the order of `keys`.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn batch_get_versioned(&self, keys: Vec<Bytes>) -> TxnResult<Vec<Option<Versioned>>> {
        get_all(keys, |key| self.get_versioned(key)).await
    }

    /// Reads the first page of `range`, with commit timestamps.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan_versioned(
        &self,
        range: KeyRange,
        options: PageOptions,
    ) -> TxnResult<VersionedPage> {
        self.reader().versioned_page(range, options).await
    }

    /// Returns the number of keys in `range`. The stores count them without reading values, in
    /// steps that each have their own deadline, and in up to
    /// [`batch_concurrency`](crate::ClientOptions::batch_concurrency) regions at a time.
    ///
    /// # Errors
    /// As [`Self::scan_versioned`].
    pub async fn count(&self, range: KeyRange) -> TxnResult<u64> {
        check_range(&range.start, &range.end)?;
        self.reader().count(range).await
    }
}

impl Transaction {
    /// Like [`Snapshot::get_versioned`]. It does not see the transaction's own writes, which have no
    /// commit timestamp yet. In a serializable transaction, it conflicts even with a write of the
    /// same value.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_versioned<K>(&self, key: impl IntoBytes<K>) -> TxnResult<Option<Versioned>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        let found = self.shared.observe(self.snapshot().get_versioned(&key).await)?;
        self.shared.with_pending(|pending| {
            if self.shared.is_serializable() {
                pending.reads.record_point(&key, found.as_ref().map(Fingerprint::of_version));
            }
        })?;
        Ok(found)
    }

    /// Like [`Self::get_versioned`] for several keys. Returns the results in the order of `keys`.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn batch_get_versioned(&self, keys: Vec<Bytes>) -> TxnResult<Vec<Option<Versioned>>> {
        get_all(keys, |key| self.get_versioned(key)).await
    }

    /// Like [`Snapshot::scan_versioned`], with the rules of [`Self::get_versioned`]. Only the part
    /// of the range that the page covers counts as read.
    ///
    /// # Errors
    /// As [`Snapshot::scan_versioned`].
    pub async fn scan_versioned(
        &self,
        range: KeyRange,
        options: PageOptions,
    ) -> TxnResult<VersionedPage> {
        let page = self.snapshot().versioned_page(range.clone(), options).await;
        let page = self.shared.observe(page)?;
        let (start, end) = match &page.rest {
            None => (&range.start, &range.end),
            Some(rest) if options.reverse => (&rest.end, &range.end),
            Some(rest) => (&range.start, &rest.start),
        };
        self.shared.with_pending(|pending| {
            if self.shared.is_serializable() && options.limit > 0 && has_keys(&range) {
                pending.reads.record_versions(start, end, &page.rows);
            }
        })?;
        Ok(page)
    }
}

impl TxnSnapshot<'_> {
    fn count(&self, range: KeyRange) -> BoxFuture<'_, TxnResult<u64>> {
        stream::try_unfold(Some(range).filter(has_keys), |rest| self.next_region(rest))
            .map_ok(|part| self.count_in_steps(part))
            .try_buffer_unordered(self.client.inner.options.batch_concurrency.max(1))
            .try_fold(0, |total, count| future::ok(total + count))
            .boxed()
    }

    /// Divides `range` at the end of its first region.
    async fn next_region(
        &self,
        range: Option<KeyRange>,
    ) -> TxnResult<Option<(KeyRange, Option<KeyRange>)>> {
        let Some(range) = range else { return Ok(None) };
        let mut attempt = self.client.inner.txn_retry_state("scan");
        let mode = attempt.key_mode();
        let lookup = RegionLookup::At(mode.routing_key(&range.start));
        let route = self.client.inner.route(&mut attempt, &lookup).await?;
        let end = mode.plain_key(&route.region.range.end);
        Ok(Some(match range.can_split_at(&end) {
            true => (KeyRange::new(range.start, end.clone()), Some(KeyRange::new(end, range.end))),
            false => (range, None),
        }))
    }

    /// Counts a range sequentially. It may cover several regions if its route was outdated.
    async fn count_in_steps(&self, range: KeyRange) -> TxnResult<u64> {
        let page = Some(ScanPage { count_only: true, ..ScanPage::default() });
        let (mut cursor, mut count) = (Some(range.start), 0);
        while let Some(from) = cursor {
            let (response, next) =
                self.scan_region(&from, &range.end, COUNT_STEP, false, page).await?;
            count += response.page.map_or(0, |page| page.count);
            cursor = next;
        }
        Ok(count)
    }

    pub(super) async fn versioned_page(
        &self,
        range: KeyRange,
        PageOptions { limit, max_bytes, value_prefix, reverse }: PageOptions,
    ) -> TxnResult<VersionedPage> {
        check_range(&range.start, &range.end)?;
        if limit == 0 || !has_keys(&range) {
            return Ok(VersionedPage { rows: Vec::new(), rest: Some(range).filter(has_keys) });
        }
        let narrow = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let (max_bytes, value_prefix) = (narrow(max_bytes), value_prefix.map(narrow));
        let page = Some(ScanPage { max_bytes, value_prefix, count_only: false });
        let limit = narrow(limit).min(MAX_SCAN_LIMIT);
        let (response, next) =
            self.scan_region(&range.start, &range.end, limit, reverse, page).await?;
        let rows = response.pairs.into_iter().map(|pair| {
            let commit_ts = Timestamp::from_u64(pair.commit_ts);
            (pair.key, Versioned { value: pair.value, commit_ts })
        });
        let rest = next.map(|next| match reverse {
            false => KeyRange { start: next, ..range },
            true => KeyRange { end: next, ..range },
        });
        Ok(VersionedPage { rows: rows.collect(), rest })
    }
}

fn get_all<'a, F>(
    keys: Vec<Bytes>,
    get: impl Fn(Bytes) -> F + Send + 'a,
) -> BoxFuture<'a, TxnResult<Vec<Option<Versioned>>>>
where
    F: Future<Output = TxnResult<Option<Versioned>>> + Send + 'a,
{
    stream::iter(keys).map(get).buffered(CONCURRENT_GETS).try_collect().boxed()
}
