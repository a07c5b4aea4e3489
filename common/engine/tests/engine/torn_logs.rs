//! Particular gaps in the WAL and the MANIFEST. `tests/support/tests/power_cuts` tries seeded ones.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_engine::{Cf, Engine, EngineError, Reader, RocksEngine, WriteBatch};

use crate::disk::{copy, length, log_file, open};

const BLOCK_BYTES: u64 = 32 << 10;

fn put(engine: &RocksEngine, key: &'static str, value_bytes: u64) {
    engine.write_synced(batch(key, value_bytes)).unwrap();
}

fn batch(key: &'static str, value_bytes: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, key, vec![7; value_bytes as usize]);
    batch
}

fn overwrite(file: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(file).unwrap().write_all_at(bytes, offset).unwrap();
}

fn manifest(dir: &Path) -> PathBuf {
    dir.join("db").join(fs::read_to_string(dir.join("db/CURRENT")).unwrap().trim())
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = fs::read_dir(dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect();
    files.sort();
    files
}

/// RocksDB skips the rest of a block after a header of zeros. It notices nothing if the next block
/// starts with a new record.
#[test]
fn replay_ends_at_a_missing_sector() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let wal = log_file(dir.path());
    put(&engine, "a", 1_000);
    let (synced, counter) = (length(&wal), fs::read(dir.path().join("SYNCED")).unwrap());
    // The headers of the fragment and of the batch, then tag, family, key and the value's length.
    let overhead = 7 + 12 + 1 + 1 + 2 + 3;
    engine.write(batch("b", BLOCK_BYTES - synced - overhead)).unwrap();
    put(&engine, "c", 1_000);
    drop(engine);
    assert_eq!(fs::read(&wal).unwrap()[BLOCK_BYTES as usize + 6], 1, "expected a whole record");

    fs::write(dir.path().join("SYNCED"), counter).unwrap();
    overwrite(&wal, synced, &[0; 512]);
    let engine = open(dir.path()).unwrap();
    let found = [b"a", b"b", b"c"].map(|key| engine.get(Cf::Data, key).unwrap().is_some());
    assert_eq!(found, [true, false, false]);
}

/// After a power cut, the file `SYNCED` can be older than the damaged record.
#[test]
fn a_later_sync_shows_that_a_gap_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let wal = log_file(dir.path());
    let (synced, counter) = (length(&wal), fs::read(dir.path().join("SYNCED")).unwrap());
    put(&engine, "a", BLOCK_BYTES);
    let mut mixed = batch("b", 10);
    mixed.delete(Cf::Meta, "c");
    mixed.delete_range(Cf::Raft, "d", "e");
    engine.write_synced(mixed).unwrap();
    drop(engine);

    fs::write(dir.path().join("SYNCED"), counter).unwrap();
    overwrite(&wal, synced + 100, &[0]);
    let error = open(dir.path()).err().expect("opened without a synced write");
    assert!(matches!(error, EngineError::LostWrites { synced: 2, recovered: 1, .. }), "{error}");
}

/// RocksDB's reader never returns if a later record claims the format of recycled files, which
/// takes one flipped bit.
#[test]
fn every_damaged_record_type_is_refused_and_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let offsets = [length(&log_file(dir.path())), length(&manifest(dir.path()))];
    put(&engine, "a", 10);
    let mut stage = engine.stage("file").unwrap();
    stage.put(b"b", b"ingested").unwrap();
    stage.finish().unwrap();
    engine.ingest_overwriting("file").unwrap();
    drop(engine);
    for (find, record) in [log_file, manifest].into_iter().zip(offsets) {
        for kind in [0, 2, 3, 4, 5, 9, 129, 130] {
            let damaged = copy(dir.path());
            overwrite(&find(damaged.path()), record + 6, &[kind]);
            let before = contents(damaged.path());
            let error = open(damaged.path()).err().expect("opened despite the damage");
            assert!(error.to_string().contains("an empty one and --join"), "{error}");
            assert!(contents(damaged.path()) == before && !damaged.path().join("trial").exists());
        }
    }
}

/// No checksum covers the newest records yet, and the WAL shows nothing of a compaction.
#[test]
fn a_damaged_record_of_a_finished_compaction_is_not_taken_for_a_torn_one() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, "a", 10);
    put(&engine, "b", 10);
    engine.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.delete(Cf::Data, "a");
    // RocksDB would compact a file of mostly deletions by itself, perhaps before the next step.
    batch.put(Cf::Data, "c", "1");
    batch.put(Cf::Data, "d", "1");
    engine.write_synced(batch).unwrap();
    engine.flush().unwrap();
    let before = length(&manifest(dir.path()));
    engine.reclaim_space(&|| 1 << 40);
    assert!(length(&manifest(dir.path())) > before, "nothing was compacted");
    drop(engine);
    overwrite(&manifest(dir.path()), before, &[0; 4]);
    let error = open(dir.path()).err().expect("opened without the compaction's output");
    assert!(matches!(error, EngineError::Corrupt { .. }), "{error}");
}

/// A start writes a new MANIFEST, whose first records already declare the WAL obsolete. If two
/// starts are interrupted, the third must not fall back to the unfinished file of the first.
#[test]
fn an_unfinished_manifest_is_removed_before_rocksdb_starts() {
    let dir = tempfile::tempdir().unwrap();
    put(&open(dir.path()).unwrap(), "a", 10);
    let unfinished = dir.path().join("db/MANIFEST-000100");
    fs::copy(manifest(dir.path()), &unfinished).unwrap();
    // RocksDB then fails to lock the directory, before it could remove any file.
    let lock = dir.path().join("db/LOCK");
    fs::remove_file(&lock).and_then(|()| fs::create_dir(&lock)).unwrap();
    assert!(open(dir.path()).is_err() && !unfinished.exists());

    fs::remove_dir(&lock).unwrap();
    fs::write(dir.path().join("db/CURRENT"), "MANIFEST-000200\n").unwrap();
    assert!(open(dir.path()).unwrap().get(Cf::Data, b"a").unwrap().is_some());
}

/// Releases before 0.1.5 recycle WAL files, which then end in records of their previous use.
#[test]
fn a_recycled_wal_file_is_replayed_to_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_recycle_log_file_num(4);
    let old = rocksdb::DB::open_cf(&options, dir.path().join("db"), ["data"]).unwrap();
    let data = old.cf_handle("data").unwrap();
    for _ in 0..3 {
        (0..100_u8).for_each(|key| old.put_cf(data, [key], [1; 1_000]).unwrap());
        old.flush_cf(data).unwrap();
    }
    (0..50_u8).for_each(|key| old.put_cf(data, [key], [2; 900]).unwrap());
    fs::write(dir.path().join("FORMAT"), "1\n").unwrap();
    let crashed = copy(dir.path());
    assert!(length(&log_file(crashed.path())) > 100_000, "the file is not a recycled one");

    let engine = open(crashed.path()).unwrap();
    let first_byte = |key| engine.get(Cf::Data, &[key]).unwrap().unwrap()[0];
    assert_eq!([0, 49, 50, 99].map(first_byte), [2, 2, 1, 1]);
}
