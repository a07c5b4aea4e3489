//! Damaged SST files: reads fail only near the damage, writes continue, and `Engine::excise`
//! deletes the damaged key range.

use std::fs::{self, OpenOptions};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_engine::{
    Cf, Damage, Direction, Engine, EngineError, MemoryEngine, Reader, RocksEngine, WriteBatch,
};
use tempfile::TempDir;

use crate::disk::open;

const KEYS: u32 = 1_000;

pub(crate) fn key(number: u32) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

fn value(number: u32) -> Vec<u8> {
    let word = |at: u32| (number * 100 + at).wrapping_mul(0x9e37_79b9).to_le_bytes();
    (0..25).flat_map(word).collect()
}

fn put(engine: &dyn Engine, cf: Cf, numbers: impl Iterator<Item = u32>) {
    let mut batch = WriteBatch::new();
    numbers.for_each(|number| batch.put(cf, key(number), value(number)));
    engine.write_synced(batch).unwrap();
}

/// Lists the SST files of a column family, oldest first.
pub(crate) fn files(dir: &Path, cf: Cf) -> Vec<PathBuf> {
    // The table properties near the end of a file hold `rocksdb.column.family.name`, directly
    // followed by its value.
    let marker = format!("name{}", cf.name());
    let has_marker = |bytes: Vec<u8>| {
        let tail = &bytes[bytes.len().saturating_sub(2_000)..];
        tail.windows(marker.len()).any(|window| window == marker.as_bytes())
    };
    let all = fs::read_dir(dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let all = all.filter(|path| path.extension().is_some_and(|it| it == "sst"));
    let mut files: Vec<_> = all.filter(|path| fs::read(path).is_ok_and(has_marker)).collect();
    files.sort();
    files
}

/// Flips a bit at the offset that `at` derives from the file's size.
pub(crate) fn flip(path: &Path, at: impl FnOnce(u64) -> u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let (offset, mut byte) = (at(file.metadata().unwrap().len()), [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << (offset % 8)], offset).unwrap();
}

pub(crate) fn truncate(path: &Path) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

pub(crate) fn covers(damage: &Damage, key: &[u8]) -> bool {
    damage.contains(key)
}

/// Runs a whole scrub pass in small steps. Returns the number of bytes verified.
pub(crate) fn scrub(engine: &dyn Engine) -> Result<u64, EngineError> {
    let mut bytes = 0;
    loop {
        let step = engine.scrub(20_000)?;
        assert!(step.bytes < 60_000, "{step:?} exceeds the budget");
        bytes += step.bytes;
        if step.pass_complete {
            return Ok(bytes);
        }
    }
}

/// Creates a database with one level 0 file of `cf`, and returns that file too.
fn one_file(cf: Cf) -> (TempDir, RocksEngine, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, cf, 0..KEYS);
    engine.flush().unwrap();
    let file = files(dir.path(), cf).pop().unwrap();
    (dir, engine, file)
}

