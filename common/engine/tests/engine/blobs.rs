//! Large values in blob files: size estimates, garbage collection, snapshots and damage.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use quorate_engine::{Cf, Direction, Engine, EngineError, Reader, RocksEngine, WriteBatch};
use quorate_proto::KeyRange;
use tempfile::TempDir;

use crate::damage::{assert_damaged, count, covers, files, flip, key, scrub, truncate, wait_until};
use crate::disk::open;

const KEYS: u32 = 300;
const VALUE_BYTES: u64 = 4_096;

/// Returns an incompressible value.
pub(crate) fn value(number: u32, version: u32) -> Vec<u8> {
    let mut state = u64::from(number) << 32 | u64::from(version);
    let word = |_| {
        state = (state ^ (state >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9).wrapping_add(1);
        state.to_le_bytes()
    };
    (0..VALUE_BYTES / 8).flat_map(word).collect()
}

/// Writes a version of some keys, and flushes it to one blob file.
pub(crate) fn put(engine: &RocksEngine, cf: Cf, numbers: impl Iterator<Item = u32>, version: u32) {
    let mut batch = WriteBatch::new();
    numbers.for_each(|number| batch.put(cf, key(number), value(number, version)));
    engine.write_synced(batch).unwrap();
    engine.flush().unwrap();
}

/// Lists the blob files, oldest first.
pub(crate) fn blob_files(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> =
        all.filter(|path| path.extension().is_some_and(|it| it == "blob")).collect();
    files.sort();
    files
}

/// Creates a database with one blob file and an empty cache, and returns that file too.
fn one_file(cf: Cf) -> (TempDir, RocksEngine, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    put(&open(dir.path()).unwrap(), cf, 0..KEYS, 1);
    let engine = open(dir.path()).unwrap();
    let [file] = blob_files(dir.path()).try_into().unwrap();
    (dir, engine, file)
}

/// Deletes every other key.
fn delete_half(engine: &RocksEngine, cf: Cf) {
    let mut batch = WriteBatch::new();
    (0..KEYS).step_by(2).for_each(|number| batch.delete(cf, key(number)));
    engine.write_synced(batch).unwrap();
}

fn maintain_until(engine: &RocksEngine, mut condition: impl FnMut() -> bool) {
    wait_until(|| {
        engine.maintain(&|| 1 << 40).unwrap();
        condition()
    });
}

fn excise_all(engine: &RocksEngine) {
    engine.damage().iter().for_each(|damage| engine.excise(damage).unwrap());
    assert_eq!(engine.damage(), []);
}

/// Flips a bit in the first version of a key's value.
fn flip_value(file: &Path, number: u32) {
    let (bytes, part) = (fs::read(file).unwrap(), &value(number, 1)[100..116]);
    flip(file, |_| bytes.windows(part.len()).position(|it| it == part).unwrap() as u64);
}

#[test]
fn size_estimates_count_blobs_in_their_own_range_only() {
    let (_dir, engine, _) = one_file(Cf::Data);
    put(&engine, Cf::Data, KEYS..2 * KEYS, 1);
    let mut batch = WriteBatch::new();
    (0..20_000).for_each(|number| batch.put(Cf::Data, format!("small{number:05}"), "v"));
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    let size = |start: &[u8], end: &[u8]| engine.approximate_size(Cf::Data, start, end).unwrap();
    let (large, exact) = (size(b"key", b"kez"), u64::from(2 * KEYS) * VALUE_BYTES);
    assert!((exact..exact * 11 / 10).contains(&large), "{large} bytes instead of {exact}");
    assert!(size(b"small", b"") <= engine.stats().sst_bytes);
}

#[test]
fn garbage_is_collected_and_snapshots_keep_their_values() {
    for cf in [Cf::Data, Cf::Value] {
        let (dir, engine, file) = one_file(cf);
        let full = engine.stats().blob_bytes;
        assert!(engine.stats().sst_bytes < full / 20);
        let snapshot = engine.snapshot();
        delete_half(&engine, cf);
        engine.reclaim_space(&|| 1 << 40);
        (0..8).for_each(|_| engine.maintain(&|| 1 << 40).unwrap());
        assert_eq!(snapshot.get(cf, &key(0)).unwrap().unwrap(), value(0, 1));
        drop(snapshot);

        maintain_until(&engine, || !file.exists());
        assert!(engine.stats().blob_bytes < full * 6 / 10);
        for number in (1..KEYS).step_by(2) {
            assert_eq!(engine.get(cf, &key(number)).unwrap().unwrap(), value(number, 1));
        }
        let mut batch = WriteBatch::new();
        batch.delete_range(cf, key(0), key(KEYS));
        engine.write_synced(batch).unwrap();
        maintain_until(&engine, || blob_files(dir.path()).is_empty());
    }
}

#[test]
fn compactions_do_not_copy_blobs_if_there_is_little_garbage() {
    let (dir, engine, file) = one_file(Cf::Data);
    for version in 2..10 {
        put(&engine, Cf::Data, [0, KEYS - 1].into_iter(), version);
    }
    maintain_until(&engine, || engine.stats().blob_garbage_bytes > 0);
    (0..8).for_each(|_| engine.maintain(&|| 1 << 40).unwrap());
    assert_eq!(blob_files(dir.path())[0], file);
    assert!(engine.stats().blob_bytes < u64::from(KEYS + 30) * VALUE_BYTES);
}

#[test]
fn an_ingested_region_replaces_blobs() {
    let (dir, engine, _) = one_file(Cf::Data);
    let mut stage = engine.stage("copy").unwrap();
    let copy = &mut |key: &[u8], value: &[u8]| {
        stage.put(key, value).unwrap();
        ControlFlow::Continue(())
    };
    engine.snapshot().scan_uncached(Cf::Data, b"", &key(10), copy).unwrap();
    stage.finish().unwrap();
    engine.ingest("copy", b"", b"").unwrap();
    assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(10));
    engine.reclaim_space(&|| 1 << 40);
    maintain_until(&engine, || engine.stats().blob_bytes < 20 * VALUE_BYTES);
    drop(engine);
    assert_eq!(open(dir.path()).unwrap().get(Cf::Data, &key(9)).unwrap().unwrap(), value(9, 1));
}

