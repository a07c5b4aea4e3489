//! Validates a serializable transaction by repeating its reads at its commit timestamp (ADR 94).
//!
//! These are ordinary snapshot reads, so each one also forces later writers of its keys above that
//! timestamp. If no result differs, the transaction equals one that ran entirely at its commit.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_proto::{Tso, limits::MAX_VALIDATED_READS};
use quorate_wire::kvrpcpb::ValidatedRead;

use super::{
    error::{TxnError, TxnResult},
    read::TxnSnapshot,
    read_set::ReadSet,
    resolve::ResolvedLocks,
};
use crate::dispatch::{
    client::Client,
    execute::{RegionLookup, RetryState},
};

/// Maximum concurrent point reads. They share the messages of each store's stream.
const CONCURRENT_GETS: usize = 64;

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
            let reads = reads.points.iter().map(|(key, hash)| {
                let value_hash = hash.map_or(Bytes::new(), |it| it.as_bytes().to_vec().into());
                let is_inside = route.region.range.contains(&mode.routing_key(key));
                is_inside.then(|| ValidatedRead { key: key.clone(), value_hash })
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
                match self.get(key).await?.as_deref().map(blake3::hash) == *before {
                    true => Ok(()),
                    false => Err(TxnError::Conflict { key: key.clone() }),
                }
            })
            .boxed()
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
        let mut cursor = Some(start.clone());
        while let Some(from) = cursor {
            let (pairs, next) = self.page(&from, end, usize::MAX, false).await?;
            if let Some(key) = reads.first_change(&from, next.as_ref().unwrap_or(end), &pairs) {
                return Err(TxnError::Conflict { key });
            }
            cursor = next;
        }
        Ok(())
    }
}
