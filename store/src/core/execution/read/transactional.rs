//! MVCC reads at a timestamp.

use bytes::Bytes;
use quorate_engine::{EngineError, NonBlocking, Reader};
use quorate_proto::limits::{OutOfBounds, check_bound};
use quorate_proto::wire::kvrpcpb::ScanRequest;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{RegionId, Term, Tso, memcomparable};

use super::{AdmittedRead, ReadError, ReadMode, ReadPath};

use crate::core::format::region_error::RegionError;
use crate::core::mvcc::wire::{
    COMMIT_TS_BYTES, batch_get_response, get_response, parse_scan, read_page, read_ranges,
    read_scan, scan_response,
};
use crate::core::mvcc::{self, Key, Leadership, MvccError, MvccReader, ReadAt, TxnFailure};
use crate::core::state::directory::AdmittedRegion;

/// A transactional read.
#[derive(Debug, Clone)]
pub enum TxnRead {
    /// A key.
    Get(ReadAt, Bytes),
    /// Several keys.
    BatchGet(ReadAt, Vec<Bytes>),
    /// A range.
    Scan(ReadAt, Box<ScanRequest>),
}

impl TxnRead {
    pub(in crate::core) fn check(&self) -> Result<(), OutOfBounds> {
        match self {
            TxnRead::Get(_, key) => check_bound(key),
            TxnRead::BatchGet(_, keys) => keys.iter().try_for_each(|key| check_bound(key)),
            TxnRead::Scan(_, req) => {
                for range in &req.ranges {
                    check_bound(&range.start_key)?;
                    check_bound(&range.end_key)?;
                }
                check_bound(&req.start_key)?;
                check_bound(&req.end_key)
            }
        }
    }

    /// Returns the read timestamp.
    pub(in crate::core) fn read_ts(&self) -> Tso {
        match self {
            TxnRead::Get(at, _) | TxnRead::BatchGet(at, _) | TxnRead::Scan(at, _) => at.ts,
        }
    }

    /// Returns the maximum number of keys that the read may touch.
    pub(in crate::core) fn max_keys(&self) -> u64 {
        match self {
            TxnRead::Get(..) => 1,
            TxnRead::BatchGet(_, keys) => keys.len() as u64,
            TxnRead::Scan(_, req) => u64::from(req.limit) * u64::from(req.sample_step.max(1)),
        }
    }

    /// Returns the keys to read, or the key at which the scan starts, in their stored form.
    pub(in crate::core) fn stored_keys(&self) -> impl ExactSizeIterator<Item = impl AsRef<[u8]>> {
        let keys: &[Bytes] = match self {
            TxnRead::Get(_, key) => std::slice::from_ref(key),
            TxnRead::BatchGet(_, keys) => keys,
            TxnRead::Scan(_, req) => std::slice::from_ref(&req.start_key),
        };
        keys.iter().map(|key| memcomparable::encode(key))
    }

    pub(in crate::core) fn is_scan(&self) -> bool {
        match self {
            TxnRead::Get(..) | TxnRead::BatchGet(..) => false,
            TxnRead::Scan(..) => true,
        }
    }
}

impl ReadPath {
    /// Executes a transactional read and returns its response. Locked keys are reported to the
    /// client, not waited for.
    ///
    /// # Errors
    /// [`ReadError::CommitPending`], a key outside the region, an oversized response or an engine
    /// error.
    pub fn txn_read(
        &self,
        permit: &AdmittedRead,
        read: &TxnRead,
        mode: ReadMode,
    ) -> Result<ResponseCmd, ReadError> {
        let admitted = &permit.admitted;
        self.record_read_ts(permit, read)?;
        let response = match read {
            TxnRead::Get(at, requested) => {
                let key = Key::new(requested);
                admitted.check_key(key.encoded())?;

                // No snapshot is needed: `mvcc::get` reads the lock before the write record, and a
                // commit replaces the lock with that record atomically. A concurrent commit of a
                // prewritten key is therefore seen as one or the other.
                let get = |view: &MvccReader<'_>| mvcc::get(view, at, requested);
                let found = match self.with_view(admitted, at, &*self.engine, mode, get) {
                    // A range deletion may have come between reading the commit record and its
                    // value, which looks like corruption. Retry on a snapshot.
                    Err(ReadError::Engine(EngineError::Corrupt { .. })) => {
                        self.with_view(admitted, at, &*self.engine.snapshot(), mode, get)?
                    }
                    found => found?,
                };
                // The SDK lists a key's versions by reads at `RC`, and cannot set `need_commit_ts`.
                let with_commit_ts = at.needs_commit_ts || at.ignores_locks;
                ResponseCmd::Get(Box::new(get_response(found, with_commit_ts)))
            }
            TxnRead::BatchGet(at, requested) => {
                let keys: Vec<Key> = requested.iter().map(|key| Key::new(key)).collect();
                admitted.check_keys(keys.iter().map(|key| key.encoded().as_ref()))?;

                let snapshot = self.engine.snapshot();
                let found = self.with_view(admitted, at, &*snapshot, mode, |view| {
                    let (mut rows, mut bytes) = (Vec::new(), 0);
                    // Read key by key, to detect an oversized response before all of it is in
                    // memory.
                    for key in requested.chunks(1) {
                        for row in mvcc::batch_get(view, at, key)? {
                            bytes += mvcc::row_bytes(&row)
                                + usize::from(at.needs_commit_ts) * COMMIT_TS_BYTES;
                            rows.push(row);
                        }
                        if bytes > permit.max_bytes {
                            return Ok(None);
                        }
                    }
                    Ok(Some(rows))
                })?;
                check_size(permit, !matches!(found, Ok(None)))?;
                let rows = found.map(Option::unwrap_or_default);
                ResponseCmd::BatchGet(Box::new(batch_get_response(rows, at.needs_commit_ts)))
            }
            TxnRead::Scan(at, req) => {
                let scan = parse_scan(req, &admitted.region.range, permit.max_bytes);

                let spans = self.open_spans(admitted);
                let snapshot = self.engine.snapshot();
                let found = self.with_view(admitted, at, &*snapshot, mode, |view| {
                    let view = &MvccReader { spans: Some(&spans), ..*view };
                    match req.page {
                        Some(page) if req.ranges.is_empty() => {
                            read_page(view, at, scan, page).map(Some)
                        }
                        Some(page) => read_ranges(view, at, &scan, &req.ranges, page).map(Some),
                        None => read_scan(view, at, &scan),
                    }
                })?;
                check_size(permit, !matches!(found, Ok(None)))?;
                let failed = |error| scan_response(Err(error));
                ResponseCmd::Scan(Box::new(found.map_or_else(failed, Option::unwrap_or_default)))
            }
        };
        let keys = read.stored_keys();
        let rows = if let ResponseCmd::Scan(scan) = &response {
            scan.pairs.len().max(1)
        } else {
            keys.len()
        };
        permit.record_read(keys, rows, response.encoded_len());
        Ok(response)
    }

