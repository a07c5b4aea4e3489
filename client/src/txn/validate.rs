//! Validates a serializable transaction by repeating its reads at its commit timestamp
//! (`docs/design/transactions.md#serializable-transactions`).
//!
//! These are ordinary snapshot reads, so each one also forces later writers of its keys above that
//! timestamp. If no result differs, the transaction equals one that ran entirely at its commit.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_proto::{KeyRange, Tso, limits::MAX_VALIDATED_READS};
use quorate_wire::kvrpcpb::ValidatedRead;

use super::{
    error::{TxnError, TxnResult},
    read::{CONCURRENT_GETS, TxnSnapshot},
    read_set::{Fingerprint, ReadSet},
    resolve::ResolvedLocks,
    versioned::PageOptions,
};
use crate::dispatch::{
    client::Client,
    execute::{RegionLookup, RetryState},
};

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
                    Some(Fingerprint::Value(hash)) => (hash.as_bytes().to_vec().into(), 0),
                    // Only scans read keys without their values.
                    Some(Fingerprint::Exists) => return None,
                    // An older store would ignore `commit_ts`, but refuses an aligned request.
                    Some(Fingerprint::Version(_)) if !self.inner.alignment.is_required() => {
                        return None;
                    }
                    Some(Fingerprint::Version(at)) => (Bytes::new(), at.as_u64()),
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
    fn check_points<'a>(&'a self, reads: &'a ReadSet) -> BoxFuture<'a, TxnResult<()>> {
        let points = stream::iter(&reads.points).map(Ok);
        points
            .try_for_each_concurrent(CONCURRENT_GETS, move |(key, before)| async move {
                match self.is_unchanged(key, *before).await? {
                    true => Ok(()),
                    false => Err(TxnError::Conflict { key: key.clone() }),
                }
            })
            .boxed()
    }

    async fn is_unchanged(&self, key: &Bytes, before: Option<Fingerprint>) -> TxnResult<bool> {
        Ok(match before {
            None => self.get(key).await?.is_none(),
            Some(before @ (Fingerprint::Exists | Fingerprint::Value(_))) => {
                self.get(key).await?.is_some_and(|value| before.matches(&value, None))
            }
            Some(Fingerprint::Version(at)) => {
                self.get_versioned(key).await?.is_some_and(|found| found.commit_ts == at)
            }
        })
    }

    fn check_ranges<'a>(&'a self, reads: &'a ReadSet) -> BoxFuture<'a, TxnResult<()>> {
        let concurrency = self.client.inner.options.batch_concurrency.max(1);
        let ranges = stream::iter(&reads.ranges).map(Ok);
        ranges
            .try_for_each_concurrent(concurrency, move |(start, end)| {
                self.check_range(reads, start, end)
            })
            .boxed()
    }

    async fn check_range(&self, reads: &ReadSet, start: &Bytes, end: &Bytes) -> TxnResult<()> {
        let has_versions = reads.rows_in(start, end).any(|(_, row)| row.is_version());
        let has_hashes = reads.rows_in(start, end).any(|(_, row)| row.is_hash());
        let key_only = !has_hashes && reads.rows_in(start, end).next().is_some();
        let options =
            PageOptions { value_prefix: (!has_hashes).then_some(0), ..Default::default() };
        let mut cursor = Some(start.clone());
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