pub(crate) fn count(reader: &dyn Reader, cf: Cf, direction: Direction) -> Result<u32, EngineError> {
    let mut count = 0;
    reader.scan(cf, b"", b"", direction, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

#[track_caller]
pub(crate) fn assert_damaged<T: std::fmt::Debug>(result: Result<T, EngineError>) {
    assert!(matches!(result, Err(EngineError::Damaged { cf: Cf::Data, .. })), "{result:?}");
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until compacted files are deleted. If a point read or a background job held the last
/// reference to one, RocksDB deletes it only after the next flush.
#[track_caller]
fn wait_for_deletion(engine: &RocksEngine, is_deleted: impl Fn() -> bool) {
    wait_until(|| {
        if is_deleted() {
            return true;
        }
        // No test damages this family, so its compactions cannot remove the files instead.
        put(engine, Cf::Rollback, 0..1);
        engine.flush().unwrap();
        false
    });
}

/// Checks reads on an engine with `KEYS` keys and one narrow damaged range, then excises the range.
fn check_reads_and_excise(engine: &dyn Engine) {
    assert_damaged(count(engine, Cf::Data, Direction::Forward));
    assert_damaged(count(engine, Cf::Data, Direction::Reverse));
    let [damage] = &engine.damage()[..] else { panic!("{:?}", engine.damage()) };
    let (lost, kept): (Vec<_>, Vec<_>) = (0..KEYS).partition(|it| covers(damage, &key(*it)));
    assert!((1..50).contains(&lost.len()), "{damage:?}");
    let (bad, snapshot) = (key(lost[0]), engine.snapshot());
    assert_damaged(engine.get(Cf::Data, &bad));
    assert_damaged(engine.multi_get(Cf::Data, &[&key(0), &bad]));
    assert_damaged(engine.approximate_size(Cf::Data, &bad, b""));
    assert_damaged(
        snapshot.scan_uncached(Cf::Data, b"", b"", &mut |_, _| ControlFlow::Continue(())),
    );
    let check_kept = |reader: &dyn Reader| {
        for number in &kept {
            assert_eq!(reader.get(Cf::Data, &key(*number)).unwrap().unwrap(), value(*number));
        }
    };
    check_kept(engine);
    engine.excise(damage).unwrap();
    check_kept(engine);
    check_kept(&*snapshot);
    assert_eq!(count(engine, Cf::Data, Direction::Reverse), Ok(kept.len() as u32));
    // Excising again must not delete the keys that were written to the range since.
    put(engine, Cf::Data, lost.into_iter());
    engine.excise(damage).unwrap();
    assert_eq!(count(engine, Cf::Data, Direction::Forward), Ok(KEYS));
    scrub(engine).unwrap();
    assert_eq!(engine.damage(), []);
}

#[test]
fn a_damaged_block_loses_only_its_own_keys() {
    let (_dir, engine, file) = one_file(Cf::Data);
    flip(&file, |size| size / 2);
    check_reads_and_excise(&engine);
    wait_for_deletion(&engine, || !file.exists());
}

#[test]
fn simulated_damage_behaves_like_a_damaged_block_and_survives_a_crash() {
    let engine = MemoryEngine::new();
    put(&engine, Cf::Data, 0..KEYS);
    engine.corrupt(Cf::Data, &key(500), &key(520));
    let engine = engine.crash(|_| 0);
    check_reads_and_excise(&engine);
    engine.corrupt(Cf::Meta, b"", b"");
    assert!(matches!(engine.scrub(1), Err(EngineError::Corrupt { .. })));
}

#[test]
fn reads_that_began_before_an_excision_fail_instead_of_missing_keys() {
    let (_dir, engine, file) = one_file(Cf::Data);
    flip(&file, |size| size / 2);
    scrub(&engine).unwrap();
    let (damage, snapshot) = (engine.damage().remove(0), engine.snapshot());
    assert!(damage.reason.contains(file.to_str().unwrap()), "{damage:?}");
    assert_damaged(engine.scan(Cf::Data, b"", b"", Direction::Forward, &mut |_, _| {
        engine.excise(&damage).unwrap();
        ControlFlow::Continue(())
    }));
    let lost = (0..KEYS).map(key).find(|key| covers(&damage, key)).unwrap();
    assert_damaged(snapshot.get(Cf::Data, &lost));
    assert_damaged(snapshot.multi_get(Cf::Data, &[&lost]));
    assert_damaged(count(&*snapshot, Cf::Data, Direction::Forward));
}

#[test]
fn failing_compactions_report_the_damage_and_do_not_stall_writers() {
    let (dir, engine, file) = one_file(Cf::Data);
    flip(&file, |size| size / 2);
    let add_file = || {
        put(&engine, Cf::Data, [0, KEYS - 1].into_iter());
        engine.flush().unwrap();
    };
    (0..4).for_each(|_| add_file());
    wait_until(|| !engine.damage().is_empty());
    // More files than RocksDB allows in level 0 by default.
    (0..40).for_each(|_| add_file());
    assert_eq!(engine.stall_error(), None);
    check_reads_and_excise(&engine);
    wait_for_deletion(&engine, || files(dir.path(), Cf::Data).len() < 10);
}

#[test]
fn an_ingestion_fails_on_damage_and_succeeds_after_the_excision() {
    let (_dir, engine, file) = one_file(Cf::Data);
    flip(&file, |size| size / 2);
    scrub(&engine).unwrap();
    let damage = engine.damage().remove(0);
    let lost = (0..KEYS).map(key).find(|key| covers(&damage, key)).unwrap();
    let mut stage = engine.stage("copy").unwrap();
    stage.put(&lost, b"new").unwrap();
    stage.finish().unwrap();
    assert_damaged(engine.ingest_overwriting("copy"));
    assert_damaged(engine.ingest("copy", &damage.start, &damage.end));
    engine.excise(&damage).unwrap();
    engine.ingest("copy", b"", b"").unwrap();
    assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(1));
    scrub(&engine).unwrap();
    assert_eq!(engine.damage(), []);
}

#[test]
fn a_database_opens_without_a_files_metadata() {
    let faults: [fn(&Path); 5] = [
        |file| flip(file, |size| size - 1),
        |file| flip(file, |size| size - 400),
        truncate,
        |file| fs::remove_file(file).unwrap(),
        |file| {
            let (_dir, _engine, other) = one_file(Cf::Data);
            fs::copy(other, file).unwrap();
        },
    ];
    for fault in faults {
        let (dir, engine, file) = one_file(Cf::Data);
        put(&engine, Cf::Data, KEYS..KEYS + 5);
        drop(engine);
        fault(&file);
        let engine = open(dir.path()).unwrap();
        assert_damaged(engine.get(Cf::Data, &key(7)));
        let [damage] = &engine.damage()[..] else { panic!("{:?}", engine.damage()) };
        assert_eq!((0..KEYS + 5).filter(|it| covers(damage, &key(*it))).count(), KEYS as usize);
        engine.excise(damage).unwrap();
        assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(5));
        wait_for_deletion(&engine, || !file.exists());
        drop(engine);
        let engine = open(dir.path()).unwrap();
        assert_eq!(count(&engine, Cf::Data, Direction::Forward), Ok(5));
        assert_eq!(engine.damage(), []);
    }
}

#[test]
fn the_rest_of_a_partly_excised_range_stays_unreadable() {
    for is_whole_file in [false, true] {
        // An older SST file holds an earlier version of every key in the damaged file.
        let (dir, engine, _) = one_file(Cf::Data);
        put(&engine, Cf::Data, 0..KEYS);
        engine.flush().unwrap();
        drop(engine);
        let file = files(dir.path(), Cf::Data).pop().unwrap();
        if is_whole_file {
            truncate(&file)
        } else {
            flip(&file, |size| size / 2)
        }
        let engine = open(dir.path()).unwrap();
        scrub(&engine).unwrap();
        let damage = engine.damage().remove(0);
        let lost: Vec<_> = (0..KEYS).filter(|it| covers(&damage, &key(*it))).collect();
        let (first, boundary) = (key(lost[0]), key(lost[lost.len() / 2]));
        let left = quorate_proto::KeyRange::new(Vec::new(), boundary.clone());
        engine.excise(&damage.intersection(Cf::Data, &left).unwrap()).unwrap();
        wait_for_deletion(&engine, || !file.exists());
        put(&engine, Cf::Data, lost[..1].iter().copied());

        let check = |engine: &RocksEngine| {
            assert_eq!(engine.get(Cf::Data, &first).unwrap().unwrap(), value(lost[0]));
            assert_eq!(engine.get(Cf::Data, &key(lost[1])), Ok(None));
            assert_damaged(engine.get(Cf::Data, &boundary));
            assert_damaged(engine.multi_get(Cf::Data, &[&first, &boundary]));
            for direction in [Direction::Forward, Direction::Reverse] {
                assert_damaged(engine.scan(Cf::Data, b"", b"", direction, &mut |key, _| {
                    assert!(*key < *boundary || !covers(&damage, key), "read damaged {key:?}");
                    ControlFlow::Continue(())
                }));
            }
            let stop = &mut |_: &[u8], _: &[u8]| ControlFlow::Break(());
            engine.scan(Cf::Data, b"", b"", Direction::Forward, stop).unwrap();
            engine
                .scan_uncached(Cf::Data, b"", &boundary, &mut |_, _| ControlFlow::Continue(()))
                .unwrap();
            assert_eq!(
                engine.damage(),
                [Damage { start: boundary.clone().into(), ..damage.clone() }]
            );
        };
        check(&engine);
        drop(engine);
        let engine = open(dir.path()).unwrap();
        check(&engine);

        engine.excise(&engine.damage()[0]).unwrap();
        drop(engine);
        let remaining = count(&open(dir.path()).unwrap(), Cf::Data, Direction::Forward);
        assert_eq!(remaining, Ok(KEYS + 1 - lost.len() as u32));
    }
}

#[test]
fn damaged_metadata_of_an_open_file_is_repaired_from_memory() {
    for cf in [Cf::Data, Cf::Meta] {
        let (_dir, engine, file) = one_file(cf);
        flip(&file, |size| size - 1);
        scrub(&engine).unwrap();
        assert_eq!(engine.damage(), []);
        assert_eq!(count(&engine, cf, Direction::Forward), Ok(KEYS));
        wait_for_deletion(&engine, || !file.exists());
    }
}

#[test]
fn the_scrub_verifies_every_partition_of_the_index_and_the_filter() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, Cf::Lock, 0..20_000);
    engine.flush().unwrap();
    drop(engine);
    // The file ends with 25 KB of filter, 8 KB of index and 1 KB of properties.
    for from_end in [3_000, 6_000, 15_000, 25_000] {
        let damaged = crate::disk::copy(dir.path());
        let engine = open(damaged.path()).unwrap();
        flip(&files(damaged.path(), Cf::Lock).pop().unwrap(), |size| size - from_end);
        scrub(&engine).unwrap();
        assert_eq!(engine.take_repaired().len() + engine.damage().len(), 1, "{from_end}");
    }
}

