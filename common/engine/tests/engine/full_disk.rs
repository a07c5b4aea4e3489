//! With little free space, deletions still free space, and no compaction needs more than there is.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_engine::{Cf, Direction, Engine, Reader, RocksEngine, RocksOptions, WriteBatch};

use crate::blobs::value;
use crate::damage::{count, files, key, wait_until};
use crate::disk::open;

const DATA_BYTES: usize = 48 << 20;
const FREE_BYTES: u64 = 16 << 20;
const FLUSHES: u32 = 12;

/// Returns the size of all SST and blob files, including unfinished ones.
fn used(dir: &Path) -> u64 {
    let paths: Vec<_> =
        fs::read_dir(dir.join("db")).unwrap().map(|it| it.unwrap().path()).collect();
    let files =
        paths.iter().filter(|it| it.extension().is_some_and(|it| it == "sst" || it == "blob"));
    files.filter_map(|file| file.metadata().ok()).map(|it| it.len()).sum()
}

/// Writes [`DATA_BYTES`] in flushes that each span all keys. Returns the number of keys.
fn fill(engine: &RocksEngine, cf: Cf, value_bytes: usize) -> u32 {
    let noise: Vec<_> = (0..512).flat_map(|number| value(number, 1)).collect();
    let keys = (DATA_BYTES / value_bytes) as u32;
    for first in 0..FLUSHES {
        let mut batch = WriteBatch::new();
        for number in (first..keys).step_by(FLUSHES as usize) {
            let at = number as usize * value_bytes % (1 << 20);
            batch.put(cf, key(number), noise[at..at + value_bytes].to_vec());
        }
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    }
    keys
}

/// Repeats `step` until it returns true, as if the disk had [`FREE_BYTES`] free at the start.
/// `step` gets a function that returns the free bytes. Fails if the disk would have overflowed.
fn on_small_disk(engine: &RocksEngine, dir: &Path, step: impl Fn(&dyn Fn() -> u64) -> bool + Sync) {
    let stats = engine.stats();
    let capacity = stats.sst_bytes + stats.blob_bytes + FREE_BYTES;
    let free = || capacity.saturating_sub(used(dir));
    std::thread::scope(|scope| {
        let work = scope.spawn(|| wait_until(|| step(&free)));
        while !work.is_finished() {
            assert!(free() > 0, "the disk has overflowed");
            engine.fit_to_disk(free(), FREE_BYTES);
            std::thread::sleep(Duration::from_millis(5));
        }
    });
}

/// Deletes the keys that `delete` picks, given their count, and expects most of their space back.
fn deleting_frees_space(cf: Cf, value_bytes: usize, delete: fn(&mut WriteBatch, Cf, u32)) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.fit_to_disk(1 << 40, FREE_BYTES);
    let keys = fill(&engine, cf, value_bytes);
    wait_until(|| {
        let stats = engine.stats();
        stats.pending_compaction_bytes == 0
            && used(dir.path()) == stats.sst_bytes + stats.blob_bytes
    });
    engine.fit_to_disk(FREE_BYTES, FREE_BYTES);
    let mut batch = WriteBatch::new();
    delete(&mut batch, cf, keys);
    engine.write(batch).unwrap();
    let kept = count(&engine, cf, Direction::Forward).unwrap();
    let deleted = u64::from(keys - kept) * value_bytes as u64;
    on_small_disk(&engine, dir.path(), |free| {
        engine.reclaim_space(free);
        free() > FREE_BYTES + deleted * 3 / 4
    });
    assert_eq!(count(&engine, cf, Direction::Forward), Ok(kept));
}

#[test]
fn deleting_a_few_scattered_keys_frees_space_for_every_value_size() {
    for (cf, bytes) in
        [(Cf::Data, 900), (Cf::Write, 20_000), (Cf::Data, 1_024), (Cf::Value, 1 << 20)]
    {
        println!("{cf:?}, values of {bytes} bytes");
        deleting_frees_space(cf, bytes, |batch, cf, keys| {
            (0..keys).step_by(17).for_each(|number| batch.delete(cf, key(number)));
        });
    }
}

