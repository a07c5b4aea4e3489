//! Verifies SST files on which an error was reported (*suspects*), and finds their damaged ranges.
//!
//! The results are kept in memory only. The damage stays on disk until the `excise` module removes
//! it, so after a restart reads still fail on it and report it again. See
//! `docs/design/damage.md#damaged-files`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rocksdb::{ColumnFamily, LiveFile, properties};
use tracing::warn;

use super::excise::{self, ExcisedRanges};
use super::expendable::ExpendableKeys;
use super::lost::{self, LostRanges};
use super::message::{Symptom, reports, sst_number};
use super::scrub::ScrubCursor;
use super::sst::{self, DataBlock, SstFile};
use super::suspects::SuspectQueue;
use super::{RocksShared, blob_damage};
use crate::{Cf, Damage, EngineError, LogDamageHandler, RocksEngine};

/// Number of times that RocksDB may fail on a file that passes verification before the engine is
/// poisoned (fails all further writes). The process must then restart, because only that makes
/// RocksDB reopen the file.
const MAX_UNEXPLAINED: u32 = 5;
/// RocksDB's write stall limits: the option name, its default, and a value that disables it.
const STALL_LIMITS: [(&str, &str, &str); 4] = [
    ("level0_slowdown_writes_trigger", "20", "1000000"),
    ("level0_stop_writes_trigger", "36", "1000000"),
    ("soft_pending_compaction_bytes_limit", "68719476736", "0"),
    ("hard_pending_compaction_bytes_limit", "274877906944", "0"),
];
/// Below this many files in level 0, the default limits do not slow writers down.
const L0_SLOWDOWN_FILES: u64 = 20;

/// Maximum number of calls that ask the `LogDamageHandler` to delete or rewrite the keys of a
/// damaged Raft log block. They are [`LOG_REPAIR_PAUSE`] apart.
const LOG_REPAIR_ATTEMPTS: u32 = 50;
const LOG_REPAIR_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of repaired files queued for reporting. Further ones are only logged.
const MAX_REPAIRED: usize = 16;

/// The engine's damage tracking state. Lock order: `scrub`, `findings`, `write_gate`.
#[derive(Default)]
pub(super) struct DamageTracker {
    pub(super) suspects: Arc<SuspectQueue>,
    pub(super) scrub: Mutex<ScrubCursor>,
    /// Held while files are verified or their damaged parts are removed.
    pub(super) findings: Mutex<DamageFindings>,
    pub(super) excised: ExcisedRanges,
    pub(super) lost: LostRanges,
    pub(super) expendable: Option<ExpendableKeys>,
    /// The files that were replaced without loss and are not reported yet.
    pub(super) repaired: Mutex<Vec<String>>,
    pub(super) log_handler: OnceLock<LogDamageHandler>,
    /// Writes and ingests hold this lock shared. A repair that reads values and writes them again
    /// holds it exclusively.
    pub(super) write_gate: RwLock<()>,
}

/// The results of verifying suspect files.
#[derive(Default)]
pub(super) struct DamageFindings {
    /// The damaged files with region data ([`Cf::REGIONAL`]), by file number.
    pub(super) files: BTreeMap<u64, DamagedFile>,
    pub(super) blobs: blob_damage::BlobFindings,
    /// Consecutive verifications that found no damage, by file number (`None` if the error named
    /// no file).
    pub(super) unexplained: BTreeMap<Option<u64>, u32>,
    /// Families whose [`STALL_LIMITS`] are currently disabled.
    stalls_disabled: BTreeSet<Cf>,
}

/// A live SST file.
#[derive(Clone)]
pub(super) struct LiveSst {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// `None` for the default family.
    pub(super) cf: Option<Cf>,
    pub(super) size: u64,
    pub(super) level: i32,
    /// The number of point and range tombstones; 0 until RocksDB has loaded its statistics.
    pub(super) deletions: u64,
    /// The number of entries, including tombstones; 0 until then too.
    pub(super) entries: u64,
    /// Inclusive bounds of its keys and range deletions.
    pub(super) smallest: Vec<u8>,
    pub(super) largest: Vec<u8>,
}

pub(super) struct DamagedFile {
    pub(super) file: LiveSst,
    pub(super) part: DamagedPart,
}

