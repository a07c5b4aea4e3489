//! Tests that need a real disk: crashes, damaged files, locking and non-blocking reads.

use std::fs::{self, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_engine::{
    Cf, Direction, Engine, EngineError, MAX_NONBLOCKING_BYTES, NonBlocking, Reader, RocksEngine,
    WriteBatch,
};
use tempfile::TempDir;

use crate::subject::small_options;

pub(crate) fn open(path: &Path) -> Result<RocksEngine, EngineError> {
    RocksEngine::open(path, &small_options())
}

fn entry(number: u32) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raft, number.to_be_bytes().to_vec(), vec![7; 200]);
    batch
}

fn has_entry(engine: &RocksEngine, number: u32) -> bool {
    engine.get(Cf::Raft, &number.to_be_bytes()).unwrap().is_some()
}

/// Copies the current contents of a data directory to a temporary one.
pub(crate) fn copy(from: &Path) -> TempDir {
    let sizes = || -> Vec<_> {
        let files = fs::read_dir(from.join("db")).unwrap().flatten();
        files.map(|file| (file.path(), file.metadata().ok().map(|it| it.len()))).collect()
    };
    // Retry if a flush or compaction changed the files during the copy.
    loop {
        let (dir, before) = (tempfile::tempdir().unwrap(), sizes());
        let copied = copy_into(from, dir.path());
        if sizes() == before {
            return copied.map(|()| dir).unwrap();
        }
    }
}

fn copy_into(from: &Path, to: &Path) -> std::io::Result<()> {
    for item in fs::read_dir(from)? {
        let item = item?;
        let target = to.join(item.file_name());
        if item.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy_into(&item.path(), &target)?;
        } else {
            fs::copy(item.path(), target)?;
        }
    }
    Ok(())
}

/// Returns the path of the live WAL file.
pub(crate) fn log_file(path: &Path) -> PathBuf {
    let files = fs::read_dir(path.join("db")).unwrap().map(|item| item.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|name| name == "log")).max().unwrap()
}

pub(crate) fn length(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

pub(crate) fn truncate(path: &Path, length: u64) {
    OpenOptions::new().write(true).open(path).unwrap().set_len(length).unwrap();
}

fn flip(path: &Path, at: u64) {
    let byte = fs::read(path).unwrap()[at as usize];
    let mut file = OpenOptions::new().write(true).open(path).unwrap();
    file.seek(SeekFrom::Start(at)).unwrap();
    file.write_all(&[byte ^ 0x10]).unwrap();
}

/// Unsynced writes are buffered in memory (`docs/design/engine.md#durability`) until the next sync.
#[test]
fn a_killed_process_keeps_all_writes_before_the_last_sync() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.write(entry(1)).unwrap();
    engine.write_synced(entry(2)).unwrap();
    engine.write(entry(3)).unwrap();
    let crash_copy = copy(dir.path());
    let restarted = open(crash_copy.path()).unwrap();
    assert!(has_entry(&restarted, 1) && has_entry(&restarted, 2) && !has_entry(&restarted, 3));
}

#[test]
fn a_power_failure_may_lose_unsynced_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.write_synced(entry(1)).unwrap();
    let synced = length(&log_file(dir.path()));
    engine.write(entry(2)).unwrap();
    engine.write(entry(3)).unwrap();
    for kept in [synced, synced + 20] {
        let crash_copy = copy(dir.path());
        truncate(&log_file(crash_copy.path()), kept);
        let restarted = open(crash_copy.path()).unwrap();
        assert!(has_entry(&restarted, 1) && !has_entry(&restarted, 2) && !has_entry(&restarted, 3));
        restarted.write_synced(entry(4)).unwrap();
        drop(restarted);
        assert!(has_entry(&open(crash_copy.path()).unwrap(), 4));
    }
}

