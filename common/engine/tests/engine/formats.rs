//! Tests opening data directories of other format versions.

use std::fs;

use quorate_engine::{Cf, Engine, EngineError, Reader, WriteBatch};

use crate::disk::open;

#[test]
fn other_formats_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let format = dir.path().join("FORMAT");
    assert_eq!(fs::read_to_string(&format).unwrap(), "3\n");
    fs::write(&format, "4\n").unwrap();
    let error = open(dir.path()).err().expect("a newer format must be refused");
    assert!(matches!(error, EngineError::NewerFormat { found: 4, supported: 3, .. }), "{error}");
    fs::write(&format, "?").unwrap();
    assert!(matches!(open(dir.path()).err(), Some(EngineError::Corrupt { .. })));
    fs::remove_file(&format).unwrap();
    assert!(matches!(open(dir.path()).err(), Some(EngineError::Corrupt { .. })));
    fs::write(&format, "1\n").unwrap();
    open(dir.path()).unwrap();
}

/// Format 1 had three column families. Upgrading it keeps all data.
#[test]
fn a_format_1_directory_gains_the_new_families() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let families = ["default", "raft", "meta", "data"];
    let old = rocksdb::DB::open_cf(&options, dir.path().join("db"), families).unwrap();
    old.put_cf(&old.cf_handle("data").unwrap(), b"k", b"old").unwrap();
    drop(old);
    let format = dir.path().join("FORMAT");
    fs::write(&format, "1\n").unwrap();

    let engine = open(dir.path()).unwrap();
    assert_eq!(engine.get(Cf::Data, b"k").unwrap().unwrap(), "old");
    let mut batch = WriteBatch::new();
    Cf::ALL.into_iter().for_each(|cf| batch.put(cf, "new", "1"));
    engine.write_synced(batch).unwrap();
    assert_eq!(fs::read_to_string(&format).unwrap(), "3\n");
    drop(engine);
    let engine = open(dir.path()).unwrap();
    assert!(Cf::ALL.iter().all(|cf| engine.get(*cf, b"new").unwrap().is_some()));
    assert_eq!(engine.get(Cf::Data, b"k").unwrap().unwrap(), "old");
}

/// Release 0.1.0 has the same RocksDB, but configures neither blob files nor partitioned indexes.
#[test]
fn a_release_without_blob_files_reads_and_compacts_them() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    crate::blobs::put(&engine, Cf::Data, 0..100, 1);
    drop(engine);

    let (options, path) = (rocksdb::Options::default(), dir.path().join("db"));
    let names = rocksdb::DB::list_cf(&options, &path).unwrap();
    let old = rocksdb::DB::open_cf(&options, &path, names).unwrap();
    let (data, key) = (old.cf_handle("data").unwrap(), crate::damage::key);
    old.delete_cf(data, key(7)).unwrap();
    old.compact_range_cf(data, None::<&[u8]>, None::<&[u8]>);
    assert_eq!(old.get_cf(data, key(8)).unwrap().unwrap(), crate::blobs::value(8, 1));
    drop(old);

    let engine = open(dir.path()).unwrap();
    crate::damage::scrub(&engine).unwrap();
    assert_eq!(engine.damage(), []);
    assert_eq!(engine.get(Cf::Data, &key(7)), Ok(None));
    assert_eq!(engine.get(Cf::Data, &key(9)).unwrap().unwrap(), crate::blobs::value(9, 1));
}

/// Release 0.1.1 recorded wide ranges around damaged blobs as lost.
#[test]
fn only_the_lost_ranges_of_sst_files_stay_unreadable() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()).unwrap());
    let mut record = Vec::new();
    for fields in [
        ["a", "b", "db/000009.blob: invalid header or footer"],
        ["b", "c", "db: a value in a blob file is invalid"],
        ["c", "d", "db/000008.sst: block checksum mismatch at offset 0"],
    ] {
        record.extend(Cf::Data.number());
        for field in fields {
            record.extend((field.len() as u32).to_be_bytes().into_iter().chain(field.bytes()));
        }
    }
    let (options, path) = (rocksdb::Options::default(), dir.path().join("db"));
    let names = rocksdb::DB::list_cf(&options, &path).unwrap();
    rocksdb::DB::open_cf(&options, &path, names).unwrap().put("lost", record).unwrap();

    let engine = open(dir.path()).unwrap();
    assert_eq!(
        [b"a", b"b", b"c"].map(|key| engine.get(Cf::Data, key).is_ok()),
        [true, true, false]
    );
}