pub(super) enum DamagedPart {
    /// The metadata is damaged, with the reason. No part of the file can be trusted.
    Whole(String),
    /// Only these data blocks are damaged. They are in key order, clipped to the file's bounds.
    Blocks(Vec<DataBlock>),
}

impl DamagedFile {
    /// Returns the damaged ranges, merging adjacent blocks; none for the default family.
    pub(super) fn ranges(&self) -> Vec<Damage> {
        let Some(cf) = self.file.cf else { return Vec::new() };
        let damage = |start: &[u8], end: &[u8], reason: &str| Damage {
            cf,
            start: start.to_vec().into(),
            end: end.to_vec().into(),
            keys: None,
            reason: format!("{}: {reason}", self.file.path.display()),
        };
        match &self.part {
            DamagedPart::Whole(reason) => {
                vec![damage(&self.file.smallest, &self.file.end(), reason)]
            }
            DamagedPart::Blocks(blocks) => {
                let range = |run: &[DataBlock]| {
                    let reason =
                        format!("block checksum mismatch at offset {}", run[0].handle.offset);
                    damage(&run[0].start, &run[run.len() - 1].end, &reason)
                };
                blocks.chunk_by(|block, next| next.start <= block.end).map(range).collect()
            }
        }
    }
}

impl LiveSst {
    /// Returns the exclusive end of its keys.
    pub(super) fn end(&self) -> Vec<u8> {
        [&self.largest[..], &[0]].concat()
    }

    pub(super) fn family<'a>(&self, shared: &'a RocksShared) -> &'a ColumnFamily {
        self.cf.map_or(shared.default, |cf| shared.family(cf))
    }

    /// Verifies the metadata and, if `with_data`, every data block.
    fn verify(&self, with_data: bool) -> io::Result<Option<DamagedPart>> {
        let sst = match SstFile::open(&self.path, self.size) {
            Err(error) if sst::is_damage(&error) => {
                return Ok(Some(DamagedPart::Whole(error.to_string())));
            }
            result => result?,
        };
        let mut damaged = Vec::new();
        for block in sst.blocks.iter().filter(|_| with_data) {
            if !sst.is_intact(block.handle)? {
                let start = block.start.clone().max(self.smallest.clone());
                let end = block.end.clone().min(self.end());
                damaged.push(DataBlock { handle: block.handle, start, end });
            }
        }
        Ok((!damaged.is_empty()).then_some(DamagedPart::Blocks(damaged)))
    }
}

/// Lists the live SST files by number.
pub(super) fn live_files(shared: &RocksShared) -> Result<BTreeMap<u64, LiveSst>, EngineError> {
    Ok(files_by_level(shared)?.into_iter().map(|file| (file.number, file)).collect())
}

/// Lists the live SST files by family and level: level 0 from the newest file on, other levels in
/// key order.
pub(super) fn files_by_level(shared: &RocksShared) -> Result<Vec<LiveSst>, EngineError> {
    let database = shared.database();
    let files = database.live_files();
    let files = files.map_err(|error| EngineError::from_rocks("listing SST files", &error))?;
    let convert = |file: LiveFile| {
        let number = sst_number(&file.name)?;
        Some(LiveSst {
            number,
            path: database.path().join(file.name.trim_start_matches('/')),
            cf: Cf::ALL.into_iter().find(|cf| cf.name() == file.column_family_name),
            size: file.size as u64,
            level: file.level,
            deletions: file.num_deletions,
            entries: file.num_entries,
            smallest: file.start_key.unwrap_or_default(),
            largest: file.end_key.unwrap_or_default(),
        })
    };
    Ok(files.into_iter().filter_map(convert).collect())
}

/// Converts the error of a read, and queues the file as a suspect if the error indicates damage.
pub(super) fn read_failed(shared: &RocksShared, cf: Cf, error: &rocksdb::Error) -> EngineError {
    if !reports(error.as_ref(), Symptom::FileDamage) {
        return EngineError::from_rocks("reading", error);
    }
    shared.damage.suspects.report(error.as_ref());
    EngineError::unreadable(cf, error.to_string())
}