#[test]
fn lost_synced_entries_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for number in 1..=3 {
        engine.write(entry(number)).unwrap();
        engine.sync().unwrap();
    }
    let synced = length(&log_file(dir.path()));
    type Damage = fn(&Path, u64);
    let damages: [Damage; 3] = [
        |log, synced| truncate(log, synced - 1),
        |log, synced| flip(log, synced / 2),
        |log, _| flip(log, 10),
    ];
    for damage in damages {
        let damaged = copy(dir.path());
        damage(&log_file(damaged.path()), synced);
        for _ in 0..2 {
            // A failed open must not repair anything, so the second fails too.
            let error = open(damaged.path()).err().expect("opened despite lost entries");
            assert!(matches!(error, EngineError::LostWrites { synced: 4, .. }), "{error}");
            assert!(error.to_string().contains("an empty one and --join"), "{error}");
        }
    }
}

/// RocksDB's sequence numbers would not reveal the loss of a synced WAL record here, because the
/// flush and the ingest record higher ones.
#[test]
fn a_flush_and_an_ingest_do_not_hide_a_lost_wal_record() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.write_synced(entry(1)).unwrap();
    engine.flush().unwrap();
    engine.write_synced(entry(2)).unwrap();
    let before = length(&log_file(dir.path()));
    engine.write_synced(entry(3)).unwrap();
    let mut stage = engine.stage("file").unwrap();
    stage.put(b"a", b"1").unwrap();
    stage.finish().unwrap();
    engine.ingest("file", b"a", b"b").unwrap();
    let damaged = copy(dir.path());
    flip(&log_file(damaged.path()), before + 12);
    let error = open(damaged.path()).err().expect("opened despite the loss of entry 3");
    assert!(matches!(error, EngineError::LostWrites { .. }), "{error}");
}

#[test]
fn recovery_after_wal_switches_keeps_all_synced_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut number = 0;
    for round in 0..12 {
        for _ in 0..40 {
            let mut batch = WriteBatch::new();
            for _ in 0..100 {
                batch.append(entry(number));
                number += 1;
            }
            engine.write(batch).unwrap();
        }
        engine.write_synced(entry(number)).unwrap();
        number += 1;
        if round % 3 == 2 {
            let crash_copy = copy(dir.path());
            let restarted = open(crash_copy.path()).unwrap();
            assert!((0..number).step_by(37).all(|number| has_entry(&restarted, number)), "{round}");
            assert!(has_entry(&restarted, number - 1));
        }
    }
    let report = fs::read_to_string(dir.path().join("db/LOG")).unwrap();
    let hint = "memtable_insert_with_hint_prefix_extractor: rocksdb.FixedPrefix";
    assert!(report.contains(hint), "RocksDB ignored the Raft log's memtable insert hint");
    assert!(report.contains("New memtable created"), "the test is too short to switch the WAL");
    let damaged = copy(dir.path());
    flip(&log_file(damaged.path()), 100);
    let error = open(damaged.path()).err().expect("opened despite a damaged WAL");
    assert!(
        matches!(error, EngineError::LostWrites { .. } | EngineError::Corrupt { .. }),
        "{error}"
    );
}

#[test]
fn a_damaged_or_missing_sync_number_is_tolerated() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.write_synced(entry(1)).unwrap();
    let damaged = copy(dir.path());
    flip(&damaged.path().join("SYNCED"), 6);
    assert!(has_entry(&open(damaged.path()).unwrap(), 1));
    fs::remove_file(damaged.path().join("SYNCED")).unwrap();
    assert!(has_entry(&open(damaged.path()).unwrap(), 1));
    // The file is recreated, and the check works again.
    let engine = open(damaged.path()).unwrap();
    engine.write_synced(entry(2)).unwrap();
    let second_copy = copy(damaged.path());
    let log = log_file(second_copy.path());
    truncate(&log, length(&log) - 1);
    assert!(matches!(open(second_copy.path()).err(), Some(EngineError::LostWrites { .. })));
}

#[test]
fn damage_in_an_sst_file_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.write_synced(entry(1)).unwrap();
    engine.flush().unwrap();
    drop(engine);
    let files = fs::read_dir(dir.path().join("db")).unwrap().map(|item| item.unwrap().path());
    for file in files.filter(|path| path.extension().is_some_and(|name| name == "sst")) {
        flip(&file, 4);
    }
    let error = match open(dir.path()) {
        Err(error) => error,
        Ok(engine) => engine.get(Cf::Raft, &1_u32.to_be_bytes()).unwrap_err(),
    };
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
}

