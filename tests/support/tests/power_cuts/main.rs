//! The real engine recovers from every state that a power cut can leave.
//!
//! Each round records two processes under load: the first is killed, so that the second starts on
//! unsynced files. Seeded crash states from both traces are then opened and checked, and one of
//! them starts the next round. That covers power cuts during recovery too.
//!
//! `QUORATE_TRIALS` sets the number of rounds, and `QUORATE_FIRST` the seed. Threads make each trace
//! different, so a crash state that fails is kept.

#![cfg(target_os = "linux")]

mod workload;

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_engine::{Engine as _, RocksEngine, RocksOptions};
use quorate_test_support::power::{DiskModel, Event, Operation, RecordedDisk, Unsynced};
use quorate_test_support::{skip, until};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;

use crate::workload::{PROMISES, Promises};

/// Set in the recorded process, to the directory that it works in.
const WORKLOAD_ROOT: &str = "QUORATE_WORKLOAD_ROOT";
const TEST: &str = "every_crash_state_opens_with_a_prefix_that_has_all_synced_writes";
/// Crash states per round for each of [`SITUATIONS`].
const STATES: usize = 6;

type Situation = (&'static str, fn(&Unsynced) -> bool);

/// The kinds of moments at which the power is cut. Each is sampled equally, however rare it is.
const SITUATIONS: [Situation; 8] = [
    ("a WAL write", |it| count(&it.contents, ".log") > 0),
    ("a WAL switch", |it| count(&it.contents, ".log") > 1),
    ("a flush or compaction", |it| count(&it.entries, ".sst") > 0),
    ("a MANIFEST write", |it| count(&it.contents, "MANIFEST") > 0),
    ("a MANIFEST rollover", |it| count(&it.entries, "CURRENT") > 0),
    ("a staged file", |it| count(&it.entries, "staged/") > 0),
    ("an ingestion", |it| count(&it.entries, ".link") > 0),
    ("a start", |it| count(&it.contents, ".dbtmp") + count(&it.entries, "FORMAT") > 0),
];

#[test]
fn every_crash_state_opens_with_a_prefix_that_has_all_synced_writes() {
    if let Some(root) = std::env::var_os(WORKLOAD_ROOT) {
        // A failed thread must not leave the others running until the kill.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::process::abort();
        }));
        return workload::run(root.as_ref());
    }
    let (home, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut disk = match RecordedDisk::new(root.path(), home.path()) {
        Ok(disk) => disk,
        Err(error) => return skip(error),
    };
    let mut random = SmallRng::seed_from_u64(variable("QUORATE_FIRST", 1));
    let (mut promises, mut checked) = (Promises::default(), BTreeMap::new());
    let mut newest = promises;
    for _ in 0..variable("QUORATE_TRIALS", 4) {
        record_workload(&disk, random.random_range(1..100));
        record_workload(&disk, random.random_range(400..600));
        let (mut model, events) = disk.history().unwrap();
        let cuts = choose_cuts(model.clone(), &events, &mut random);
        let (next_start, mut next) = (cuts.choose(&mut random).unwrap().0, None);
        for (index, event) in events.iter().enumerate() {
            for (_, situation) in cuts.iter().filter(|(at, _)| *at == index) {
                check_crash_state(&model, random.random(), promises, situation);
                *checked.entry(*situation).or_insert(0) += 1;
            }
            if index == next_start {
                next = Some((model.clone(), promises));
            }
            model.apply(event);
            if let (true, Operation::Write(_, line)) =
                (event.path.as_os_str() == PROMISES, &event.operation)
            {
                promises.add(line);
            }
        }
        newest = promises;
        (model, promises) = next.unwrap();
        disk.cut_power(&model, random.random()).unwrap();
    }
    println!("crash states: {checked:?}; {newest:?}");
    assert_eq!(checked.len(), SITUATIONS.len(), "the load reached only {checked:?}");
    assert!(newest.batch > 0 && newest.snapshot > 0, "the load made no progress: {newest:?}");
}

#[test]
fn the_sync_counter_becomes_durable_without_an_fsync_for_each_commit() {
    const NAME: &str = "the_sync_counter_becomes_durable_without_an_fsync_for_each_commit";
    const COMMITS: usize = 200;
    if let Some(root) = std::env::var_os(WORKLOAD_ROOT).map(PathBuf::from) {
        let engine = RocksEngine::open(root.join("store"), &RocksOptions::default()).unwrap();
        (0..COMMITS).for_each(|_| engine.sync().unwrap());
        std::fs::write(root.join("done"), "done").unwrap();
        // The engine stays open until the parent closes the pipe.
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return;
    }
    let (home, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let disk = match RecordedDisk::new(root.path(), home.path()) {
        Ok(disk) => disk,
        Err(error) => return skip(error),
    };
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", NAME]).env(WORKLOAD_ROOT, disk.root());
    disk.apply_to(&mut command, u32::MAX);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    until("the counter is durable", Duration::from_secs(60), || {
        let unsynced = disk.model().map_err(|error| error.to_string())?.unsynced().contents;
        let is_durable = count(&unsynced, "done") == 1 && count(&unsynced, "SYNCED") == 0;
        is_durable.then_some(()).ok_or(format!("{unsynced:?}"))
    });
    assert!(child.wait().unwrap().success());
    let is_sync =
        |it: &&Event| it.path.ends_with("SYNCED") && matches!(it.operation, Operation::EndSync(_));
    assert!((1..COMMITS).contains(&disk.history().unwrap().1.iter().filter(is_sync).count()));
}

/// Runs the workload in a child process, which is killed at its `syncs`th fsync.
fn record_workload(disk: &RecordedDisk, syncs: u32) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", TEST, "--nocapture"]).env(WORKLOAD_ROOT, disk.root());
    disk.apply_to(&mut command, syncs);
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.signal(),
        Some(Signal::KILL.as_raw()),
        "the workload failed: {errors}"
    );
}

/// Returns the indexes of the events before which the power is cut, each with its situation. A cut
/// just before an fsync returns can leave every state that an earlier one can.
fn choose_cuts(
    mut model: DiskModel,
    events: &[Event],
    random: &mut SmallRng,
) -> Vec<(usize, &'static str)> {
    let mut moments = Vec::new();
    for (index, event) in events.iter().enumerate() {
        if matches!(event.operation, Operation::EndSync(_)) {
            moments.push((index, model.unsynced()));
        }
        model.apply(event);
    }
    let mut cuts = Vec::new();
    for (name, applies) in SITUATIONS {
        let matching: Vec<_> = moments.iter().filter(|(_, unsynced)| applies(unsynced)).collect();
        cuts.extend((0..STATES).filter_map(|_| Some((matching.choose(random)?.0, name))));
    }
    cuts
}

fn check_crash_state(model: &DiskModel, seed: u64, promises: Promises, situation: &str) {
    let write = || {
        let dir = tempfile::Builder::new().prefix("crash-state-").tempdir().unwrap();
        model.write_crash_state(dir.path(), &mut SmallRng::seed_from_u64(seed)).unwrap();
        dir
    };
    let dir = write();
    let path: &Path = dir.path();
    if std::panic::catch_unwind(|| workload::check(path, promises)).is_err() {
        panic!(
            "a power cut during {situation} left the state in {}; {:?}",
            write().keep().display(),
            model.unsynced()
        );
    }
}

fn count(paths: &[PathBuf], part: &str) -> usize {
    paths.iter().filter(|path| path.to_string_lossy().contains(part)).count()
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}