/// Returns true if an ingest failed on a live SST file rather than on the file being ingested.
pub(super) fn failed_on_live_file(shared: &RocksShared, error: &rocksdb::Error) -> bool {
    let file = sst_number(error.as_ref()).filter(|_| reports(error.as_ref(), Symptom::FileDamage));
    file.is_some_and(|file| live_files(shared).is_ok_and(|live| live.contains_key(&file)))
}

/// Examines the files that are missing, have the wrong size, or kept the database from opening.
pub(super) fn check_at_start(engine: &RocksEngine) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    lost::load(shared)?;
    for file in live_files(shared)?.values().filter(|_| shared.can_link()) {
        if !file.path.metadata().is_ok_and(|found| found.len() == file.size) {
            shared.damage.suspects.add(Some(file.number), "missing or of the wrong size");
        }
    }
    if shared.can_link() {
        blob_damage::check_sizes(shared)?;
    }
    examine(engine, &mut shared.damage.findings.lock())
}

/// See [`Engine::damage`](crate::Engine::damage).
pub(super) fn list(engine: &RocksEngine) -> Vec<Damage> {
    let mut findings = engine.shared.damage.findings.lock();
    // Ignoring the error is safe: it has poisoned the engine, so the next write returns it.
    let _ = examine(engine, &mut findings);
    findings
        .files
        .values()
        .flat_map(DamagedFile::ranges)
        .chain(engine.shared.damage.lost.list())
        .chain(findings.blobs.list().cloned())
        .collect()
}

/// Verifies the queued suspect files and updates `findings`. An error poisons the engine.
pub(super) fn examine(
    engine: &RocksEngine,
    findings: &mut DamageFindings,
) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    let blobs =
        blob_damage::examine(engine, &mut findings.blobs, shared.damage.suspects.take_blobs());
    blobs.map_err(|error| shared.poison(error))?;
    let suspects = shared.damage.suspects.take();
    if suspects.is_empty() && findings.files.is_empty() && findings.stalls_disabled.is_empty() {
        return Ok(());
    }
    let mut examine_all = || {
        let live = live_files(shared)?;
        for (suspect, message) in &suspects {
            examine_suspect(engine, findings, &live, *suspect, message)?;
        }
        // A compaction may have moved a damaged file to another level, or replaced it using cached
        // blocks.
        let mut live = live_files(shared)?;
        findings.unexplained.retain(|file, _| file.is_none_or(|file| live.contains_key(&file)));
        let mut refresh =
            |it: &mut DamagedFile| live.remove(&it.file.number).map(|file| it.file = file);
        findings.files.retain(|_, damaged| refresh(damaged).is_some());
        restore_stall_limits(shared, findings)
    };
    examine_all().map_err(|error| shared.poison(error))
}

fn examine_suspect(
    engine: &RocksEngine,
    findings: &mut DamageFindings,
    live: &BTreeMap<u64, LiveSst>,
    suspect: Option<u64>,
    message: &str,
) -> Result<(), EngineError> {
    // An error that names no file concerns metadata, so verify the metadata of all files.
    let candidates = live.values().filter(|file| suspect.is_none_or(|it| it == file.number));
    let mut is_explained = false;
    for file in candidates {
        if findings.files.contains_key(&file.number) {
            is_explained = true;
            continue;
        }
        let found = if reports(message, Symptom::ForeignFile) && suspect.is_some() {
            Ok(Some(DamagedPart::Whole("another file has replaced it".to_owned())))
        } else {
            file.verify(suspect.is_some())
        };
        match found {
            Ok(Some(part)) => {
                is_explained = true;
                record(engine, findings, DamagedFile { file: file.clone(), part })?;
            }
            Ok(None) => {}
            Err(error) => warn!(path = %file.path.display(), %error, "cannot verify an SST file"),
        }
    }
    let count = findings.unexplained.entry(suspect).or_default();
    *count = if is_explained { 0 } else { *count + 1 };
    if *count >= MAX_UNEXPLAINED {
        let during = "reading an SST file".to_owned();
        return Err(EngineError::Fatal { during, reason: message.to_owned() });
    }
    Ok(())
}

