//! Reads from an engine snapshot that emit their rows in pages, so that memory use does not grow
//! with the result.
//!
//! Everything that decides what a read returns is fixed with the snapshot: the region, the time
//! used for TTL expiry, and the GC safe point. So repeating a read yields the same pages.

use bytes::Bytes;
use quorate_engine::{Cf, Reader};
use quorate_proto::wire::kvrpcpb::ScanResponse;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{RegionId, Tso};

use super::collect::{Collector, PairSink};
use super::{AdmittedRead, LockScan, RawScan, ReadError, ReadMode, ReadPath, TxnRead};
use crate::core::execution::result::RequestOutput;
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::wire::{
    batch_get_response, empty_value_lock, parse_scan, scan_lock_response, scan_response,
};
use crate::core::mvcc::{self, Key, MvccError, MvccReader, Row, ScanSpans, TxnFailure};

/// A page ends once it holds at least this many bytes.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum number of rows in a page: a decoded row takes up to 1 KiB besides its key and value.
const PAGE_ROWS: usize = 1_024;

/// Receives the pages of a read. An error ends the read.
pub(in crate::core) type PageSink<'a> = &'a mut dyn FnMut(RequestOutput) -> Result<(), RegionError>;

/// A point-in-time view of a region.
pub(in crate::core) struct RegionSnapshot {
    reader: Box<dyn Reader + Send>,
    permit: AdmittedRead,
    safe_point: Tso,
    spans: ScanSpans,
}

impl ReadPath {
    /// Takes a snapshot. Like any engine read, it is valid only once `ReadPath::confirm` has
    /// rechecked `permit`.
    pub(in crate::core) fn snapshot(&self, permit: &AdmittedRead) -> RegionSnapshot {
        let spans = self.open_spans(&permit.admitted);
        let reader = self.engine.snapshot();
        // Load the safe point after the snapshot, so that it is at least as high as that of any GC
        // whose deletions the snapshot reflects.
        let safe_point = permit.admitted.local.safe_point();
        RegionSnapshot { reader, permit: permit.clone().limited_to(usize::MAX), safe_point, spans }
    }

    /// Fails if the replica has changed since the snapshot was taken. This is needed because
    /// repairing a damaged replica deletes files that open snapshots still use.
    pub(in crate::core) fn check_snapshot(
        &self,
        snapshot: &RegionSnapshot,
    ) -> Result<(), RegionError> {
        if snapshot.permit.admitted.is_unchanged() {
            Ok(())
        } else {
            Err(self.region_changed_error(&snapshot.permit.admitted))
        }
    }
}

impl RegionSnapshot {
    /// Returns the region's id.
    pub(in crate::core) fn region(&self) -> RegionId {
        self.permit.region()
    }

    /// Returns the Raft command that advances the region's replicated TTL clock, so that a read
    /// that failed with [`ReadError::Expiring`] can be retried.
    pub(in crate::core) fn tick(&self) -> Result<Bytes, RegionError> {
        self.permit.tick()
    }

    /// Adds a read to the region's load, and attributes it to these stored keys.
    pub(in crate::core) fn record_read(
        &self,
        keys: impl ExactSizeIterator<Item = impl AsRef<[u8]>>,
        rows: usize,
        bytes: usize,
    ) {
        self.permit.record_read(keys, rows, bytes);
    }

    /// Reads like [`ReadPath::batch_scan`].
    pub(in crate::core) fn scan(
        &self,
        scans: &[RawScan],
        sink: PageSink<'_>,
    ) -> Result<(), ReadError> {
        let mut pages =
            PairPages { page: Collector::new(&self.permit), permit: &self.permit, sink };
        for scan in scans {
            scan.run(self.reader.as_ref(), &self.permit, &mut pages, ReadMode::Blocking)?;
        }
        Ok(pages.flush()?)
    }

    /// Reads like [`ReadPath::batch_get`].
    pub(in crate::core) fn batch_get(
        &self,
        keys: &[Bytes],
        sink: PageSink<'_>,
    ) -> Result<(), ReadError> {
        self.permit.admitted.check_keys(keys.iter().map(Bytes::as_ref))?;
        let mut pages =
            PairPages { page: Collector::new(&self.permit), permit: &self.permit, sink };
        for key in keys {
            if let Some(stored) = self.reader.get(Cf::Data, key)?
                && let Some((value, expires_ms)) = self.permit.unexpired_value(&stored)?
            {
                pages.push(key, value, expires_ms)?;
            }
        }
        Ok(pages.flush()?)
    }

