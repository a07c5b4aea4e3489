//! Responses that are too large to be built in memory (`docs/design/reads.md#large-responses`).
//!
//! A gRPC message starts with its length, so the size of a response must be known before it is
//! sent. The response can be encoded in pages, because concatenated protobuf messages decode as one
//! message that has all their rows. A paged read therefore takes a snapshot and passes over it
//! twice: once to [measure](PagedRead::measure) the response, and once to
//! [encode](PagedRead::encode) it as fast as the client receives it. The first pass finds every
//! error that can be reported to the client.

use bytes::Bytes;
use prost::Message;
use quorate_proto::RegionId;
use quorate_proto::limits::{MAX_ANSWER_BYTES, MAX_BATCH_ITEMS};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::read::ReadOp;
use super::{ReadRequest, RequestKind, keyspace, to_wire};
use crate::core::execution::read::{
    AdmittedRead, LockScan, PageSink, ReadError, ReadPath, RegionSnapshot, TxnRead,
};
use crate::core::execution::result::{RequestOutput, RequestResult};
use crate::core::format::region_error::RegionError;

/// Largest response in bytes. Protobuf limits a message to 2 GiB.
pub const MAX_STREAMED_BYTES: usize = (2 << 30) - (64 << 10);

/// A read with the snapshot that it is served from.
pub struct PagedRead {
    snapshot: RegionSnapshot,
    /// The read, with API V2 raw keys in their stored (memcomparable) form.
    op: ReadOp,
    /// True if the response's keys must be decoded from that form for an API V2 client.
    decodes_keys: bool,
}

/// The result of the first pass.
#[derive(Debug)]
pub enum Measurement {
    /// The response can be encoded.
    Size(ResponseSize),
    /// The read has failed; this is its response.
    Failed(RequestResult),
    /// A key's TTL has passed, but not yet by the region's clock, which only Raft log entries
    /// advance. Propose this command to advance the clock, as for
    /// [`ReadStep::Tick`](super::ReadStep::Tick).
    Tick(RegionId, Bytes),
}

/// The sizes that must be known before a response is sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResponseSize {
    /// Bytes of the encoded response.
    pub bytes: usize,
    /// Bytes of its largest page.
    pub largest_page: usize,
    /// Its field number in `BatchCommandsResponse.Response`.
    pub field: u32,
}

impl ReadRequest {
    /// Creates a read of locks, which only the leader serves.
    pub(crate) fn for_lock_scan(context: Context, scan: LockScan) -> Self {
        Self::new(
            Context { replica_read: false, stale_read: false, ..context },
            ReadOp::Locks(scan),
        )
    }

    /// Prepares the read for a client that accepts responses of any size. If this returns true,
    /// [`Self::execute`] gives up early on a large response with [`RegionError::ResponseTooLarge`],
    /// and the caller continues with [`Self::paged`].
    pub fn allow_paging(&mut self) -> bool {
        // A scan that the caller's roles restrict to several key ranges is assembled in memory.
        if !self.readable.is_empty() {
            return false;
        }
        match &self.op {
            // Such a scan bounds its own size.
            ReadOp::Transactional(TxnRead::Scan(_, req)) if req.page.is_some() => return false,
            ReadOp::Scan(_)
            | ReadOp::BatchScan(_)
            | ReadOp::BatchGet(_)
            | ReadOp::Locks(_)
            | ReadOp::Transactional(TxnRead::Scan(..) | TxnRead::BatchGet(..)) => {}
            ReadOp::Get(_)
            | ReadOp::ExpiryScan(_)
            | ReadOp::Ttl(_)
            | ReadOp::Checksum { .. }
            | ReadOp::Operation(_)
            | ReadOp::Transactional(TxnRead::Get(..)) => return false,
        }
        // Switch to paging sooner if there may be many rows: tiny rows take several times their
        // encoded size in memory, and are slow to encode.
        let has_many_rows = self.max_keys() > MAX_BATCH_ITEMS as u64;
        self.max_bytes = if has_many_rows { MAX_ANSWER_BYTES / 8 } else { MAX_ANSWER_BYTES };
        true
    }

    /// Takes a snapshot in place of [`Self::execute`]. [`Self::on_executed`] can check the leader
    /// lease immediately afterwards, so the lease need not last for the whole read.
    ///
    /// # Errors
    /// [`ReadError::CommitPending`].
    pub fn paged(&self, reads: &ReadPath, permit: &AdmittedRead) -> Result<PagedRead, ReadError> {
        // List all fields, so that adding one fails to compile here: if it changes what `execute`
        // returns, it must take effect for paged reads too.
        let Self {
            context,
            op,
            read_index_applied: _,
            term: _,
            time_ms: _,
            max_bytes: _,
            follower: _,
            readable: _,
            refusal: _,
            named_client: _,
        } = self;
        if let ReadOp::Transactional(read) = op {
            reads.record_read_ts(permit, read)?;
        }
        let is_v2 = context.api_version == keyspace::API_V2;
        let stored = is_v2.then(|| keyspace::stored_read(op, permit.range())).flatten();
        Ok(PagedRead {
            snapshot: reads.snapshot(permit),
            decodes_keys: stored.is_some(),
            op: stored.unwrap_or_else(|| op.clone()),
        })
    }
}

