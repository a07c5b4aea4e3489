//! Ingests beside other regions. Their splits and membership changes wait for an ingest, so the flush
//! that it needs must come before it.

use quorate_engine::{Cf, Engine, Reader, RocksEngine, RocksOptions, WriteBatch};

/// The size of a value outside the staged file, whose memory shows whether it is still unflushed.
const MARKER_BYTES: usize = 4 << 20;

fn is_flushed_by(engine: &RocksEngine, step: impl FnOnce()) -> bool {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, "z", vec![7; MARKER_BYTES]);
    engine.write(batch).unwrap();
    let before = engine.stats().memtable_bytes;
    step();
    engine.stats().memtable_bytes + MARKER_BYTES as u64 / 2 < before
}

/// Stages the keys "d" and "m" after `write`, and returns whether the preparation flushes.
#[track_caller]
fn needs_flush(write: impl FnOnce(&mut WriteBatch)) -> bool {
    let (dir, mut batch) = (tempfile::tempdir().unwrap(), WriteBatch::new());
    let engine = RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap();
    write(&mut batch);
    engine.write(batch).unwrap();
    let mut stage = engine.stage("file").unwrap();
    stage.add(Cf::Data, b"d", b"1").unwrap();
    stage.add(Cf::Data, b"m", b"2").unwrap();
    stage.finish().unwrap();
    let prepare = || engine.prepare_ingest("file").unwrap();
    let is_flushed = is_flushed_by(&engine, prepare);
    assert!(!is_flushed_by(&engine, prepare), "a second preparation flushed");
    let ingest = || engine.ingest("file", b"c", b"n").unwrap();
    assert!(!is_flushed_by(&engine, ingest), "the ingest waited for a flush");
    is_flushed
}

#[test]
fn overlapping_puts_are_flushed_beforehand() {
    assert!(needs_flush(|batch| batch.put(Cf::Data, "d", "old")));
    assert!(needs_flush(|batch| batch.put(Cf::Data, "m", "old")));
}

#[test]
fn overlapping_deletions_are_flushed_beforehand() {
    assert!(needs_flush(|batch| batch.delete(Cf::Data, "d")));
    assert!(needs_flush(|batch| batch.delete(Cf::Data, "m")));
}

#[test]
fn overlapping_range_deletions_are_flushed_beforehand() {
    for (start, end) in [("c", "n"), ("e", "f"), ("a", "e"), ("m", "x")] {
        assert!(needs_flush(|batch| batch.delete_range(Cf::Data, start, end)), "{start}..{end}");
    }
}

#[test]
fn other_writes_cause_no_flush() {
    assert!(!needs_flush(|batch| {
        batch.put(Cf::Data, "a", "other");
        batch.delete(Cf::Data, "n");
        batch.delete_range(Cf::Data, "b", "d");
        batch.delete_range(Cf::Data, "o", "p");
        batch.delete_range(Cf::Lock, "c", "n");
    }));
}

#[test]
fn neighbouring_keys_can_be_written_during_an_ingest() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap();
    let read = |key: &str| engine.get(Cf::Data, key.as_bytes()).unwrap().unwrap();
    std::thread::scope(|scope| {
        let ingests = scope.spawn(|| {
            for round in 0..10 {
                let mut stage = engine.stage("file").unwrap();
                stage.add(Cf::Data, b"d", &[round]).unwrap();
                stage.finish().unwrap();
                engine.ingest("file", b"c", b"n").unwrap();
                assert_eq!(read("d"), [round][..]);
            }
        });
        for value in (0..100_000).map(|it| it.to_string()).take_while(|_| !ingests.is_finished()) {
            let mut batch = WriteBatch::new();
            batch.put(Cf::Data, "b", value.clone());
            batch.put(Cf::Data, "n", value.clone());
            engine.write(batch).unwrap();
            assert_eq!([read("b"), read("n")], [&value[..]; 2]);
        }
    });
}
