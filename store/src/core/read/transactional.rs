//! MVCC reads at a timestamp.

use bytes::Bytes;
use quorate_consensus::engine::{Brief, EngineError, Reader};
use quorate_proto::limits::{OutOfBounds, check_bound};
use quorate_proto::{RegionId, Term, Tso};
use quorate_wire::kvrpcpb::ScanRequest;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{AdmittedRead, Effort, ReadError, ReadPath};

use crate::core::directory::Admitted;
use crate::core::error::RegionError;
use crate::core::transacting::Leadership;
use crate::core::txn::wire::{batch_got, got, scan_of, scanned};
use crate::core::txn::{self, Key, MvccError, ReadAt, TxnFailure, View};

/// Maximum encoded size of `KvPair.commit_ts`.
const COMMIT_TS_BYTES: usize = 11;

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
            TxnRead::Scan(_, ask) => {
                check_bound(&ask.start_key)?;
                check_bound(&ask.end_key)
            }
        }
    }

    /// Returns the read timestamp.
    pub(in crate::core) fn at(&self) -> Tso {
        match self {
            TxnRead::Get(at, _) | TxnRead::BatchGet(at, _) | TxnRead::Scan(at, _) => at.ts,
        }
    }

    pub(in crate::core) fn items(&self) -> u64 {
        match self {
            TxnRead::Get(..) => 1,
            TxnRead::BatchGet(_, keys) => keys.len() as u64,
            TxnRead::Scan(_, ask) => u64::from(ask.limit) * u64::from(ask.sample_step.max(1)),
        }
    }

    pub(in crate::core) fn scans(&self) -> bool {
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
    /// [`ReadError::Unsettled`], a key outside the region, an oversized response or an engine
    /// error.
    pub fn transactional(
        &self,
        pass: &AdmittedRead,
        read: &TxnRead,
        effort: Effort,
    ) -> Result<ResponseCmd, ReadError> {
        let admitted = &pass.admitted;
        self.announce(pass, read)?;
        let response = match read {
            TxnRead::Get(at, plain) => {
                let key = Key::new(plain);
                admitted.check_key(key.encoded())?;

                // No snapshot needed: a commit applied between two engine reads is ordered after
                // this read.
                let get = |view: &View<'_>| txn::get(view, at, plain);
                let found = match self.view(admitted, at, &*self.engine, effort, get) {
                    // A range deletion may have come between reading the commit record and its
                    // value.
                    Err(ReadError::Engine(EngineError::Corrupt { .. })) => {
                        self.view(admitted, at, &*self.engine.snapshot(), effort, get)?
                    }
                    found => found?,
                };
                ResponseCmd::Get(Box::new(got(found)))
            }
            TxnRead::BatchGet(at, plain) => {
                let keys: Vec<Key> = plain.iter().map(|key| Key::new(key)).collect();
                admitted.check_keys(keys.iter().map(|key| key.encoded().as_ref()))?;

                let snapshot = self.engine.snapshot();
                let found = self.view(admitted, at, &*snapshot, effort, |view| {
                    let (mut rows, mut bytes) = (Vec::new(), 0);
                    // Read key by key, to detect an oversized response before all of it is in
                    // memory.
                    for key in plain.chunks(1) {
                        for row in txn::batch_get(view, at, key)? {
                            bytes += txn::row_bytes(&row)
                                + usize::from(at.needs_commit_ts) * COMMIT_TS_BYTES;
                            rows.push(row);
                        }
                        if bytes > pass.max_bytes {
                            return Ok(None);
                        }
                    }
                    Ok(Some(rows))
                })?;
                check_size(pass, !matches!(found, Ok(None)))?;
                let rows = found.map(Option::unwrap_or_default);
                ResponseCmd::BatchGet(Box::new(batch_got(rows, at.needs_commit_ts)))
            }
            TxnRead::Scan(at, ask) => {
                let scan = scan_of(ask, &admitted.region.range, pass.max_bytes);

                let snapshot = self.engine.snapshot();
                let found =
                    self.view(admitted, at, &*snapshot, effort, |view| txn::scan(view, at, &scan))?;
                check_size(pass, !matches!(found, Ok(None)))?;
                ResponseCmd::Scan(Box::new(scanned(found.map(Option::unwrap_or_default))))
            }
        };
        admitted.local.stats().record_read(read.items().min(1));
        Ok(response)
    }

    /// Records the read's timestamp and checks for memory locks. Must precede any engine read.
    pub(in crate::core) fn announce(
        &self,
        pass: &AdmittedRead,
        read: &TxnRead,
    ) -> Result<(), ReadError> {
        let (region, reads) = (pass.region(), &self.published.reads);
        match read {
            _ if read.at().is_max() => self.published.note_newest_read(region),
            TxnRead::Get(at, key) => reads.note_key(key, at.ts),
            TxnRead::BatchGet(at, keys) => keys.iter().for_each(|key| reads.note_key(key, at.ts)),
            TxnRead::Scan(at, _) => reads.note_region(region, at.ts),
        }
        // Check memory locks first: the opposite order would miss a commit applied in between.
        if self.is_unsettled(pass, read) {
            return Err(ReadError::Unsettled);
        }
        Ok(())
    }

    /// Returns the term of the region's local replica.
    pub(in crate::core) fn term(&self, region: RegionId) -> Term {
        self.directory.get(region).map(|local| local.view().term()).unwrap_or_default()
    }

    /// Returns true if a memory lock blocks the read.
    pub(in crate::core) fn is_unsettled(&self, pass: &AdmittedRead, read: &TxnRead) -> bool {
        let Admitted { local, region, .. } = &pass.admitted;
        let leadership = Leadership { term: local.view().term(), version: region.epoch.version };
        self.published.is_in_the_way(region.id, leadership, |locks| match read {
            TxnRead::Get(at, key) => locks.meet(at, [&Key::new(key)]),
            TxnRead::BatchGet(at, keys) => keys.iter().any(|key| locks.meet(at, [&Key::new(key)])),
            TxnRead::Scan(at, ask) => locks.meet_range(at, &scan_of(ask, &region.range, 0).range),
        })
    }

    fn view<T>(
        &self,
        admitted: &Admitted,
        at: &ReadAt,
        reader: &dyn Reader,
        effort: Effort,
        read: impl FnOnce(&View<'_>) -> Result<T, TxnFailure>,
    ) -> Result<Result<T, MvccError>, ReadError> {
        let brief = Brief(reader);
        let reader = match effort {
            Effort::Brief => &brief,
            Effort::Whole => reader,
        };
        let found = read(&View { reader, safe_point: admitted.local.safe_point() });
        // Check again: GC may have removed versions during the read.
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

fn check_size(pass: &AdmittedRead, fits: bool) -> Result<(), RegionError> {
    match fits {
        true => Ok(()),
        false => Err(RegionError::AnswerTooLarge { region: pass.region(), limit: pass.max_bytes }),
    }
}