impl PagedRead {
    /// Makes the first pass. A response of more than `limit` bytes is refused.
    pub fn measure(&self, reads: &ReadPath, limit: usize) -> Measurement {
        let (region, mut size, mut rows) = (self.snapshot.region(), ResponseSize::default(), 0);
        let result = self.pages(&mut |page| {
            size.field = page.field;
            size.bytes += page.bytes;
            size.largest_page = size.largest_page.max(page.bytes);
            rows += page.rows;
            if size.bytes > limit {
                Err(RegionError::ResponseTooLarge { region, limit })
            } else {
                Ok(())
            }
        });
        if let Err(changed) = reads.check_snapshot(&self.snapshot) {
            return Measurement::Failed(Err(changed.into()));
        }
        self.record_read(rows, size.bytes);
        match result {
            Ok(None) => Measurement::Size(size),
            Ok(Some(response)) => Measurement::Failed(Ok(response.into())),
            Err(ReadError::Expiring) => match self.snapshot.tick() {
                Ok(command) => Measurement::Tick(region, command),
                Err(error) => Measurement::Failed(Err(error.into())),
            },
            Err(error) => Measurement::Failed(Err(error.into())),
        }
    }

    /// Makes the second pass: passes the encoded pages to `send` until it returns false. They add
    /// up to the measured size unless the storage fails, which the caller must check.
    ///
    /// # Errors
    /// The engine failed, or `send` returned false.
    pub fn encode(&self, send: &mut dyn FnMut(Bytes) -> bool) -> Result<(), ReadError> {
        let stopped = || RegionError::Busy("the response is no longer needed");
        self.pages(&mut |page| send(page.encode()).then_some(()).ok_or_else(stopped)).map(drop)
    }

    fn record_read(&self, rows: usize, bytes: usize) {
        let keys: Vec<&Bytes> = match &self.op {
            ReadOp::Transactional(read) => {
                return self.snapshot.record_read(read.stored_keys(), rows, bytes);
            }
            ReadOp::Scan(scan) => vec![&scan.start],
            ReadOp::BatchScan(scans) => scans.iter().map(|scan| &scan.start).collect(),
            ReadOp::BatchGet(keys) => keys.iter().collect(),
            ReadOp::Locks(_)
            | ReadOp::Get(_)
            | ReadOp::ExpiryScan(_)
            | ReadOp::Ttl(_)
            | ReadOp::Checksum { .. }
            | ReadOp::Operation(_) => Vec::new(),
        };
        self.snapshot.record_read(keys.iter(), rows, bytes);
    }

    fn pages(
        &self,
        visit: &mut dyn FnMut(ResponsePage) -> Result<(), RegionError>,
    ) -> Result<Option<ResponseCmd>, ReadError> {
        let kind = self.raw_kind();
        let sink: PageSink<'_> = &mut |mut page: RequestOutput| {
            if self.decodes_keys {
                keyspace::decode_keys(&mut page);
            }
            visit(ResponsePage::new(to_wire(kind, Ok(page))))
        };
        match &self.op {
            ReadOp::Scan(scan) => self.snapshot.scan(std::slice::from_ref(scan), sink)?,
            ReadOp::BatchScan(scans) => self.snapshot.scan(scans, sink)?,
            ReadOp::BatchGet(keys) => self.snapshot.batch_get(keys, sink)?,
            ReadOp::Locks(scan) => self.snapshot.scan_locks(scan, sink)?,
            ReadOp::Transactional(read) => return self.snapshot.txn_read(read, sink),
            ReadOp::Get(_)
            | ReadOp::ExpiryScan(_)
            | ReadOp::Ttl(_)
            | ReadOp::Checksum { .. }
            | ReadOp::Operation(_) => panic!("{:?} is not read in pages", self.op),
        }
        Ok(None)
    }

    /// Returns the response type for the pages of a raw read. Transactional reads and lock scans
    /// ignore it, because they produce their pages as protobuf responses.
    fn raw_kind(&self) -> RequestKind {
        if let ReadOp::BatchGet(_) = self.op {
            RequestKind::BatchGet
        } else if let ReadOp::BatchScan(_) = self.op {
            RequestKind::BatchScan
        } else {
            RequestKind::Scan
        }
    }
}

/// A response with some of the rows.
struct ResponsePage {
    response: ResponseCmd,
    field: u32,
    rows: usize,
    bytes: usize,
}

impl ResponsePage {
    fn new(response: ResponseCmd) -> Self {
        let (field, rows, bytes) = match &response {
            ResponseCmd::Scan(it) => (2, it.pairs.len(), it.encoded_len()),
            ResponseCmd::BatchGet(it) => (7, it.pairs.len(), it.encoded_len()),
            ResponseCmd::ScanLock(it) => (9, it.locks.len(), it.encoded_len()),
            ResponseCmd::RawBatchGet(it) => (14, it.pairs.len(), it.encoded_len()),
            ResponseCmd::RawScan(it) => (19, it.kvs.len(), it.encoded_len()),
            ResponseCmd::RawBatchScan(it) => (21, it.kvs.len(), it.encoded_len()),
            other => panic!("{other:?} is not a response type that supports paging"),
        };
        Self { response, field, rows, bytes }
    }

    /// Encodes the response without the tag and the length that enclose it in a batch.
    fn encode(self) -> Bytes {
        let mut encoded = Vec::with_capacity(self.bytes + 16);
        self.response.encode(&mut encoded);
        let start = encoded.len() - self.bytes;
        Bytes::from(encoded).slice(start..)
    }
}
