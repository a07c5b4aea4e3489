//! Bulk export and import of transactional keys; see [`crate::bulk`].

use bytes::Bytes;
use quorate_proto::{KeyRange, Tso};

use super::{Transaction, TxnResult, read::TxnSnapshot, resolve::ResolvedLocks};
use crate::{
    base::{error::Result, limits::check_range, record::BulkRecord},
    dispatch::{
        client::Client,
        parts::{PART_BYTES, WRITE_ITEMS},
    },
    placement::Timestamp,
    raw::scan::{PAGE_BYTES, next_page_limit},
};

/// An upper bound on a mutation's encoded size, excluding its key and value.
const OVERHEAD: usize = 32;

/// The state of a paged snapshot scan.
pub(crate) struct SnapshotPaging {
    read_ts: Tso,
    /// The first key of the next page, or `None` at the end of the scan.
    cursor: Option<Bytes>,
    end: Bytes,
    /// Maximum pairs in the next page.
    page_limit: usize,
    pub(crate) page_bytes: usize,
}

impl SnapshotPaging {
    pub(crate) fn new(KeyRange { start, end }: KeyRange, at: Timestamp) -> Result<Self> {
        check_range(&start, &end)?;
        let cursor = Some(start).filter(|start| end.is_empty() || *start < end);
        Ok(Self { read_ts: Tso(at.as_u64()), cursor, end, page_limit: 1, page_bytes: PAGE_BYTES })
    }

    pub(crate) async fn read_next_page(
        &mut self,
        client: &Client,
    ) -> TxnResult<Option<Vec<BulkRecord>>> {
        let Some(from) = &self.cursor else { return Ok(None) };
        let snapshot = TxnSnapshot {
            client,
            read_ts: self.read_ts,
            resolved_locks: &ResolvedLocks::default(),
        };
        let (pairs, next) = snapshot.page(from, &self.end, self.page_limit, false, false).await?;
        let record = |(key, value)| BulkRecord { key, value, expires_ms: None };
        let records: Vec<_> = pairs.into_iter().map(record).collect();
        let bytes = records.iter().map(BulkRecord::size).sum();
        self.page_limit = next_page_limit(self.page_bytes, records.len(), bytes) as usize;
        self.cursor = next;
        Ok(Some(records))
    }
}

impl Client {
    /// Writes transactional keys, which do not expire. It is not atomic: the records are split into
    /// transactions small enough for one-phase commit (1PC), which also needs all keys of a
    /// transaction in one region, so `records` should be sorted.
    ///
    /// # Errors
    /// As [`Client::transaction`]. Some of the keys may have been written.
    pub async fn load_transactional(&self, records: &[BulkRecord]) -> TxnResult<()> {
        self.load_transactional_observed(records, || {}).await
    }

    /// Like [`Self::load_transactional`], but calls `on_commit` after each transaction. This is not a
    /// stable API.
    #[doc(hidden)]
    pub async fn load_transactional_observed(
        &self,
        records: &[BulkRecord],
        on_commit: impl FnMut(),
    ) -> TxnResult<()> {
        self.write_transactional(records, |it| (&it.key, Some(&it.value)), on_commit).await
    }

    /// Like [`Self::load_transactional`], but deletes the keys whose value is `None`.
    ///
    /// # Errors
    /// As [`Self::load_transactional`].
    pub async fn load_transactional_changes(
        &self,
        changes: &[(Bytes, Option<Bytes>)],
    ) -> TxnResult<()> {
        self.write_transactional(changes, |(key, value)| (key, value.as_ref()), || {}).await
    }

    async fn write_transactional<T>(
        &self,
        mut records: &[T],
        pair: fn(&T) -> (&Bytes, Option<&Bytes>),
        mut on_commit: impl FnMut(),
    ) -> TxnResult<()> {
        let size = move |record: &T| pair(record).0.len() + pair(record).1.map_or(0, Bytes::len);
        while !records.is_empty() {
            let mut bytes = 0;
            let fitting = records.iter().take(WRITE_ITEMS).take_while(|record| {
                bytes += size(record) + OVERHEAD;
                bytes <= PART_BYTES
            });
            // Data from other clients may include the empty key. It sorts first and would become
            // the primary, so write it alone: no other key's lock then has an empty primary.
            let count = if pair(&records[0]).0.is_empty() { 1 } else { fitting.count().max(1) };
            let (part, rest) = records.split_at(count);
            let put = |txn: Transaction| async move {
                txn.mark_blind();
                part.iter().try_for_each(|record| {
                    txn.write(size(record), |writes| match pair(record) {
                        (key, Some(value)) => writes.put(key.clone(), value.clone()),
                        (key, None) => writes.delete(key.clone()),
                    })
                })
            };
            self.transaction(put).await?;
            on_commit();
            records = rest;
        }
        Ok(())
    }
}