#[test]
fn the_scrub_covers_blob_files() {
    let (_dir, engine, _) = one_file(Cf::Value);
    let stats = engine.stats();
    assert_eq!(scrub(&engine), Ok(stats.sst_bytes + stats.blob_bytes));
    assert_eq!(engine.damage(), []);
}

#[test]
fn a_damaged_blob_loses_only_its_key_however_it_is_found() {
    let finders: [fn(&RocksEngine); 6] = [
        |engine| assert_damaged(engine.get(Cf::Data, &key(151))),
        |engine| assert_damaged(engine.multi_get(Cf::Data, &[&key(1), &key(151)])),
        |engine| assert_damaged(count(engine, Cf::Data, Direction::Forward)),
        |engine| assert_damaged(count(&*engine.snapshot(), Cf::Data, Direction::Reverse)),
        |engine| assert!(scrub(engine).is_ok()),
        |engine| {
            delete_half(engine, Cf::Data);
            maintain_until(engine, || !engine.damage().is_empty());
        },
    ];
    for find in finders {
        let (dir, engine, file) = one_file(Cf::Data);
        flip_value(&file, 151);
        find(&engine);
        let [damage] = &engine.damage()[..] else { panic!("{:?}", engine.damage()) };
        assert!((0..KEYS).filter(|it| covers(damage, &key(*it))).eq([151]), "{damage:?}");
        drop(engine);

        let engine = open(dir.path()).unwrap();
        assert_damaged(engine.get(Cf::Data, &key(151)));
        excise_all(&engine);
        delete_half(&engine, Cf::Data);
        maintain_until(&engine, || !file.exists());
        assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(KEYS / 2 - 1));
        assert_eq!(engine.damage(), []);
    }
}