#[test]
fn a_level_0_file_truncated_while_open_needs_a_restart() {
    let (dir, engine, file) = one_file(Cf::Data);
    put(&engine, Cf::Data, KEYS..KEYS + 5);
    truncate(&file);
    scrub(&engine).unwrap();
    engine.excise(&engine.damage()[0]).unwrap();
    wait_until(|| {
        assert_damaged(count(&engine, Cf::Data, Direction::Reverse));
        assert_eq!(engine.damage(), []);
        matches!(engine.write(WriteBatch::new()), Err(EngineError::Fatal { .. }))
    });
    drop(engine);
    let engine = open(dir.path()).unwrap();
    assert_eq!(count(&engine, Cf::Data, Direction::Reverse), Ok(5));
}

#[test]
fn lost_log_entries_and_metadata_are_fatal() {
    for cf in [Cf::Raft, Cf::Meta] {
        let (dir, engine, file) = one_file(cf);
        flip(&file, |size| size / 2);
        let read = count(&engine, cf, Direction::Forward);
        assert!(matches!(read, Err(EngineError::Corrupt { .. })), "{read:?}");
        assert!(matches!(scrub(&engine), Err(EngineError::Corrupt { .. })));
        assert!(matches!(engine.sync(), Err(EngineError::Corrupt { .. })));
        assert_eq!(engine.damage(), []);
        drop(engine);
        fs::remove_file(file).unwrap();
        assert!(matches!(open(dir.path()).err(), Some(EngineError::Corrupt { .. })));
    }
}

