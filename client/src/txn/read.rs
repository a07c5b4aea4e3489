//! MVCC snapshot reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::wire::kvrpcpb::{
    BatchGetRequest, GetRequest, KeyError, LockInfo, ScanPage, ScanRequest, ScanResponse,
};
use quorate_proto::{Region, Tso, limits};

use super::{
    call::{RegionResponse, TxnCall},
    error::{TxnResult, from_key_error},
    resolve::{LockResolver, ResolvedLocks},
    versioned::Versioned,
};
use crate::{
    base::error::Error,
    dispatch::{
        client::{Client, KvPair},
        execute::RetryState,
        parts::BatchSpec,
    },
    placement::Timestamp,
    raw::{
        batch::MAX_READ_KEYS,
        scan::{key_after, lower_end},
    },
};

/// Maximum concurrent point reads. They share the messages of each store's stream.
pub(super) const CONCURRENT_GETS: usize = 64;

/// A read view at one timestamp.
pub(super) struct TxnSnapshot<'a> {
    pub(super) client: &'a Client,
    pub(super) read_ts: Tso,
    pub(super) resolved_locks: &'a ResolvedLocks,
}

impl TxnSnapshot<'_> {
    /// Returns the value of a key, resolving locks as necessary.
    pub(super) async fn get(&self, key: &Bytes) -> TxnResult<Option<Bytes>> {
        Ok(self.read_key(key, false).await?.map(|found| found.value))
    }

    /// Like [`Self::get`], with the commit timestamp.
    pub(super) async fn get_versioned(&self, key: &Bytes) -> TxnResult<Option<Versioned>> {
        self.read_key(key, true).await
    }

    async fn read_key(&self, key: &Bytes, need_commit_ts: bool) -> TxnResult<Option<Versioned>> {
        let mut attempt = self.client.inner.txn_retry_state("get");
        loop {
            let context = Some(self.resolved_locks.context());
            let request =
                GetRequest { context, key: key.clone(), version: self.read_ts.0, need_commit_ts };
            let response = self.client.inner.call_one(&mut attempt, key, request).await?;
            match response.error {
                None if response.not_found => return Ok(None),
                None => {
                    let commit_ts = Timestamp::from_u64(response.commit_ts);
                    return Ok(Some(Versioned { value: response.value, commit_ts }));
                }
                Some(error) => self.resolve_locks(&mut attempt, [*error], need_commit_ts).await?,
            }
        }
    }

    /// Returns the values of those `keys` that have one, with a request for each part of a region.
    pub(super) async fn batch_get(&self, keys: Vec<Bytes>) -> TxnResult<BTreeMap<Bytes, Bytes>> {
        let found = self.read_keys(keys, MAX_READ_KEYS, false).await?;
        Ok(found.into_iter().map(|(key, found)| (key, found.value)).collect())
    }

    /// Like [`Self::batch_get`], with up to `max_items` keys in a request. The commit timestamps are
    /// zero without `need_commit_ts`.
    pub(super) async fn read_keys(
        &self,
        mut keys: Vec<Bytes>,
        max_items: usize,
        need_commit_ts: bool,
    ) -> TxnResult<BTreeMap<Bytes, Versioned>> {
        let mut attempt = self.client.inner.txn_retry_state("batch_get");
        let mut found = BTreeMap::new();
        while !keys.is_empty() {
            keys.sort_unstable();
            keys.dedup();
            let spec = BatchSpec {
                key: |key: &Bytes| key,
                bytes: Bytes::len,
                max_items,
                make_request: |keys: &[Bytes], routing| {
                    let (context, keys) = (Some(self.resolved_locks.context()), keys.to_vec());
                    let version = self.read_ts.0;
                    BatchGetRequest { context, keys, version, need_commit_ts }.command(routing)
                },
            };
            let mut errors = Vec::new();
            for part in
                self.client.inner.run_parts(&attempt, std::mem::take(&mut keys), &spec).await
            {
                let response = BatchGetRequest::extract_response(&attempt, part.result?)?;
                let known_errors = errors.len();
                errors.extend(response.error);
                errors.extend(
                    response.pairs.iter().filter_map(|pair| pair.error.as_deref().cloned()),
                );
                if errors.len() > known_errors {
                    keys.extend(part.items);
                    continue;
                }
                for pair in response.pairs {
                    let commit_ts = Timestamp::from_u64(pair.commit_ts);
                    found.insert(pair.key, Versioned { value: pair.value, commit_ts });
                }
            }
            if !errors.is_empty() {
                self.resolve_locks(&mut attempt, errors, need_commit_ts).await?;
            }
        }
        Ok(found)
    }

    /// Returns one page of pairs from the region of `start`, and the start of the next page (`None`
    /// at the end). With `reverse`, reads downwards from `end` and returns the end of the next page.
    pub(super) async fn page(
        &self,
        start: &Bytes,
        end: &Bytes,
        limit: usize,
        reverse: bool,
        key_only: bool,
    ) -> TxnResult<(Vec<KvPair>, Option<Bytes>)> {
        let max_page = self.client.inner.options.scan_page.clamp(1, limits::MAX_SCAN_LIMIT);
        let limit = u32::try_from(limit).unwrap_or(max_page).clamp(1, max_page);
        let (response, next) = self.send_scan(start, end, limit, reverse, key_only, None).await?;
        Ok((response.pairs.into_iter().map(|pair| (pair.key, pair.value)).collect(), next))
    }

    /// Like [`Self::page`], but returns the store's response.
    pub(super) fn scan_region<'a>(
        &'a self,
        start: &'a Bytes,
        end: &'a Bytes,
        limit: u32,
        reverse: bool,
        page: Option<ScanPage>,
    ) -> BoxFuture<'a, TxnResult<(ScanResponse, Option<Bytes>)>> {
        self.send_scan(start, end, limit, reverse, false, page)
    }

    fn send_scan<'a>(
        &'a self,
        start: &'a Bytes,
        end: &'a Bytes,
        mut limit: u32,
        reverse: bool,
        key_only: bool,
        page: Option<ScanPage>,
    ) -> BoxFuture<'a, TxnResult<(ScanResponse, Option<Bytes>)>> {
        Box::pin(async move {
            let mut attempt = self.client.inner.txn_retry_state("scan");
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
                    key_only,
                    limit,
                    version: self.read_ts.0,
                    page,
                    ..ScanRequest::default()
                };
                let call = self.client.inner.call_towards(&mut attempt, &first_key, boundary, make);
                let (mut response, boundary) = match call.await? {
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
                let errors: Vec<KeyError> =
                    response.error.take().into_iter().chain(errors).collect();
                if !errors.is_empty() {
                    self.resolve_locks(&mut attempt, errors, page.is_some()).await?;
                    continue;
                }
                let last_key = match &response.page {
                    Some(end) => end.last_key.as_ref(),
                    None if response.pairs.len() < limit as usize => None,
                    None => response.pairs.last().map(|pair| &pair.key),
                };
                let next = match last_key {
                    Some(key) if reverse => key.clone(),
                    Some(key) => key_after(key),
                    None => stop(&boundary),
                };
                let is_last_page = match reverse {
                    false => next.is_empty() || (!end.is_empty() && next >= *end),
                    true => next <= *start,
                };
                return Ok((response, (!is_last_page).then_some(next)));
            }
        })
    }

    /// Resolves the locks among `errors`. Any other error fails the read.
    async fn resolve_locks(
        &self,
        attempt: &mut RetryState,
        errors: impl IntoIterator<Item = KeyError>,
        needs_commit_ts: bool,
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
            LockResolver::Reader {
                at: self.read_ts,
                resolved_locks: self.resolved_locks,
                needs_commit_ts,
            },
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
