//! A directory with a damaged, truncated or missing file must fail to open, report the damage, or
//! lose nothing.

use std::fs;
use std::path::Path;

use quorate_engine::{Cf, Engine, EngineError, Reader, RocksEngine, WriteBatch};

use crate::disk::{copy, length, open, truncate};

const KEYS: [&str; 5] = ["a", "b", "c", "d", "ingested"];

fn put(engine: &RocksEngine, key: &'static str) {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, key, key);
    engine.write_synced(batch).unwrap();
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir.join("db")).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn seeded_damage_is_refused_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for key in &KEYS[..3] {
        put(&engine, key);
        engine.flush().unwrap();
    }
    let mut stage = engine.stage("file").unwrap();
    stage.put(b"ingested", b"ingested").unwrap();
    stage.finish().unwrap();
    engine.ingest_overwriting("file").unwrap();
    put(&engine, "d");
    drop(engine);
    let files = names(dir.path());
    for seed in 0..30_u32 {
        let draw = |salt: &str| crc32fast::hash(format!("{salt}{seed}").as_bytes()) as usize >> 4;
        let kind = ["MANIFEST", "MANIFEST", ".log", ".sst", "CURRENT"][seed as usize % 5];
        let candidates: Vec<_> = files.iter().filter(|name| name.contains(kind)).collect();
        let damaged = copy(dir.path());
        let file = damaged.path().join("db").join(candidates[draw("file") % candidates.len()]);
        let size = length(&file) as usize;
        let at = size - 1 - draw("offset") % size.min(1_000);
        match seed % 3 {
            0 => truncate(&file, at as u64),
            1 => fs::remove_file(&file).unwrap(),
            _ => {
                let mut bytes = fs::read(&file).unwrap();
                bytes[at] ^= 1 << (draw("bit") % 8);
                fs::write(&file, bytes).unwrap();
            }
        }
        let before = names(damaged.path());
        match open(damaged.path()) {
            Ok(engine) => KEYS.iter().for_each(|key| match engine.get(Cf::Data, key.as_bytes()) {
                Ok(value) => assert_eq!(value.as_deref(), Some(key.as_bytes()), "seed {seed}"),
                Err(error) => assert!(matches!(error, EngineError::Damaged { .. }), "{error}"),
            }),
            Err(error) => {
                assert!(
                    error.to_string().contains("an empty one and --join"),
                    "seed {seed}: {error}"
                );
                assert_eq!(names(damaged.path()), before, "seed {seed}: files changed");
                assert!(open(damaged.path()).is_err(), "seed {seed}: the second start succeeded");
            }
        }
    }
    fs::remove_dir_all(dir.path().join("db")).unwrap();
    assert!(matches!(open(dir.path()).err(), Some(EngineError::Corrupt { .. })));
}

#[test]
fn a_lost_flush_is_refused_and_a_torn_manifest_tail_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, "a");
    let name = names(dir.path()).into_iter().rfind(|name| name.starts_with("MANIFEST"));
    let manifest = dir.path().join("db").join(name.unwrap());
    let before = length(&manifest);
    for key in ["b", "c"] {
        engine.flush().unwrap();
        put(&engine, key);
    }
    drop(engine);
    let lost = copy(dir.path());
    truncate(&lost.path().join("db").join(manifest.file_name().unwrap()), before);
    let error = open(lost.path()).err().expect("opened although the MANIFEST lacks two flushes");
    assert!(matches!(error, EngineError::LostWrites { synced: 4, .. }), "{error}");
    fs::remove_file(lost.path().join("SYNCED")).unwrap();
    let error = open(lost.path()).err().expect("opened although the WAL has a later sync");
    assert!(matches!(error, EngineError::LostWrites { synced: 3, .. }), "{error}");

    let mut bytes = fs::read(&manifest).unwrap();
    bytes.extend([1, 2, 3, 4, 200, 0, 1, 9, 9]);
    fs::write(&manifest, bytes).unwrap();
    assert!(open(dir.path()).unwrap().get(Cf::Data, b"a").unwrap().is_some());
}