#[test]
fn damage_in_a_truncated_part_of_the_log_is_harmless() {
    let (dir, engine, file) = one_file(Cf::Raft);
    let mut batch = WriteBatch::new();
    batch.delete_range(Cf::Raft, key(0), key(900));
    engine.write(batch).unwrap();
    put(&engine, Cf::Raft, 490..510);
    flip(&file, |size| size / 2);
    scrub(&engine).unwrap();
    wait_for_deletion(&engine, || !file.exists());
    drop(engine);
    assert_eq!(count(&open(dir.path()).unwrap(), Cf::Raft, Direction::Reverse), Ok(120));
}

#[test]
fn a_damaged_log_block_is_dropped_once_the_log_is_truncated_past_it() {
    let (_dir, engine, file) = one_file(Cf::Raft);
    let (sender, damaged) = crossbeam_channel::unbounded();
    engine.on_log_damage(Box::new(move |key| _ = sender.send(key.to_vec())));
    flip(&file, |size| size / 2);
    std::thread::scope(|scope| {
        let scrubbed = scope.spawn(|| scrub(&engine));
        let first = damaged.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!((key(400)..key(600)).contains(&first));
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Raft, key(0), key(900));
        engine.write(batch).unwrap();
        scrubbed.join().unwrap().unwrap();
    });
    assert_eq!(count(&engine, Cf::Raft, Direction::Reverse), Ok(100));
}

#[test]
fn a_pass_of_the_scrub_covers_all_files_and_bypasses_the_cache() {
    let (_dir, engine, _) = one_file(Cf::Data);
    Cf::ALL[..2].iter().chain(&Cf::ALL[3..]).for_each(|cf| put(&engine, *cf, 0..KEYS));
    engine.flush().unwrap();
    let before = engine.stats();
    assert_eq!(scrub(&engine), Ok(before.sst_bytes));
    assert_eq!(scrub(&engine), Ok(before.sst_bytes));
    assert_eq!(engine.stats().block_cache_bytes, before.block_cache_bytes);
}