#[test]
fn a_damaged_staged_file_is_not_fatal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut stage = engine.stage("file").unwrap();
    stage.put(b"a", b"1").unwrap();
    stage.finish().unwrap();
    let file = dir.path().join("staged/file.0.seg");
    truncate(&file, length(&file) - 1);
    let error = engine.ingest("file", b"a", b"b").unwrap_err();
    assert!(matches!(error, EngineError::BadStaged { .. }), "{error}");
    assert!(!error.is_fatal());
    engine.write_synced(entry(1)).unwrap();
}

#[test]
fn a_second_process_cannot_open_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let error = open(dir.path()).err().expect("the directory is in use");
    assert!(matches!(error, EngineError::Locked { .. }), "{error}");
    // A snapshot keeps the engine alive, and with it the lock.
    let snapshot = engine.snapshot();
    drop(engine);
    assert!(open(dir.path()).is_err());
    drop(snapshot);
    open(dir.path()).unwrap();
}

#[test]
fn unfinished_staged_files_are_removed_at_start() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut stage = engine.stage("half").unwrap();
    stage.put(b"a", &[1; 100_000]).unwrap();
    let crash_copy = copy(dir.path());
    assert!(crash_copy.path().join("staged/half.0.seg").exists());
    let restarted = open(crash_copy.path()).unwrap();
    assert!(!crash_copy.path().join("staged/half.0.seg").exists());
    assert_eq!(restarted.staged_files().unwrap(), Vec::<String>::new());
}

#[test]
fn concurrent_syncs_make_each_callers_writes_durable() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(dir.path()).unwrap());
    std::thread::scope(|scope| {
        for writer in 0..4_u32 {
            let engine = Arc::clone(&engine);
            scope.spawn(move || {
                for number in 0..50 {
                    let entry = entry(writer * 1000 + number);
                    if writer % 2 == 0 {
                        engine.write(entry).unwrap();
                        engine.sync().unwrap();
                    } else {
                        engine.write_synced(entry).unwrap();
                    }
                }
            });
        }
    });
    assert!(engine.stats().syncs <= 200);
    let crash_copy = copy(dir.path());
    let restarted = open(crash_copy.path()).unwrap();
    for writer in 0..4 {
        assert!((0..50).all(|number| has_entry(&restarted, writer * 1000 + number)));
    }
}

#[test]
fn a_damaged_staged_file_is_not_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut stage = engine.stage("one").unwrap();
    stage.put(b"a", &[7; 1000]).unwrap();
    stage.checkpoint(b"first").unwrap();
    stage.put(b"b", &[7; 1000]).unwrap();
    stage.checkpoint(b"second").unwrap();
    drop((stage, engine));
    let files = |path: &Path, extension: &str| -> Vec<PathBuf> {
        let files = fs::read_dir(path.join("staged")).unwrap().map(|item| item.unwrap().path());
        files.filter(|path| path.extension().is_some_and(|name| name == extension)).collect()
    };
    assert_eq!(files(dir.path(), "seg").len(), 2);
    for extension in ["seg", "open"] {
        let damaged = copy(dir.path());
        let file = files(damaged.path(), extension).pop().unwrap();
        flip(&file, length(&file) / 2);
        let engine = open(damaged.path()).unwrap();
        assert!(engine.resume_stage("one").unwrap().is_none(), "{extension}");
        assert!(engine.unfinished_files().unwrap().is_empty());
        assert!(files(damaged.path(), "seg").is_empty(), "segments remain");
    }
    // A file that is damaged after it was finished must be rejected by the next process's ingest.
    let engine = open(dir.path()).unwrap();
    let (stage, note) = engine.resume_stage("one").unwrap().unwrap();
    assert_eq!(&note[..], b"second");
    stage.finish().unwrap();
    drop(engine);
    let file = files(dir.path(), "seg").pop().unwrap();
    flip(&file, length(&file) / 2);
    let engine = open(dir.path()).unwrap();
    let error = engine.ingest("one", b"", b"").unwrap_err();
    assert!(matches!(error, EngineError::BadStaged { .. }), "{error}");
}