#[test]
fn deleting_a_range_that_exceeds_the_free_space_frees_it() {
    for bytes in [900, 8_000] {
        deleting_frees_space(Cf::Data, bytes, |batch, cf, keys| {
            batch.delete_range(cf, key(0), key(keys / 2));
            batch.delete(cf, key(keys - 1));
        });
    }
}

#[test]
fn a_level_0_that_exceeds_the_free_space_is_compacted_in_steps() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    engine.fit_to_disk(0, FREE_BYTES);
    let keys = fill(&engine, Cf::Data, 900);
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, key(0), "newest");
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    assert!(engine.write_debt().level0_files.current > u64::from(FLUSHES));
    on_small_disk(&engine, dir.path(), |free| {
        engine.maintain(free).unwrap();
        engine.write_debt().level0_files.current < 4
    });
    assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(keys));
    assert_eq!(engine.get(Cf::Data, &key(0)).unwrap().unwrap(), "newest");
}

/// Opens an engine with one file of level 0 that exceeds the free space. Returns its key count too.
fn with_one_large_file(dir: &Path, cf: Cf, value_bytes: usize) -> (RocksEngine, u32) {
    let options = RocksOptions { memtable_bytes: 256 << 20, ..RocksOptions::default() };
    let (engine, mut batch) = (RocksEngine::open(dir, &options).unwrap(), WriteBatch::new());
    let noise: Vec<_> = (0..1_024).flat_map(|number| value(number, 1)).collect();
    let keys = (DATA_BYTES / 2 / value_bytes) as u32;
    for number in 0..keys {
        let at = number as usize * value_bytes % (1 << 20);
        batch.put(cf, key(number), noise[at..at + value_bytes].to_vec());
    }
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    engine.fit_to_disk(FREE_BYTES, FREE_BYTES);
    (engine, keys)
}

#[test]
fn a_file_that_exceeds_the_free_space_is_compacted_once_the_rest_of_it_fits() {
    for (cf, bytes, by_range) in [(Cf::Data, 900, false), (Cf::Write, 500_000, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, keys) = with_one_large_file(dir.path(), cf, bytes);
        let large = files(dir.path(), cf).remove(0);
        // Each deletion is flushed, and RocksDB stalls writes at 20 files in level 0.
        for number in 0..24 {
            let mut batch = WriteBatch::new();
            batch.delete(cf, key(number % 2));
            engine.write(batch).unwrap();
            on_small_disk(&engine, dir.path(), |free| {
                engine.reclaim_space(free);
                true
            });
            assert!(large.exists(), "the file was rewritten without room for it");
        }
        let mut batch = WriteBatch::new();
        match by_range {
            true => batch.delete_range(cf, key(0), key(keys / 4 * 3)),
            false => (0..keys).filter(|it| it % 4 > 0).for_each(|it| batch.delete(cf, key(it))),
        }
        engine.write(batch).unwrap();
        let kept = count(&engine, cf, Direction::Forward).unwrap();
        on_small_disk(&engine, dir.path(), |free| {
            engine.reclaim_space(free);
            !large.exists()
        });
        assert_eq!(count(&engine, cf, Direction::Forward), Ok(kept));
    }
}

#[test]
fn deleted_data_that_a_snapshot_needs_counts_against_the_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, keys) = with_one_large_file(dir.path(), Cf::Data, 900);
    let (large, snapshot) = (files(dir.path(), Cf::Data).remove(0), engine.snapshot());
    let mut batch = WriteBatch::new();
    batch.delete_range(Cf::Data, key(0), key(keys));
    engine.write(batch).unwrap();
    engine.reclaim_space(&|| FREE_BYTES);
    assert!(large.exists(), "the file was rewritten without room for it");
    drop(snapshot);
    on_small_disk(&engine, dir.path(), |free| {
        engine.reclaim_space(free);
        !large.exists()
    });
}
