//! Damages real SST and blob files at random, and compares reads with an in-memory map. No read may
//! be wrong, and deleting the damaged ranges (`excise`) must change nothing outside them.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;

use quorate_engine::{Cf, Direction, Engine, EngineError, Reader, RocksEngine, WriteBatch};

use crate::blobs::blob_files;
use crate::damage::{covers, files, flip, key, scrub, truncate};
use crate::disk::open;

const KEYS: u64 = 600;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn range(&mut self, keys: u64) -> (Vec<u8>, Vec<u8>) {
        let start = self.below(KEYS);
        (key(start as u32), key((start + 1 + self.below(keys)) as u32))
    }
}

fn write(engine: &RocksEngine, cf: Cf, model: &mut Model, rng: &mut Rng) {
    let mut batch = WriteBatch::new();
    for _ in 0..300 {
        let (key, end) = rng.range(30);
        match rng.below(100) {
            0 => {
                model.retain(|it, _| !(&key..&end).contains(&it));
                batch.delete_range(cf, key, end);
            }
            1..20 => {
                model.remove(&key);
                batch.delete(cf, key);
            }
            _ => {
                // One value in twenty is large enough for a blob file.
                let words = if rng.below(20) == 0 { 200 } else { rng.below(60) as usize };
                let value = rng.below(u64::MAX).to_le_bytes().repeat(words);
                model.insert(key.clone(), value.clone());
                batch.put(cf, key, value);
            }
        }
    }
    engine.write_synced(batch).unwrap();
}

/// Compares reads with the model; returns how many failed on damage.
fn check(engine: &RocksEngine, cf: Cf, model: &Model, rng: &mut Rng) -> usize {
    let mut failed = Vec::new();
    for key in (0..KEYS as u32).map(key) {
        match engine.get(cf, &key) {
            Ok(found) => assert_eq!(found.as_deref(), model.get(&key).map(Vec::as_slice)),
            Err(error) => failed.push(error),
        }
    }
    for direction in [Direction::Forward, Direction::Reverse].repeat(10) {
        let ((start, end), mut found) = (rng.range(KEYS), Vec::new());
        let result = engine.scan(cf, &start, &end, direction, &mut |key, value| {
            found.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        });
        let mut expected: Vec<_> =
            model.range(start..end).map(|(k, v)| (k.clone(), v.clone())).collect();
        if direction == Direction::Reverse {
            expected.reverse();
        }
        assert!(expected.starts_with(&found), "a scan returned a wrong entry");
        match result {
            Ok(()) => assert_eq!(found.len(), expected.len()),
            Err(error) => failed.push(error),
        }
    }
    failed.iter().for_each(|it| assert!(matches!(it, EngineError::Damaged { .. }), "{it}"));
    failed.len()
}

/// Damages and repairs a database as `seed` determines. Returns the number of excised ranges.
fn run(seed: u64) -> usize {
    let (mut rng, mut model) = (Rng(seed), Model::new());
    let cf = Cf::REGIONAL[seed as usize % Cf::REGIONAL.len()];
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    // Snapshots keep several versions of a key in one file.
    let mut snapshots = Vec::new();
    for _ in 0..1 + rng.below(9) {
        write(&engine, cf, &mut model, &mut rng);
        snapshots.extend((seed % 4 == 1).then(|| engine.snapshot()));
        write(&engine, cf, &mut model, &mut rng);
        engine.flush().unwrap();
    }
    write(&engine, cf, &mut model, &mut rng);
    drop((snapshots, engine));
    let mut files = [files(dir.path(), cf), blob_files(dir.path())].concat();
    for _ in 0..files.len().min(1 + rng.below(3) as usize) {
        let file = files.swap_remove(rng.below(files.len() as u64) as usize);
        match rng.below(10) {
            0 => truncate(&file),
            1 => fs::remove_file(file).unwrap(),
            2 => flip(&file, |size| size - 1 - rng.below(53)),
            3..6 => flip(&file, |size| size - 1 - rng.below(size.min(2_500))),
            _ => (0..3).for_each(|_| flip(&file, |size| rng.below(size))),
        }
    }
    let mut engine = open(dir.path()).unwrap();
    if rng.below(2) == 0 {
        check(&engine, cf, &model, &mut rng);
    }
    let mut excised = 0;
    loop {
        scrub(&engine).unwrap();
        let Some(damage) = engine.damage().pop() else { break };
        let inode = || fs::metadata(damage.reason.split(':').next()?).ok().map(|file| file.ino());
        let before = inode();
        engine.excise(&damage).unwrap();
        // If the damaged file was replaced but could not be compacted away, RocksDB keeps reading
        // the old file through its open handle until a restart (`common/engine/src/rocks/excise.rs`).
        let needs_restart = inode().is_some_and(|after| Some(after) != before);
        model.retain(|key, _| !covers(&damage, key));
        excised += 1;
        assert!(excised < 200, "{damage:?} is still reported after 200 calls of `excise`");
        write(&engine, cf, &mut model, &mut rng);
        if rng.below(4) == 0 || needs_restart {
            drop(engine);
            engine = open(dir.path()).unwrap();
        }
        check(&engine, cf, &model, &mut rng);
    }
    assert_eq!(check(&engine, cf, &model, &mut rng), 0);
    drop(engine);
    assert_eq!(check(&open(dir.path()).unwrap(), cf, &model, &mut rng), 0);
    excised
}

#[test]
fn damage_never_changes_keys_outside_the_reported_ranges() {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(12, |it| it.parse().unwrap());
    let run = |seed| {
        println!("seed {seed}");
        run(seed)
    };
    assert!((0..seeds).map(run).sum::<usize>() > 0);
}
