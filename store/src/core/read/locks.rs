//! `ScanLock` as a read, for responses that are too large to be built under the range's latch.

use quorate_proto::{KeyRange, Tso};
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{AdmittedRead, ReadError, ReadPath};
use crate::core::error::RegionError;
use crate::core::txn::wire::{scanned_locks, within};
use crate::core::txn::{self, View};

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
    pub(super) fn clipped(&self, pass: &AdmittedRead) -> KeyRange {
        within(self.range.clone(), pass.range())
    }
}

impl ReadPath {
    /// Returns the response to a `ScanLock`.
    pub(in crate::core) fn locks(
        &self,
        pass: &AdmittedRead,
        scan: &LockScan,
    ) -> Result<ResponseCmd, ReadError> {
        let (region, limit) = (pass.region(), pass.max_bytes);
        let view = View { reader: &*self.engine.snapshot(), safe_point: Tso::ZERO };
        let locks = txn::collect_locks(&view, scan.max_ts, &scan.clipped(pass), scan.limit, limit)?;
        let locks = locks.ok_or(RegionError::AnswerTooLarge { region, limit })?;
        Ok(ResponseCmd::ScanLock(Box::new(scanned_locks(locks))))
    }
}
