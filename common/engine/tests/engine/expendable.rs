//! Damage to expendable metadata drops only that metadata, however it is found.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use quorate_engine::{
    Cf, Direction, Engine, EngineError, ExpendableKeys, Reader, RocksEngine, RocksOptions,
    WriteBatch,
};

use crate::damage::{count, files, flip, scrub, truncate, wait_until};

const ENTRIES: u32 = 200;
const MARKER: &[u8] = b"#marker";

fn open(dir: &Path) -> Result<RocksEngine, EngineError> {
    let keys = ExpendableKeys { marker_key: MARKER.into(), marker_value: "dropped".into() };
    RocksEngine::open(dir, &RocksOptions { expendable: Some(keys), ..RocksOptions::default() })
}

fn value(number: u32) -> String {
    format!("value {number:0100}")
}

/// Flushes expendable entries together with the keys `others`, and returns their file.
fn flush_entries(engine: &RocksEngine, dir: &Path, others: &[&'static str]) -> PathBuf {
    let mut batch = WriteBatch::new();
    (0..ENTRIES).for_each(|it| batch.put(Cf::Meta, format!("#list/{it:03}"), value(it)));
    others.iter().for_each(|key| batch.put(Cf::Meta, *key, format!("kept {key}")));
    engine.write_synced(batch).unwrap();
    engine.flush().unwrap();
    files(dir, Cf::Meta).pop().unwrap()
}

fn flip_in(file: &Path, text: &str) {
    let bytes = fs::read(file).unwrap();
    let at = bytes.windows(text.len()).position(|it| it == text.as_bytes()).unwrap();
    flip(file, |_| at as u64);
}

fn assert_dropped(engine: &RocksEngine) {
    let mut left = Vec::new();
    let visit = &mut |key: &[u8], _: &[u8]| {
        left.push(key.to_vec());
        ControlFlow::Continue(())
    };
    engine.scan(Cf::Meta, b"#", b"$", Direction::Forward, visit).unwrap();
    assert_eq!(left, [MARKER]);
    assert_eq!(engine.get(Cf::Meta, b"a").unwrap().unwrap(), "kept a");
    scrub(engine).unwrap();
    engine.sync().unwrap();
}

#[test]
fn any_damaged_block_of_expendable_keys_is_dropped() {
    let finders: [fn(&RocksEngine, &Path); 3] = [
        |engine, _| drop(count(engine, Cf::Meta, Direction::Forward).unwrap_err()),
        |engine, _| _ = scrub(engine).unwrap(),
        // The fourth file of level 0 starts a compaction.
        |engine, dir| (0..2).for_each(|_| drop(flush_entries(engine, dir, &[]))),
    ];
    for (entry, find) in
        [0, ENTRIES / 2, ENTRIES - 1].into_iter().flat_map(|it| finders.map(|find| (it, find)))
    {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).unwrap();
        // The damaged file is not that of the first memtable.
        flush_entries(&engine, dir.path(), &[]);
        flip_in(&flush_entries(&engine, dir.path(), &["a"]), &value(entry));
        find(&engine, dir.path());
        wait_until(|| engine.damage().is_empty() && !engine.take_repaired().is_empty());
        assert_dropped(&engine);
        drop(engine);
        assert_dropped(&open(dir.path()).unwrap());
    }
}

#[test]
fn a_file_of_expendable_keys_may_be_lost_but_no_other() {
    let faults: [fn(&Path); 3] =
        [truncate, |file| fs::remove_file(file).unwrap(), |file| flip(file, |size| size - 20)];
    for (fault, others) in faults.into_iter().flat_map(|it| [(it, &[][..]), (it, &["b"])]) {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).unwrap();
        flush_entries(&engine, dir.path(), &["a"]);
        let file = flush_entries(&engine, dir.path(), others);
        drop(engine);
        fault(&file);
        match open(dir.path()) {
            Ok(engine) if others.is_empty() => assert_dropped(&engine),
            Err(EngineError::Corrupt { .. }) if !others.is_empty() => {}
            other => panic!("{others:?}: {:?}", other.err()),
        }
    }
}

#[test]
fn other_metadata_beside_expendable_keys_is_never_dropped() {
    // Files of older releases have no fence, so a block can hold both kinds of keys.
    for is_fenced in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let writer = if is_fenced { open } else { crate::disk::open };
        flip_in(&flush_entries(&writer(dir.path()).unwrap(), dir.path(), &["a"]), "kept a");
        let scrubbed = open(dir.path()).and_then(|engine| scrub(&engine));
        assert!(matches!(scrubbed, Err(EngineError::Corrupt { .. })), "{scrubbed:?}");
    }
}
