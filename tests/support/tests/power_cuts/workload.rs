//! The load on the engine, and the check of what is left of it.
//!
//! Batches are numbered, and a batch's contents follow from its number. Snapshots are installed
//! with the steps that a store takes. After each durable step the workload appends a line to the
//! file [`PROMISES`], which places that promise in the trace.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use parking_lot::Mutex;
use quorate_engine::{Cf, Direction, Engine, Reader, RocksEngine, RocksOptions, WriteBatch};

pub(crate) const PROMISES: &str = "promises";
const SNAPSHOT_RANGE: (&[u8], &[u8]) = (b"m", b"n");
/// The keys of a snapshot before and after its checkpoint.
const HALVES: [Range<u64>; 2] = [0..30, 30..60];
const KEPT_LOG_ENTRIES: u64 = 50;
const DATA_KEYS: u64 = 40;

/// The highest number of each kind of step that was durable.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Promises {
    pub(crate) batch: u64,
    checkpoint: u64,
    pub(crate) snapshot: u64,
}

impl Promises {
    pub(crate) fn add(&mut self, line: &[u8]) {
        let (kind, number) = str::from_utf8(line).unwrap().trim_end().split_once(' ').unwrap();
        let highest = match kind {
            "batch" => &mut self.batch,
            "checkpoint" => &mut self.checkpoint,
            "snapshot" => &mut self.snapshot,
            _ => panic!("unknown promise {kind}"),
        };
        *highest = number.parse::<u64>().unwrap().max(*highest);
    }
}

/// Runs on the disk `root` until the process is killed.
pub(crate) fn run(root: &Path) {
    let file = File::options().create(true).append(true).open(root.join(PROMISES)).unwrap();
    let promise = |kind: &str, number: u64| {
        (&file).write_all(format!("{kind} {number}\n").as_bytes()).unwrap();
    };
    let engine = open(root);
    let last = Mutex::new(number(&engine, "last"));
    promise("batch", *last.lock());
    let write = |batches: u64| {
        loop {
            let mut newest = 0;
            for _ in 0..batches {
                let mut last = last.lock();
                engine.write(batch(*last + 1)).unwrap();
                *last += 1;
                newest = *last;
            }
            engine.sync().unwrap();
            promise("batch", newest);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| write(2));
        scope.spawn(|| write(7));
        finish_install(&engine);
        for snapshot in number(&engine, "installed") + 1..u64::MAX {
            stage(&engine, snapshot, &|| promise("checkpoint", snapshot));
            set(&engine, "installing", snapshot);
            finish_install(&engine);
            promise("snapshot", snapshot);
            engine.maintain(&|| u64::MAX).unwrap();
        }
    });
}

/// Opens the engine on the disk `root`, and panics unless it has exactly a prefix of the batches,
/// one whole snapshot, and everything that was promised.
pub(crate) fn check(root: &Path, promises: Promises) {
    let engine = open(root);
    let last = number(&engine, "last");
    assert!(last >= promises.batch, "batch {} was synced, but {last} is the last", promises.batch);
    let (numbers, latest) = (1..=last, |count| last.saturating_sub(count) + 1..=last);
    let journal = numbers.map(|number| (key("j", number), Vec::new()));
    assert_holds(&engine, Cf::Journal, (b"", b""), journal);
    let log = latest(KEPT_LOG_ENTRIES).map(|number| (key("l", number), value(number)));
    assert_holds(&engine, Cf::Raft, (b"", b""), log);
    let data = latest(DATA_KEYS).map(|number| (key("d", number % DATA_KEYS), value(number)));
    assert_holds(&engine, Cf::Data, (b"", SNAPSHOT_RANGE.0), data);

    finish_install(&engine);
    let installed = number(&engine, "installed");
    assert!(installed >= promises.snapshot, "snapshot {} is lost", promises.snapshot);
    assert_holds(&engine, Cf::Data, SNAPSHOT_RANGE, snapshot_entries(installed, 0..HALVES[1].end));
    let (finished, next) = (engine.staged_files().unwrap(), promises.checkpoint.to_string());
    if promises.checkpoint > installed && !finished.contains(&next) {
        assert!(engine.resume_stage(&next).unwrap().is_some(), "checkpoint {next} is lost");
    }
    for name in finished {
        engine.ingest(&name, SNAPSHOT_RANGE.0, SNAPSHOT_RANGE.1).unwrap();
        let entries = snapshot_entries(name.parse().unwrap(), 0..HALVES[1].end);
        assert_holds(&engine, Cf::Data, SNAPSHOT_RANGE, entries);
    }
    while !engine.scrub(u64::MAX).unwrap().pass_complete {}
    assert_eq!(engine.damage(), []);
}

