//! Validates a serializable transaction by repeating its reads at its commit timestamp
//! (`docs/design/transactions.md#serializable-transactions`).
//!
//! These are ordinary snapshot reads, so each one also forces later writers of its keys above that
//! timestamp. If no result differs, the transaction equals one that ran entirely at its commit.
//!
//! Keys and ranges are read in batches. The read set tells the size of each result, so a batch is
//! bounded by its expected response, and only the batches in flight are in memory.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_VALIDATED_READS};
use quorate_proto::wire::kvrpcpb::{self, ScanPage, ScanRequest, ScanResponse, ValidatedRead};
use quorate_proto::{KeyRange, Tso};

use super::{
    error::{TxnError, TxnResult},
    read::TxnSnapshot,
    read_set::{Fingerprint, ReadSet},
    resolve::ResolvedLocks,
    versioned::PageOptions,
};
use crate::{
    dispatch::{
        client::Client,
        execute::{RegionLookup, RetryState},
        parts::BatchSpec,
    },
    placement::Timestamp,
};

/// Maximum keys or ranges in one request.
const MAX_BATCH_READS: usize = 1_024;
/// The bytes that a key or a range adds to a batch, besides its contents. This also keeps the rows
/// of a batch below the limit of a page.
const ROW_BYTES: usize = 64;

/// A key to read again, and its first result.
struct PointRead {
    key: Bytes,
    before: Option<Fingerprint>,
}

/// A range to read again, and what its first result held.
struct RangeRead {
    range: KeyRange,
    rows: usize,
    /// The expected size of the request and the response.
    bytes: usize,
    has_hashes: bool,
    has_versions: bool,
}

impl RangeRead {
    fn new(reads: &ReadSet, start: &Bytes, end: &Bytes) -> Self {
        let rows = || reads.rows_in(start, end);
        let row_bytes: usize =
            rows().map(|(key, row)| key.len() + row.value_bytes() + ROW_BYTES).sum();
        Self {
            range: KeyRange::new(start.clone(), end.clone()),
            rows: rows().count(),
            bytes: start.len() + end.len() + ROW_BYTES + row_bytes,
            has_hashes: rows().any(|(_, row)| row.is_hash()),
            has_versions: rows().any(|(_, row)| row.is_version()),
        }
    }
}

impl Client {
    /// Returns `reads` in the form that a leader validates, if they are a few point reads in the
    /// region of `primary`.
    pub(super) fn reads_for_leader<'a>(
        &'a self,
        attempt: &'a RetryState,
        reads: &'a ReadSet,
        primary: &'a Bytes,
    ) -> BoxFuture<'a, TxnResult<Option<Vec<ValidatedRead>>>> {
        Box::pin(async move {
            if !reads.ranges.is_empty() || reads.points.len() > MAX_VALIDATED_READS {
                return Ok(None);
            }
            let mode = attempt.key_mode();
            let lookup = RegionLookup::At(mode.routing_key(primary));
            let route = self.inner.route(&mut attempt.for_part(), &lookup).await?;
            let reads = reads.points.iter().map(|(key, found)| {
                let (value_hash, commit_ts) = match found {
                    None => (Bytes::new(), 0),
                    Some(Fingerprint::Value { hash, .. }) => (hash.as_bytes().to_vec().into(), 0),
                    // Only scans read keys without their values.
                    Some(Fingerprint::Exists) => return None,
                    Some(Fingerprint::Version { at, .. }) => (Bytes::new(), at.as_u64()),
                };
                let is_inside = route.region.range.contains(&mode.routing_key(key));
                is_inside.then(|| ValidatedRead { key: key.clone(), value_hash, commit_ts })
            });
            Ok(reads.collect())
        })
    }

    /// Checks that `reads` have the same results at `at`. `prewritten` is the transaction's start
    /// timestamp if it has locked its writes.
    ///
    /// # Errors
    /// [`TxnError::Conflict`] with a key that has changed, and the errors of any read.
    pub(super) fn validate<'a>(
        &'a self,
        reads: &'a ReadSet,
        at: Tso,
        prewritten: Option<Tso>,
    ) -> BoxFuture<'a, TxnResult<()>> {
        Box::pin(async move {
            // Earlier lock resolutions do not carry over: a transaction that was pushed past an
            // earlier timestamp can still commit below `at`.
            let resolved_locks = &ResolvedLocks::new(prewritten);
            let snapshot = &TxnSnapshot { client: self, read_ts: at, resolved_locks };
            snapshot.check_points(reads).await?;
            snapshot.check_ranges(reads).await
        })
    }
}

