//! Bulk export and import, on which backup and restore are built.
//!
//! Keys are read and written as stored, with any API V2 prefix and encoding, so API V2 keys need no
//! special handling.

mod ingest;

use std::fmt;

use bytes::Buf as _;
use quorate_proto::KeyRange;
use quorate_proto::limits::EXPIRY_CF;
use quorate_proto::wire::kvrpcpb;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

pub use self::ingest::Ingestion;
pub use crate::base::record::BulkRecord;
use crate::{
    base::{
        error::{Error, Result},
        limits::check_pair,
    },
    dispatch::{
        client::{Client, KvPair},
        parts::{BatchSpec, WRITE_ITEMS},
    },
    placement::Timestamp,
    raw::{
        batch::last_of_each,
        scan::{PAGE_BYTES, Paging, ScanRequest},
    },
    txn::{TxnResult, bulk::SnapshotPaging},
};

/// A paged scan of a range, in key order.
pub struct BulkScan {
    client: Client,
    paging: BulkPaging,
}

impl fmt::Debug for BulkScan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BulkScan").finish_non_exhaustive()
    }
}

enum BulkPaging {
    Raw(Paging),
    Transactional(SnapshotPaging),
}

impl BulkScan {
    /// Creates a scan of raw keys with their expiry. Each page is read at a different time.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the range is invalid.
    pub fn raw(client: &Client, range: KeyRange) -> Result<Self> {
        let scan = expiry_scan(range, usize::MAX);
        Ok(Self { client: client.clone(), paging: BulkPaging::Raw(client.inner.paging(scan)?) })
    }

    /// Creates a scan of transactional keys as of `at`. A long scan must hold back GC with
    /// [`hold_safe_point`](crate::PlacementClient::hold_safe_point).
    ///
    /// # Errors
    /// As [`Self::raw`].
    pub fn transactional(client: &Client, range: KeyRange, at: Timestamp) -> Result<Self> {
        let paging = BulkPaging::Transactional(SnapshotPaging::new(range, at)?);
        Ok(Self { client: client.clone(), paging })
    }

    /// Sets the target page size, up to the default of 1 MiB. Smaller pages delay other requests
    /// less and take more round trips.
    #[must_use]
    pub fn with_page_bytes(mut self, bytes: usize) -> Self {
        let (BulkPaging::Raw(Paging { page_bytes, .. })
        | BulkPaging::Transactional(SnapshotPaging { page_bytes, .. })) = &mut self.paging;
        *page_bytes = bytes.min(PAGE_BYTES);
        self
    }

    /// Returns the next page, or `None` at the end. A page has about 1 MiB, at most 16 MiB, and may
    /// be empty.
    ///
    /// # Errors
    /// As for any read. Each page has its own deadline.
    pub async fn next_page(&mut self) -> TxnResult<Option<Vec<BulkRecord>>> {
        let paging = match &mut self.paging {
            BulkPaging::Raw(paging) => paging,
            BulkPaging::Transactional(paging) => return paging.read_next_page(&self.client).await,
        };
        let (inner, mut pairs) = (&self.client.inner, Vec::new());
        if !inner
            .read_next_page(
                &mut inner.read_retry_state("scan", inner.read_from),
                paging,
                &mut pairs,
            )
            .await?
        {
            return Ok(None);
        }
        Ok(Some(split_expiries(pairs)?))
    }
}

/// Returns the request for the first `limit` raw keys of a range, with their expiry times.
fn expiry_scan(KeyRange { start, end }: KeyRange, limit: usize) -> ScanRequest {
    ScanRequest { start, end, limit, key_only: false, reverse: false, cf: EXPIRY_CF }
}

/// Parses the result of an [`expiry_scan`], in which each value ends with its 8-byte expiry time,
/// or `u64::MAX` for none.
fn split_expiries(pairs: Vec<KvPair>) -> Result<Vec<BulkRecord>> {
    let records = pairs.into_iter().map(|(key, mut value)| {
        let expires_ms = value.split_off(value.len().checked_sub(8)?).get_u64();
        Some(BulkRecord { key, value, expires_ms: Some(expires_ms).filter(|ms| *ms < u64::MAX) })
    });
    records.collect::<Option<_>>().ok_or_else(|| Error::Refused {
        operation: "scan",
        reason: "the store's response has no expiry time".to_owned(),
    })
}

impl Client {
    /// Like [`Client::scan`], but returns the expiry times too.
    ///
    /// # Errors
    /// As [`Client::get`].
    #[doc(hidden)]
    pub async fn scan_records(&self, range: KeyRange, limit: usize) -> Result<Vec<BulkRecord>> {
        let scan = expiry_scan(range, limit);
        split_expiries(self.inner.scan("scan", scan).await?)
    }

    /// Writes raw keys with their expiry times, and returns the number of records that were skipped
    /// because they have expired by placement's clock. Like [`Client::batch_put`], it is not atomic.
    /// Stores before release 0.2.0 round the remaining time up to whole seconds.
    ///
    /// # Errors
    /// As [`Client::batch_put`].
    pub async fn load_raw(&self, mut records: Vec<BulkRecord>) -> Result<usize> {
        for record in &records {
            check_pair(&record.key, &record.value)?;
        }
        let now_ms = self.placement().timestamp().await?.physical_ms;
        let all = records.len();
        records.retain(|record| record.expires_ms.is_none_or(|ms| ms > now_ms));
        let expired = all - records.len();
        let ttl =
            |record: &BulkRecord| record.expires_ms.map_or(0, |ms| (ms - now_ms).div_ceil(1_000));
        let pair = |record: &BulkRecord| kvrpcpb::KvPair {
            error: None,
            key: record.key.clone(),
            value: record.value.clone(),
            commit_ts: 0,
        };
        let spec = BatchSpec {
            key: |record: &BulkRecord| &record.key,
            bytes: BulkRecord::size,
            max_items: WRITE_ITEMS,
            make_request: |records: &[BulkRecord], context| {
                RequestCmd::RawBatchPut(kvrpcpb::RawBatchPutRequest {
                    context: Some(context),
                    pairs: records.iter().map(pair).collect(),
                    ttls: records.iter().map(ttl).collect(),
                    expires_ms: records.iter().map(|it| it.expires_ms.unwrap_or(0)).collect(),
                    ..Default::default()
                })
            },
        };
        self.inner.write_parts("load", last_of_each(records, spec.key), &spec).await?;
        Ok(expired)
    }
}