#[test]
fn the_scrub_repairs_a_damaged_blob_that_its_flush_has_cached() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, Cf::Data, 0..10, 1);
    flip_value(&blob_files(dir.path())[0], 7);
    scrub(&engine).unwrap();
    assert_eq!(engine.damage(), []);
    assert_eq!(engine.take_repaired(), [blob_files(dir.path())[0].to_str().unwrap()]);
    scrub(&engine).unwrap();
    assert!(engine.take_repaired().is_empty(), "a file is reported once");
    engine.sync().unwrap();
    drop(engine);
    assert_eq!(open(dir.path()).unwrap().get(Cf::Data, &key(7)).unwrap().unwrap(), value(7, 1));
}

#[test]
fn damage_to_an_overwritten_blob_is_harmless() {
    let (_dir, engine, file) = one_file(Cf::Data);
    delete_half(&engine, Cf::Data);
    engine.flush().unwrap();
    // This is enough space to compact the SST files, but not to copy the blobs.
    engine.reclaim_space(&|| 256 << 10);
    assert!(engine.stats().blob_garbage_bytes > 0);
    // An older SST file still refers to the damaged blob, so garbage collection fails to read it.
    put(&engine, Cf::Data, 151..152, 2);
    flip_value(&file, 151);
    scrub(&engine).unwrap();
    maintain_until(&engine, || !file.exists());
    assert_eq!(engine.damage(), []);
    assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(KEYS / 2));
}

#[test]
fn a_lost_blob_file_loses_only_its_keys() {
    let faults: [fn(&Path); 5] = [
        |file| fs::remove_file(file).unwrap(),
        truncate,
        |file| flip(file, |_| 0),
        |file| flip(file, |_| 13),
        |file| flip(file, |size| size - 1),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let (dir, engine, file) = one_file(Cf::Data);
        put(&engine, Cf::Data, KEYS - 5..KEYS + 5, 2);
        drop(engine);
        fault(&file);
        let engine = open(dir.path()).unwrap();
        // Opening the engine checks file sizes. Other damage is found by the first read.
        if number >= 2 {
            let read = engine.get(Cf::Data, &key(7));
            assert!(matches!(read, Err(EngineError::Damaged { .. })), "fault {number}");
        }
        let damage = engine.damage();
        let lost = (0..KEYS + 5).filter(|it| damage.iter().any(|range| covers(range, &key(*it))));
        assert!(lost.eq(0..KEYS - 5), "fault {number}: {damage:?}");
        assert!(damage[0].reason.contains(file.to_str().unwrap()), "{damage:?}");
        excise_all(&engine);
        maintain_until(&engine, || engine.stats().blob_bytes < 20 * VALUE_BYTES);
        drop(engine);
        let engine = open(dir.path()).unwrap();
        assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(10));
        assert_eq!(engine.damage(), []);
    }
}

#[test]
fn a_missing_file_hides_no_other_key_and_can_be_put_back() {
    for cf in [Cf::Data, Cf::Value] {
        let (dir, engine, _) = one_file(cf);
        put(&engine, cf, (0..KEYS).step_by(2), 2);
        drop(engine);
        let (file, aside) = (blob_files(dir.path()).remove(1), dir.path().join("aside"));
        fs::rename(&file, &aside).unwrap();
        let engine = open(dir.path()).unwrap();
        let [damage] = engine.damage().try_into().unwrap();
        assert!((0..KEYS).all(|it| engine.get(cf, &key(it)).is_ok() == (it % 2 == 1)));
        assert_eq!(engine.first_keys(cf, b"", b"", 2).unwrap(), [key(0), key(1)]);
        let part = |start, end| damage.intersection(cf, &KeyRange::new(key(start), key(end)));
        assert_eq!(part(1, 2), None, "a region between two damaged keys is intact");

        engine.excise(&part(10, 20).unwrap()).unwrap();
        put(&engine, cf, 4..5, 3);
        assert_eq!(engine.get(cf, &key(4)).unwrap().unwrap(), value(4, 3));
        fs::rename(&aside, &file).unwrap();
        assert_eq!(count(&engine, cf, Direction::Forward), Ok(KEYS - 5));
        assert_eq!(engine.damage(), []);
    }
}

