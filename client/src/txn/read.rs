//! MVCC snapshot reads.

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::{Region, Tso, limits};
use quorate_wire::kvrpcpb::{GetRequest, KeyError, LockInfo, ScanRequest};

use super::{
    call::RegionResponse,
    error::{TxnResult, from_key_error},
    resolve::{LockResolver, ResolvedLocks},
};
use crate::{
    base::error::Error,
    dispatch::{
        client::{Client, KvPair},
        execute::RetryState,
    },
    raw::scan::{key_after, lower_end},
};

/// A read view at one timestamp.
pub(super) struct TxnSnapshot<'a> {
    pub(super) client: &'a Client,
    pub(super) read_ts: Tso,
    pub(super) resolved_locks: &'a ResolvedLocks,
}

impl TxnSnapshot<'_> {
    /// Returns the value of a key, resolving locks as necessary.
    pub(super) async fn get(&self, key: &Bytes) -> TxnResult<Option<Bytes>> {
        let mut attempt = self.client.inner.txn_retry_state("get");
        loop {
            let context = Some(self.resolved_locks.context());
            let request = GetRequest {
                context,
                key: key.clone(),
                version: self.read_ts.0,
                need_commit_ts: false,
            };
            let response = self.client.inner.call_one(&mut attempt, key, request).await?;
            match response.error {
                None => return Ok((!response.not_found).then_some(response.value)),
                Some(error) => self.resolve_locks(&mut attempt, [*error]).await?,
            }
        }
    }

    /// Returns one page of pairs from the region of `start`, and the start of the next page (`None`
    /// at the end). With `reverse`, reads downwards from `end` and returns the end of the next page.
    pub(super) fn page<'a>(
        &'a self,
        start: &'a Bytes,
        end: &'a Bytes,
        limit: usize,
        reverse: bool,
    ) -> BoxFuture<'a, TxnResult<(Vec<KvPair>, Option<Bytes>)>> {
        Box::pin(async move {
            let mut attempt = self.client.inner.txn_retry_state("scan");
            let max_page = self.client.inner.options.scan_page.clamp(1, limits::MAX_SCAN_LIMIT);
            let mut limit = u32::try_from(limit).unwrap_or(max_page).clamp(1, max_page);
            let (from, first_key) =
                if reverse { (end, last_key_below(end)) } else { (start, start.clone()) };
            let boundary: fn(&Region) -> &Bytes = match reverse {
                false => |region| &region.range.end,
                true => |region| &region.range.start,
            };
            // Returns the key at which the scan stops within a region.
            let stop = |boundary: &Bytes| match reverse {
                false => lower_end(end, boundary),
                true => start.max(boundary).clone(),
            };
            loop {
                let context = self.resolved_locks.context();
                let make = |boundary: &Bytes| ScanRequest {
                    context: Some(context.clone()),
                    start_key: from.clone(),
                    end_key: stop(boundary),
                    reverse,
                    limit,
                    version: self.read_ts.0,
                    ..ScanRequest::default()
                };
                let call = self.client.inner.call_towards(&mut attempt, &first_key, boundary, make);
                let (response, boundary) = match call.await? {
                    RegionResponse::Response(response, boundary) => (response, boundary),
                    RegionResponse::TooLarge(_) if limit > 1 => {
                        limit = (limit / 8).max(1);
                        continue;
                    }
                    RegionResponse::TooLarge(reason) => {
                        return Err(Error::Refused { operation: "scan", reason }.into());
                    }
                };
                let errors =
                    response.pairs.iter().filter_map(|pair| pair.error.as_deref().cloned());
                let errors: Vec<KeyError> = response.error.into_iter().chain(errors).collect();
                if !errors.is_empty() {
                    self.resolve_locks(&mut attempt, errors).await?;
                    continue;
                }
                let full = response.pairs.len() >= limit as usize;
                let next = match response.pairs.last() {
                    Some(last) if full && reverse => last.key.clone(),
                    Some(last) if full => key_after(&last.key),
                    Some(_) | None => stop(&boundary),
                };
                let pairs = response.pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
                let is_last_page = match reverse {
                    false => next.is_empty() || (!end.is_empty() && next >= *end),
                    true => next <= *start,
                };
                return Ok((pairs, (!is_last_page).then_some(next)));
            }
        })
    }

    /// Resolves the locks among `errors`. Any other error fails the read.
    async fn resolve_locks(
        &self,
        attempt: &mut RetryState,
        errors: impl IntoIterator<Item = KeyError>,
    ) -> TxnResult<()> {
        let mut locks: Vec<LockInfo> = Vec::new();
        for mut error in errors {
            match error.locked.take() {
                Some(lock) => locks.push(lock),
                None => return Err(from_key_error(attempt.operation, error)),
            }
        }
        // Boxed to keep the future of a read small.
        Box::pin(self.client.resolve_locks(
            attempt,
            locks,
            LockResolver::Reader(self.read_ts, self.resolved_locks),
        ))
        .await
    }
}

impl Client {
    /// Brings the cached route of `key` up to date, by reading the key through the retry loop.
    pub(crate) async fn refresh_txn_route(
        &self,
        operation: &'static str,
        key: Bytes,
        at: Tso,
    ) -> crate::base::error::Result<()> {
        let request = ScanRequest {
            start_key: key.clone(),
            end_key: key_after(&key),
            limit: 1,
            key_only: true,
            version: at.0,
            ..ScanRequest::default()
        };
        self.inner
            .call_one(&mut self.inner.txn_retry_state(operation), &key, request)
            .await
            .map(drop)
    }
}

/// Returns the greatest valid key below `end`, which is unbounded if it is empty.
///
/// A reverse scan is routed by this key, because the region directly below a boundary may be too
/// narrow to contain any transactional key.
fn last_key_below(end: &Bytes) -> Bytes {
    let mut key = end.to_vec();
    match key.pop() {
        Some(0) => return key.into(),
        Some(last) => key.push(last - 1),
        None => {}
    }
    key.resize(limits::MAX_KEY_BYTES, 0xff);
    key.into()
}