    /// Reads like [`ReadPath::txn_read`]. If the transaction's read fails as a whole, returns
    /// the response that replaces all pages.
    ///
    /// # Panics
    /// The read is of a single key.
    pub(in crate::core) fn txn_read(
        &self,
        read: &TxnRead,
        sink: PageSink<'_>,
    ) -> Result<Option<ResponseCmd>, ReadError> {
        let respond = |rows: Result<Vec<Row>, MvccError>| match read {
            TxnRead::Get(at, _) | TxnRead::BatchGet(at, _) => {
                ResponseCmd::BatchGet(batch_get_response(rows, at.needs_commit_ts).into())
            }
            TxnRead::Scan(..) => ResponseCmd::Scan(scan_response(rows).into()),
        };
        let mut pages = RowPages::new(|rows| sink(respond(Ok(rows)).into()));
        let mut visit = |row: Row| pages.push(mvcc::row_bytes(&row), row);
        let view = self.view();
        let mut lock_error = None;
        let result = match read {
            TxnRead::Get(..) => panic!("a single-key get cannot be read in pages"),
            TxnRead::BatchGet(at, keys) => {
                for key in keys {
                    self.permit.admitted.check_key(Key::new(key).encoded())?;
                }
                keys.chunks(1).try_fold(true, |should_continue, key| {
                    Ok(should_continue
                        && mvcc::batch_get(&view, at, key)?.into_iter().all(&mut visit))
                })
            }
            TxnRead::Scan(at, req) => mvcc::visit_rows(
                &view,
                at,
                &parse_scan(req, self.permit.range(), usize::MAX),
                &mut |row| {
                    if lock_error.is_none() {
                        lock_error = empty_value_lock(&view, at, &row);
                    }
                    visit(row)
                },
            ),
        };
        match result {
            Ok(_) => {
                pages.finish()?;
                // Only one page may have an error, because the client would merge their fields.
                if let Some(error) = lock_error.transpose()? {
                    let page = ScanResponse { error: Some(error), ..ScanResponse::default() };
                    sink(ResponseCmd::Scan(page.into()).into())?;
                }
                Ok(None)
            }
            Err(TxnFailure::Txn(error)) => Ok(Some(respond(Err(error)))),
            Err(TxnFailure::Engine(error)) => Err(error.into()),
        }
    }

    /// Reads like [`ReadPath::scan_locks`].
    pub(in crate::core) fn scan_locks(
        &self,
        scan: &LockScan,
        sink: PageSink<'_>,
    ) -> Result<(), ReadError> {
        let mut pages = RowPages::new(|locks| {
            sink(ResponseCmd::ScanLock(scan_lock_response(locks).into()).into())
        });
        let range = scan.clipped(&self.permit);
        let visit = &mut |lock: mvcc::LockInfo| pages.push(lock.wire_bytes(), lock);
        mvcc::visit_locks(&self.view(), scan.max_ts, &range, scan.limit, visit)?;
        Ok(pages.finish()?)
    }

    fn view(&self) -> MvccReader<'_> {
        let view = MvccReader::new(self.reader.as_ref(), self.safe_point);
        MvccReader { spans: Some(&self.spans), ..view }
    }
}

/// Cuts raw pairs into pages.
struct PairPages<'a, 'b> {
    page: Collector,
    permit: &'a AdmittedRead,
    sink: PageSink<'b>,
}

impl PairPages<'_, '_> {
    fn flush(&mut self) -> Result<(), RegionError> {
        let page = std::mem::replace(&mut self.page, Collector::new(self.permit));
        (self.sink)(RequestOutput::Pairs(page.finish()))
    }
}

impl PairSink for PairPages<'_, '_> {
    fn push(&mut self, key: &[u8], value: &[u8], expires_ms: u64) -> Result<(), RegionError> {
        self.page.push(key, value, expires_ms)?;
        let (rows, bytes) = self.page.count_and_size();
        if rows >= PAGE_ROWS || bytes >= PAGE_BYTES { self.flush() } else { Ok(()) }
    }
}

/// Cuts transactional rows or locks into pages.
struct RowPages<Row, Sink> {
    page: Vec<Row>,
    bytes: usize,
    sink: Sink,
    status: Result<(), RegionError>,
}

impl<Row, Sink: FnMut(Vec<Row>) -> Result<(), RegionError>> RowPages<Row, Sink> {
    fn new(sink: Sink) -> Self {
        Self { page: Vec::new(), bytes: 0, sink, status: Ok(()) }
    }

    /// Returns false if the sink has failed.
    fn push(&mut self, bytes: usize, row: Row) -> bool {
        self.page.push(row);
        self.bytes += bytes;
        if self.page.len() >= PAGE_ROWS || self.bytes >= PAGE_BYTES {
            self.bytes = 0;
            self.status = (self.sink)(std::mem::take(&mut self.page));
        }
        self.status.is_ok()
    }

    fn finish(mut self) -> Result<(), RegionError> {
        self.status?;
        (self.sink)(self.page)
    }
}