#[test]
fn the_scrub_finds_exactly_the_keys_whose_reads_fail() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    for first in [0, 4] {
        let mut batch = WriteBatch::new();
        (first..first + 4).for_each(|number| batch.put(Cf::Data, key(number), value(0, 1)));
        engine.write_synced(batch).unwrap();
        engine.flush().unwrap();
    }
    drop(engine);
    let [file, other] = blob_files(dir.path()).try_into().unwrap();
    let intact = fs::read(&file).unwrap();
    let (footer, record) = (intact.len() - 32, (intact.len() - 62) / 4);
    let changed = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = intact.clone();
        change(&mut bytes);
        bytes
    };
    // Each field of the header, of a record and of the footer.
    let fields = [0, 4, 8, 12, 13, 14, 22, 30, 38, 46, 54, 58, 62, 200];
    let fields = fields.into_iter().chain([0, 4, 12, 28].map(|at| footer + at));
    let faults = fields.map(|at| changed(&|bytes| bytes[at] ^= 1)).chain([
        changed(&|bytes| bytes.push(0)),
        changed(&|bytes| bytes.clear()),
        changed(&|bytes| bytes.copy_within(30..30 + record, 30 + record)),
        fs::read(other).unwrap(),
    ]);
    for (number, bytes) in faults.enumerate() {
        let copy = crate::disk::copy(dir.path());
        fs::write(&blob_files(copy.path())[0], bytes).unwrap();
        let engine = open(copy.path()).unwrap();
        scrub(&engine).unwrap();
        let damage = engine.damage();
        assert_eq!(damage.len() + engine.take_repaired().len(), 1, "fault {number}");
        for key in (0..8).map(key) {
            let is_listed = damage.iter().any(|it| it.contains(&key));
            assert_eq!(engine.get(Cf::Data, &key).is_err(), is_listed, "fault {number}");
        }
    }
}

#[test]
fn the_blobs_of_an_excised_sst_file_are_freed() {
    for restarts in [false, true] {
        let (dir, engine, _) = one_file(Cf::Data);
        put(&engine, Cf::Data, KEYS..2 * KEYS, 1);
        let full = engine.stats().blob_bytes;
        drop(engine);
        fs::remove_file(files(dir.path(), Cf::Data).pop().unwrap()).unwrap();
        let mut engine = open(dir.path()).unwrap();
        excise_all(&engine);
        if restarts {
            engine.sync().unwrap();
            drop(engine);
            engine = open(dir.path()).unwrap();
        }
        maintain_until(&engine, || engine.stats().blob_bytes < full * 6 / 10);
        assert_eq!(engine.stats().blob_garbage_bytes, 0);
        assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(KEYS));
    }
}

#[test]
fn small_values_after_large_ones_make_few_files() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut batch = WriteBatch::new();
    let large: Vec<_> = (0..2_048).flat_map(|number| value(number, 1)).collect();
    batch.put(Cf::Data, key(500), large);
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    engine.maintain(&|| 1 << 40).unwrap();
    let mut batch = WriteBatch::new();
    (0..2_000).for_each(|it| batch.put(Cf::Data, key(it), value(it, 1)[..800].to_vec()));
    engine.write(batch).unwrap();
    engine.flush().unwrap();
    // The compaction drops the large value, which was overwritten.
    wait_until(|| engine.stats().blob_bytes == 0);
    assert!(files(dir.path(), Cf::Data).len() < 10);
}