fn open(root: &Path) -> RocksEngine {
    let options = RocksOptions {
        block_cache_bytes: 1 << 20,
        memtable_bytes: 2 << 20,
        wal_bytes: 512 << 10,
        manifest_bytes: 1,
        ..RocksOptions::default()
    };
    RocksEngine::open(root.join("data"), &options).unwrap()
}

fn batch(number: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Journal, key("j", number), "");
    batch.put(Cf::Raft, key("l", number), value(number));
    if let Some(oldest) = number.checked_sub(KEPT_LOG_ENTRIES) {
        batch.delete(Cf::Raft, key("l", oldest));
    }
    batch.put(Cf::Data, key("d", number % DATA_KEYS), value(number));
    batch.put(Cf::Meta, "last", number.to_string());
    batch
}

fn key(prefix: &str, number: u64) -> Vec<u8> {
    format!("{prefix}{number:08}").into_bytes()
}

/// Most values are small. Some go to blob files, and a few span several blocks of the WAL.
fn value(number: u64) -> Vec<u8> {
    let words = match number % 53 {
        0 => 5_000,
        other => other * other / 8,
    };
    number.to_le_bytes().repeat(words as usize)
}

/// Returns entries of a snapshot. Consecutive snapshots have different keys, and number 0 has none.
fn snapshot_entries(snapshot: u64, keys: Range<u64>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let keys = keys.filter(move |number| snapshot > 0 && !(number + snapshot).is_multiple_of(3));
    keys.map(move |number| (key("m", number), snapshot.to_le_bytes().repeat(20)))
}

/// Stages a snapshot, continuing from where an earlier process stopped.
fn stage(engine: &RocksEngine, snapshot: u64, on_checkpoint: &dyn Fn()) {
    let name = snapshot.to_string();
    if engine.staged_files().unwrap().contains(&name) {
        return;
    }
    let resumed = engine.resume_stage(&name).unwrap();
    let done = usize::from(resumed.is_some());
    let mut stage = resumed.map_or_else(|| engine.stage(&name).unwrap(), |(stage, _)| stage);
    for (half, keys) in HALVES.into_iter().enumerate().skip(done) {
        snapshot_entries(snapshot, keys).for_each(|(key, value)| stage.put(&key, &value).unwrap());
        if half == 0 {
            stage.checkpoint(b"").unwrap();
            on_checkpoint();
        }
    }
    stage.finish().unwrap();
}

fn finish_install(engine: &RocksEngine) {
    let snapshot = number(engine, "installing");
    if snapshot > number(engine, "installed") {
        engine.ingest(&snapshot.to_string(), SNAPSHOT_RANGE.0, SNAPSHOT_RANGE.1).unwrap();
        set(engine, "installed", snapshot);
        engine.discard_staged(&snapshot.to_string()).unwrap();
    }
}

fn set(engine: &RocksEngine, name: &'static str, number: u64) {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, name, number.to_string());
    engine.write_synced(batch).unwrap();
}

fn number(engine: &RocksEngine, name: &str) -> u64 {
    let stored = engine.get(Cf::Meta, name.as_bytes()).unwrap();
    stored.map_or(0, |text| str::from_utf8(&text).unwrap().parse().unwrap())
}

fn assert_holds(
    engine: &RocksEngine,
    cf: Cf,
    (start, end): (&[u8], &[u8]),
    entries: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
) {
    let mut expected: BTreeMap<_, _> = entries.collect();
    let visit = &mut |key: &[u8], value: &[u8]| {
        let is_right = expected.remove(key).is_some_and(|expected| expected == value);
        assert!(is_right, "{cf:?} has a wrong entry {}", key.escape_ascii());
        ControlFlow::Continue(())
    };
    engine.scan(cf, start, end, Direction::Forward, visit).unwrap();
    if let Some(key) = expected.keys().next() {
        panic!("{cf:?} lacks {} entries, from {}", expected.len(), key.escape_ascii());
    }
}
