//! Serves `ScanLock` on the read path, without latches. This is the fallback if the response is too
//! large for the transaction scheduler to build while it holds a latch on the range.

use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Tso};

use super::{AdmittedRead, ReadError, ReadPath};
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::wire::{clip_to_region, scan_lock_response};
use crate::core::mvcc::{self, MvccReader};

/// The parameters of a lock scan.
#[derive(Debug, Clone)]
pub struct LockScan {
    /// Only locks of transactions that started at or before this timestamp.
    pub max_ts: Tso,
    /// The memcomparable range, which may extend beyond the region.
    pub range: KeyRange,
    /// Maximum number of locks.
    pub limit: usize,
}

impl LockScan {
    /// Returns the part of the range that lies in the region.
    pub(super) fn clipped(&self, permit: &AdmittedRead) -> KeyRange {
        clip_to_region(self.range.clone(), permit.range())
    }
}

impl ReadPath {
    /// Returns the response to a `ScanLock`.
    pub(in crate::core) fn scan_locks(
        &self,
        permit: &AdmittedRead,
        scan: &LockScan,
    ) -> Result<ResponseCmd, ReadError> {
        let (region, limit) = (permit.region(), permit.max_bytes);
        let snapshot = self.engine.snapshot();
        let view = MvccReader::new(&*snapshot, Tso::ZERO);
        let locks =
            mvcc::collect_locks(&view, scan.max_ts, &scan.clipped(permit), scan.limit, limit)?;
        let locks = locks.ok_or(RegionError::ResponseTooLarge { region, limit })?;
        Ok(ResponseCmd::ScanLock(Box::new(scan_lock_response(locks))))
    }
}