/// Repairs a damaged file if that loses no data. Otherwise adds it to `findings`, or returns a
/// fatal error if it is outside [`Cf::REGIONAL`].
fn record(
    engine: &RocksEngine,
    findings: &mut DamageFindings,
    damaged: DamagedFile,
) -> Result<(), EngineError> {
    let (shared, file) = (&*engine.shared, &damaged.file);
    // Compactions that read the damaged file fail, so a backlog builds up. Disable write stalls,
    // which would block the writes that repair needs.
    if let Some(cf) = file.cf
        && findings.stalls_disabled.insert(cf)
    {
        shared.stall_thresholds[cf.index()].set_lifted(true);
        set_stall_limits(shared, cf, STALL_LIMITS.map(|(name, _, disabled)| (name, disabled)))?;
    }
    let is_regional = file.cf.is_some_and(|cf| cf.number().is_some());
    let is_repaired = match (&damaged.part, file.cf) {
        // If RocksDB has the file open, a compaction can rewrite it from the metadata in memory.
        (DamagedPart::Whole(_), _) => excise::rewrite(shared, file.number)?,
        (DamagedPart::Blocks(blocks), Some(cf)) if !is_regional => {
            excise::copy_forward(engine, cf, file, blocks)?
                || (cf == Cf::Raft && drop_log_blocks(engine, file, blocks)?)
        }
        (DamagedPart::Blocks(_), _) => false,
    };
    if is_repaired
        || !live_files(shared)?.contains_key(&file.number)
        || excise::drop_expendable(engine, &damaged)?
    {
        report_repair(shared, &file.path);
    } else if is_regional {
        findings.files.insert(file.number, damaged);
    } else {
        let reason = match damaged.part {
            DamagedPart::Whole(reason) => reason,
            DamagedPart::Blocks(_) => "block checksum mismatch".to_owned(),
        };
        return Err(EngineError::Corrupt { what: file.path.display().to_string(), reason });
    }
    Ok(())
}

/// Reports a damaged file that has cost no data.
pub(super) fn report_repair(shared: &RocksShared, path: &Path) {
    warn!(path = %path.display(), "replaced the contents of a damaged file without loss");
    let mut repaired = shared.damage.repaired.lock();
    if repaired.len() < MAX_REPAIRED {
        repaired.push(path.display().to_string());
    }
}

/// Asks the `LogDamageHandler` to delete or rewrite the keys in damaged Raft log blocks, then drops
/// the blocks. Returns true if they were dropped.
fn drop_log_blocks(
    engine: &RocksEngine,
    file: &LiveSst,
    blocks: &[DataBlock],
) -> Result<bool, EngineError> {
    let Some(handler) = engine.shared.damage.log_handler.get() else { return Ok(false) };
    for _ in 0..LOG_REPAIR_ATTEMPTS {
        blocks.iter().for_each(|block| handler(&block.start));
        std::thread::sleep(LOG_REPAIR_PAUSE);
        if excise::copy_forward(engine, Cf::Raft, file, blocks)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Re-enables the stall limits of families that have no damage and no compaction backlog.
fn restore_stall_limits(
    shared: &RocksShared,
    findings: &mut DamageFindings,
) -> Result<(), EngineError> {
    for cf in findings.stalls_disabled.clone() {
        let level_0 = properties::num_files_at_level(0);
        let files = shared.database().property_int_value_cf(shared.family(cf), &level_0);
        if files.ok().flatten().is_none_or(|files| files < L0_SLOWDOWN_FILES)
            && findings.files.values().all(|damaged| damaged.file.cf != Some(cf))
        {
            set_stall_limits(shared, cf, STALL_LIMITS.map(|(name, normal, _)| (name, normal)))?;
            findings.stalls_disabled.remove(&cf);
            shared.stall_thresholds[cf.index()].set_lifted(false);
            // Keep `stall_error` from reporting the compactions that failed on the damage.
            shared
                .recovered_errors
                .store(shared.sum_property(properties::BACKGROUND_ERRORS), Ordering::Relaxed);
        }
    }
    Ok(())
}

fn set_stall_limits(
    shared: &RocksShared,
    cf: Cf,
    limits: [(&str, &str); STALL_LIMITS.len()],
) -> Result<(), EngineError> {
    let result = shared.database().set_options_cf(shared.family(cf), &limits);
    result.map_err(|error| EngineError::from_rocks("changing write stall limits", &error))
}