impl TxnSnapshot<'_> {
    /// Divides reads that are sorted by key into batches that each lie in one region.
    async fn batches<T>(
        &self,
        items: Vec<T>,
        key: fn(&T) -> &Bytes,
        bytes: fn(&T) -> usize,
    ) -> TxnResult<Vec<Vec<T>>> {
        let inner = &self.client.inner;
        let spec = BatchSpec { key, bytes, max_items: MAX_BATCH_READS, make_request: () };
        let attempt = inner.txn_retry_state("commit");
        let (batches, failed) = inner.partition(&attempt, items, &spec).await;
        failed.map(|part| part.result).transpose()?;
        Ok(batches)
    }

    fn concurrency(&self) -> usize {
        self.client.inner.options.batch_concurrency.max(1)
    }

    fn check_points<'a>(&'a self, reads: &'a ReadSet) -> BoxFuture<'a, TxnResult<()>> {
        let points = reads.points.iter();
        let points = points.map(|(key, before)| PointRead { key: key.clone(), before: *before });
        let points = points.collect();
        let bytes = |read: &PointRead| {
            read.key.len() + read.before.map_or(0, |before| before.value_bytes()) + ROW_BYTES
        };
        Box::pin(async move {
            let batches = self.batches(points, |read: &PointRead| &read.key, bytes).await?;
            let checks = stream::iter(batches).map(|batch| self.check_point_batch(batch));
            checks.buffer_unordered(self.concurrency()).try_collect().await
        })
    }

    async fn check_point_batch(&self, batch: Vec<PointRead>) -> TxnResult<()> {
        let keys = batch.iter().map(|read| read.key.clone()).collect();
        let has_versions = batch.iter().any(|read| read.before.is_some_and(|it| it.is_version()));
        let found = self.read_keys(keys, MAX_BATCH_READS, has_versions).await?;
        for PointRead { key, before } in batch {
            let is_unchanged = match (before, found.get(&key)) {
                (Some(before), Some(now)) => before.matches(&now.value, Some(now.commit_ts)),
                (before, now) => before.is_none() && now.is_none(),
            };
            if !is_unchanged {
                return Err(TxnError::Conflict { key });
            }
        }
        Ok(())
    }

    fn check_ranges<'a>(&'a self, reads: &'a ReadSet) -> BoxFuture<'a, TxnResult<()>> {
        Box::pin(async move {
            let mut single = Vec::new();
            let mut with_values = Vec::new();
            let mut keys_only = Vec::new();
            for (start, end) in &reads.ranges {
                let read = RangeRead::new(reads, start, end);
                if end.is_empty() {
                    // A store limits an open scan to the caller's roles, but would deny a batch.
                    single.push(read);
                } else if read.has_hashes {
                    with_values.push(read);
                } else {
                    keys_only.push(read);
                }
            }
            let mut batches = Vec::new();
            for ranges in [with_values, keys_only] {
                let bytes = |read: &RangeRead| read.bytes;
                batches.extend(self.batches(ranges, |read| &read.range.start, bytes).await?);
            }
            let checks = stream::iter(batches).map(|batch| self.check_range_batch(reads, batch));
            let mut checks = checks.buffer_unordered(self.concurrency());
            while let Some(unchecked) = checks.try_next().await? {
                single.extend(unchecked);
            }
            let checks = stream::iter(single).map(|read| self.check_range(reads, read));
            checks.buffer_unordered(self.concurrency()).try_collect().await
        })
    }

    /// Checks ranges with one request. Returns those that need requests of their own, because they
    /// have a lock, have grown or were split. A store before 0.2.0 checks none.
    async fn check_range_batch(
        &self,
        reads: &ReadSet,
        batch: Vec<RangeRead>,
    ) -> TxnResult<Vec<RangeRead>> {
        if batch.len() == 1 {
            return Ok(batch);
        }
        let response = self.read_ranges(&batch).await?;
        let mut counts = response.page.map(|page| page.range_pairs).unwrap_or_default().into_iter();
        let mut rest = &response.pairs[..];
        let mut unchecked = Vec::new();
        for read in batch {
            let pairs = counts.next().and_then(|count| rest.split_off(..count as usize));
            let Some(pairs) = pairs.filter(|it| it.iter().all(|pair| pair.error.is_none())) else {
                unchecked.push(read);
                continue;
            };
            let rows = pairs
                .iter()
                .map(|pair| (&pair.key, &pair.value, Some(Timestamp::from_u64(pair.commit_ts))));
            if let Some(key) = reads.first_change(&read.range.start, &read.range.end, rows) {
                return Err(TxnError::Conflict { key });
            }
        }
        Ok(unchecked)
    }

    /// Requests a batch of ranges, of which all or none need their values.
    async fn read_ranges(&self, batch: &[RangeRead]) -> TxnResult<ScanResponse> {
        let first = &batch[0];
        let to_wire = |read: &RangeRead| kvrpcpb::KeyRange {
            start_key: read.range.start.clone(),
            end_key: read.range.end.clone(),
        };
        let request = ScanRequest {
            context: Some(self.resolved_locks.context()),
            // A store of 0.1.8 ignores `ranges`, and checks the caller's roles for these bounds.
            start_key: first.range.start.clone(),
            end_key: first.range.end.clone(),
            // A page that reaches its limit counts as incomplete.
            limit: batch.iter().map(|read| read.rows as u32 + 1).sum(),
            version: self.read_ts.0,
            page: Some(ScanPage {
                max_bytes: MAX_ANSWER_BYTES as u32,
                value_prefix: (!first.has_hashes).then_some(0),
                count_only: false,
            }),
            ranges: batch.iter().map(to_wire).collect(),
            ..ScanRequest::default()
        };
        let mut attempt = self.client.inner.txn_retry_state("scan");
        Ok(self.client.inner.call_one(&mut attempt, &first.range.start, request).await?)
    }

    async fn check_range(&self, reads: &ReadSet, read: RangeRead) -> TxnResult<()> {
        let RangeRead { range, rows, has_hashes, has_versions, .. } = read;
        let end = &range.end;
        let key_only = !has_hashes && rows > 0;
        let options =
            PageOptions { value_prefix: (!has_hashes).then_some(0), ..Default::default() };
        let mut cursor = Some(range.start.clone());
        while let Some(from) = cursor {
            let change = if has_versions {
                let page =
                    self.versioned_page(KeyRange::new(from.clone(), end.clone()), options).await?;
                cursor = page.rest.map(|rest| rest.start);
                let rows = page.rows.iter().map(|(key, it)| (key, &it.value, Some(it.commit_ts)));
                reads.first_change(&from, cursor.as_ref().unwrap_or(end), rows)
            } else {
                let (pairs, next) = self.page(&from, end, usize::MAX, false, key_only).await?;
                cursor = next;
                let rows = pairs.iter().map(|(key, value)| (key, value, None));
                reads.first_change(&from, cursor.as_ref().unwrap_or(end), rows)
            };
            if let Some(key) = change {
                return Err(TxnError::Conflict { key });
            }
        }
        Ok(())
    }
}
