//! Measures RocksDB's flush and compaction backlogs against its write stall thresholds.
//!
//! The thresholds are read from the options of each column family, and interpreted as in RocksDB's
//! `ColumnFamilyData::GetWriteStallConditionAndCause`.

use std::sync::atomic::{AtomicBool, Ordering};

use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Options, properties};

use super::RocksShared;
use crate::{Backlog, Cf, WriteDebt};

/// The stall thresholds of one column family.
pub(super) struct StallThresholds {
    /// The family's thresholds, as backlogs whose current amount is 0.
    thresholds: WriteDebt,
    /// True while the thresholds for compaction are disabled, because a damaged file makes
    /// compactions fail. Throttling writes would not reduce that backlog.
    is_lifted: AtomicBool,
}

impl StallThresholds {
    pub(super) fn of(options: &Options) -> Self {
        // SAFETY: the options are borrowed for these calls, which only read them.
        let (memtables, compact_files, stall_files, stall_bytes) = unsafe {
            let options = options.as_raw_ptr();
            (
                ffi::rocksdb_options_get_max_write_buffer_number(options),
                ffi::rocksdb_options_get_level0_file_num_compaction_trigger(options),
                ffi::rocksdb_options_get_level0_slowdown_writes_trigger(options),
                ffi::rocksdb_options_get_soft_pending_compaction_bytes_limit(options) as u64,
            )
        };
        let [memtables, compact_files, stall_files] =
            [memtables, compact_files, stall_files].map(|count| u64::try_from(count).unwrap_or(0));
        // RocksDB delays writes one memtable below its maximum. Set our threshold one lower still,
        // to leave room for writes admitted before all Raft leaders have learned of the backlog.
        let stall_memtables = memtables.saturating_sub(2);
        let backlog = |normal, stall| Backlog { current: 0, normal, stall_threshold: stall };
        // RocksDB itself adds compaction threads a quarter of the way to a stall.
        let normal_files = compact_files + stall_files.saturating_sub(compact_files) / 4;
        let thresholds = WriteDebt {
            immutable_memtables: backlog(stall_memtables / 2, stall_memtables),
            level0_files: backlog(normal_files, stall_files),
            pending_compaction_bytes: backlog(stall_bytes / 4, stall_bytes),
        };
        Self { thresholds, is_lifted: AtomicBool::new(false) }
    }

    pub(super) fn set_lifted(&self, is_lifted: bool) {
        self.is_lifted.store(is_lifted, Ordering::Relaxed);
    }
}

pub(super) fn measure(shared: &RocksShared) -> WriteDebt {
    let level0 = properties::num_files_at_level(0);
    let mut debt = WriteDebt::default();
    for cf in Cf::ALL {
        let StallThresholds { thresholds, is_lifted } = &shared.stall_thresholds[cf.index()];
        let raise = |worst: &mut Backlog, thresholds: Backlog, name: &properties::PropName| {
            let current = shared.database().property_int_value_cf(shared.family(cf), name);
            *worst =
                worst.worse(Backlog { current: current.ok().flatten().unwrap_or(0), ..thresholds });
        };
        let immutable = properties::NUM_IMMUTABLE_MEM_TABLE;
        raise(&mut debt.immutable_memtables, thresholds.immutable_memtables, immutable);
        if !is_lifted.load(Ordering::Relaxed) {
            raise(&mut debt.level0_files, thresholds.level0_files, &level0);
            let pending = properties::ESTIMATE_PENDING_COMPACTION_BYTES;
            raise(&mut debt.pending_compaction_bytes, thresholds.pending_compaction_bytes, pending);
        }
    }
    debt
}

/// Returns true while RocksDB's write controller, which all families share, delays or stops writes.
pub(super) fn is_stalled(shared: &RocksShared) -> bool {
    [properties::ACTUAL_DELAYED_WRITE_RATE, properties::IS_WRITE_STOPPED]
        .into_iter()
        .any(|name| matches!(shared.database().property_int_value(name), Ok(Some(1..))))
}