#[test]
fn a_nonblocking_read_does_no_disk_io() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut batch = WriteBatch::new();
    for key in ["a", "b", "c"] {
        batch.put(Cf::Data, key, vec![7; 10_000]);
    }
    engine.write(batch).unwrap();
    let value = |found: Option<bytes::Bytes>| found.map(|value| value.len());
    let nonblocking = |key: &str| engine.get_nonblocking(Cf::Data, key.as_bytes()).map(value);
    assert_eq!(nonblocking("a"), Ok(Some(10_000)), "in a memtable");
    engine.flush().unwrap();
    // Compact the file now. Otherwise releasing the snapshot below would start a compaction, whose
    // output file would not be cached.
    let mut batch = WriteBatch::new();
    batch.delete(Cf::Data, "bb");
    engine.write(batch).unwrap();
    engine.reclaim_space(&|| 1 << 40);
    // A flush caches large values, so start again with an empty cache.
    drop(engine);
    let engine = open(dir.path()).unwrap();
    let nonblocking = |key: &str| engine.get_nonblocking(Cf::Data, key.as_bytes()).map(value);
    assert_eq!(nonblocking("a"), Err(EngineError::Incomplete));
    assert_eq!(nonblocking("a"), Err(EngineError::Incomplete), "a miss does not fill the cache");
    assert_eq!(nonblocking("bb"), Err(EngineError::Incomplete), "the last level has no filters");
    let both: [&[u8]; 2] = [b"a", b"b"];
    assert_eq!(engine.multi_get_nonblocking(Cf::Data, &both).err(), Some(EngineError::Incomplete));
    let mut seen = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        seen += 1;
        std::ops::ControlFlow::Continue(())
    };
    let scanned = engine.scan_nonblocking(Cf::Data, b"a", b"c", Direction::Forward, &mut visit);
    assert_eq!((scanned, seen), (Err(EngineError::Incomplete), 0));
    // The same holds for a snapshot, and for the non-blocking reader adapter.
    let snapshot = engine.snapshot();
    assert_eq!(snapshot.get_nonblocking(Cf::Data, b"a").err(), Some(EngineError::Incomplete));
    assert_eq!(
        snapshot.multi_get_nonblocking(Cf::Data, &both).err(),
        Some(EngineError::Incomplete)
    );
    assert_eq!(NonBlocking(&engine).get(Cf::Data, b"a").err(), Some(EngineError::Incomplete));
    drop(snapshot);

    assert_eq!(engine.get(Cf::Data, b"a").map(value), Ok(Some(10_000)));
    assert_eq!(nonblocking("a"), Ok(Some(10_000)), "in the cache");
    assert_eq!(nonblocking("b"), Err(EngineError::Incomplete), "the key's block is not cached");
    engine.multi_get(Cf::Data, &both).unwrap();
    assert_eq!(engine.multi_get_nonblocking(Cf::Data, &both).unwrap().len(), 2);

    // These values are in memory, but too large to copy.
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, "d", vec![7; MAX_NONBLOCKING_BYTES]);
    batch.put(Cf::Data, "e", vec![7; MAX_NONBLOCKING_BYTES + 1]);
    engine.write(batch).unwrap();
    assert_eq!(nonblocking("d"), Ok(Some(MAX_NONBLOCKING_BYTES)));
    assert_eq!(nonblocking("e"), Err(EngineError::TooLarge));
    let both: [&[u8]; 2] = [b"a", b"d"];
    assert_eq!(engine.multi_get_nonblocking(Cf::Data, &both).err(), Some(EngineError::TooLarge));
    let from_snapshot = engine.snapshot().multi_get_nonblocking(Cf::Data, &both);
    assert_eq!(from_snapshot.err(), Some(EngineError::TooLarge));
    let all = &mut |_: &[u8], _: &[u8]| std::ops::ControlFlow::Continue(());
    let scanned = engine.scan_nonblocking(Cf::Data, b"d", b"e", Direction::Forward, all);
    assert_eq!(scanned, Err(EngineError::TooLarge));
}