    /// Records the read's timestamp, so that a later one-phase commit accepts a client's proposed
    /// commit timestamp only if it is higher. Also checks for in-memory locks. Must precede any
    /// engine read.
    pub(in crate::core) fn record_read_ts(
        &self,
        permit: &AdmittedRead,
        read: &TxnRead,
    ) -> Result<(), ReadError> {
        let (region, reads) = (permit.region(), &self.concurrency.reads);
        match read {
            _ if read.read_ts().is_max() => self.concurrency.record_newest_read(region),
            TxnRead::Get(at, key) => reads.record_key(key, at.ts),
            TxnRead::BatchGet(at, keys) => keys.iter().for_each(|key| reads.record_key(key, at.ts)),
            TxnRead::Scan(at, _) => reads.record_region(region, at.ts),
        }
        // Check memory locks before reading the engine: the opposite order would miss a commit
        // applied in between.
        if self.is_blocked_by_memory_lock(permit, read) {
            return Err(ReadError::CommitPending);
        }
        Ok(())
    }

    /// Returns the term of the region's local replica.
    pub(in crate::core) fn term(&self, region: RegionId) -> Term {
        self.directory.get(region).map(|local| local.view().term()).unwrap_or_default()
    }

    /// Returns true if a memory lock blocks the read.
    pub(in crate::core) fn is_blocked_by_memory_lock(
        &self,
        permit: &AdmittedRead,
        read: &TxnRead,
    ) -> bool {
        let AdmittedRegion { local, region, .. } = &permit.admitted;
        let leadership = Leadership { term: local.view().term(), version: region.epoch.version };
        self.concurrency.blocks_read(region.id, leadership, |locks| match read {
            TxnRead::Get(at, key) => locks.blocks_keys(at, [&Key::new(key)]),
            TxnRead::BatchGet(at, keys) => {
                keys.iter().any(|key| locks.blocks_keys(at, [&Key::new(key)]))
            }
            TxnRead::Scan(at, req) => {
                locks.blocks_range(at, &parse_scan(req, &region.range, 0).range)
            }
        })
    }

    /// Runs `read` on an MVCC view of `reader`. The inner error is returned to the client.
    fn with_view<T>(
        &self,
        admitted: &AdmittedRegion,
        at: &ReadAt,
        reader: &dyn Reader,
        mode: ReadMode,
        read: impl FnOnce(&MvccReader<'_>) -> Result<T, TxnFailure>,
    ) -> Result<Result<T, MvccError>, ReadError> {
        let non_blocking = NonBlocking(reader);
        let reader = match mode {
            ReadMode::NonBlocking => &non_blocking,
            ReadMode::Blocking => reader,
        };
        let found = read(&MvccReader::new(reader, admitted.local.safe_point()));
        // Check the safe point again: GC may have removed versions during the read.
        let (ts, safe_point) = (at.ts, admitted.local.safe_point());
        if ts < safe_point {
            return Ok(Err(MvccError::TooOld { ts, safe_point }));
        }
        match found {
            Ok(found) => Ok(Ok(found)),
            Err(TxnFailure::Txn(error)) => Ok(Err(error)),
            Err(TxnFailure::Engine(error)) => Err(error.into()),
        }
    }
}

fn check_size(permit: &AdmittedRead, fits: bool) -> Result<(), RegionError> {
    match fits {
        true => Ok(()),
        false => {
            Err(RegionError::ResponseTooLarge { region: permit.region(), limit: permit.max_bytes })
        }
    }
}
