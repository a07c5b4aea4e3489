//! Tests that SST ingestion applies once, only at its epoch, and atomically across crashes.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::{Cf, Engine, EngineError, MemoryEngine};
use quorate_proto::RegionId;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::command::Command;
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::ingest::{IngestHeader, IngestRecord, IngestRecords};
use quorate_store::core::format::{command, keys};
use quorate_store::core::replica::ingest::{self, IngestError, IngestPlan, IngestWriter};
use quorate_store::core::{Applier, ApplyResponse, RegionError, mvcc};

use super::disk::Disk;
use super::world::{STORE, World, context, dump, peer, stamp, task};

crate::on_both!(
    files_are_added_once_and_in_the_order_of_the_log,
    invalid_records_leave_no_staged_files,
    staged_files_are_discarded_when_the_epoch_changes
);

fn plan<D: Disk>(
    world: &World<D>,
    id: u64,
    transactional: bool,
) -> Result<IngestPlan, RegionError> {
    world.lead(id);
    let context = Some(context(&world.region(id)));
    let start_ts = world.local(id).raw().time_ms() << 18;
    IngestPlan::new(
        &world.directory(),
        IngestHeader { context, transactional, start_ts, commit_ts: start_ts + 1 },
    )
}

/// Stages pairs for a region, and returns the command.
pub(super) fn stage<D: Disk>(
    world: &World<D>,
    id: u64,
    transactional: bool,
    pairs: &[(&str, &str)],
) -> Result<Bytes, IngestError> {
    let plan = plan(world, id, transactional)?;
    let (engine, header) = (Arc::new(world.engine.clone()), plan.headers().remove(0).1);
    let mut writer = IngestWriter::new(engine, &world.directory(), header)?;
    for (key, value) in pairs {
        let record = IngestRecord {
            key: key.to_string().into(),
            value: value.to_string().into(),
            expires_ms: None,
        };
        writer.add(IngestRecords { records: vec![record] }.encode_to_vec().into())?;
    }
    Ok(plan.command(writer.finish()?, 0))
}

fn is_refused<D: Disk>(world: &mut World<D>, command: Bytes) -> bool {
    matches!(world.apply(1, command).1, ApplyResponse::Refused(_))
}

fn files_are_added_once_and_in_the_order_of_the_log<D: Disk>() {
    let world = World::<D>::three_regions();
    let files = stage(&world, 1, false, &[("a", "file"), ("c", "file")]).unwrap();
    let mut world = world.crash(0);
    let before =
        command::put_all(stamp(&world.region(1), 0), &[("a", "put"), ("b", "put")]).unwrap();
    let both = world.task(1, &[[before, files.clone()].concat().into()]);
    world.try_apply(vec![both]).0.unwrap();
    world.put(1, "c", "later");
    assert!(is_refused(&mut world, files));
    let world = world.restarted();
    assert_eq!(["a", "b", "c"].map(|key| world.get(key).unwrap()), ["file", "put", "later"]);
    assert!(world.engine.staged_files().unwrap().is_empty());
}

fn invalid_records_leave_no_staged_files<D: Disk>() {
    let (world, long) = (World::<D>::three_regions(), "c".repeat(MAX_KEY_BYTES + 1));
    for second in ["", "a", "b", "n", &long] {
        for transactional in [false, true] {
            assert!(
                stage(&world, 1, transactional, &[("b", ""), (second, "")]).is_err(),
                "{second}"
            );
        }
    }
    assert!(world.engine.staged_files().unwrap().is_empty());
}

fn staged_files_are_discarded_when_the_epoch_changes<D: Disk>() {
    let mut world = World::<D>::three_regions();
    for is_aborted in [true, false] {
        let files = stage(&world, 1, false, &[("a", "file")]).unwrap();
        assert_eq!(ingest::remove_stale_files(&world.engine).unwrap(), [RegionId(1)].into());
        let change = if is_aborted {
            ingest::abort_command(&world.directory(), RegionId(1), 0).unwrap()
        } else {
            // A new learner would not have the files.
            let mut peers = world.region(1).peers.clone();
            peers.push(quorate_proto::Peer { role: quorate_proto::Role::Learner, ..peer(1, 4) });
            command::change_peers(stamp(&world.region(1), 0), &peers).unwrap()
        };
        assert!(!is_refused(&mut world, change));
        assert!(ingest::remove_stale_files(&world.engine).unwrap().is_empty());
        assert!(world.engine.staged_files().unwrap().is_empty());
        world = world.crash(0);
        assert!(is_refused(&mut world, files));
    }
    assert_eq!(world.get("a"), None);
}

#[test]
fn ingestion_never_silently_bypasses_watchers() {
    let mut world = World::<MemoryEngine>::three_regions();
    let files = stage(&world, 1, false, &[("a", "file")]).unwrap();
    let watch =
        Command { version: 1, raw: Some(Raw::Subscribe(Box::default())), ..Command::default() };
    world.apply(1, watch.encode_length_delimited_to_vec().into());
    assert!(is_refused(&mut world, files));
    assert_eq!(world.get("a"), None);
    assert!(plan(&world, 1, false).is_err());

    // A day later the watch has expired, so ingestion is allowed. It advances the revision, so that
    // a resumed watch detects the missed changes.
    world.apply(1, command::tick(stamp(&world.region(1), 86_400_000)));
    let files = stage(&world, 1, false, &[("a", "file")]).unwrap();
    assert!(!is_refused(&mut world, files));
    assert_eq!(world.local(1).raw().revision(), 1);
}

#[test]
fn the_history_gap_spans_only_the_ingested_keys() {
    let mut world = World::<MemoryEngine>::three_regions();
    let files = stage(&world, 1, true, &[("b", "file"), ("d", "file")]).unwrap();
    assert!(!is_refused(&mut world, files));
    let gap = keys::apply_states(&world.engine).unwrap().remove(0).1.history_gaps.remove(0);
    let ingested = mvcc::encoded_range(b"b", b"d\0");
    assert_eq!((gap.start, gap.end), (ingested.start, ingested.end));
}

#[test]
fn a_crash_at_any_step_leaves_all_or_nothing() {
    for step in 0.. {
        let mut world = World::<MemoryEngine>::three_regions();
        let log = [stage(&world, 1, true, &[("a", "short"), ("b", &"long".repeat(500))]).unwrap()];
        world.engine.fail_after(step);
        let succeeded = world.try_apply(vec![task(1, &log, 0)]).0.is_ok();
        let mut world = world.crash(0);
        let counts = |world: &World| [Cf::Write, Cf::Value].map(|cf| dump(&world.engine, cf).len());
        if world.region(1).epoch.version == 1 {
            assert_eq!(counts(&world), [0, 0], "step {step}");
            world.try_apply(vec![task(1, &log, 0)]).0.unwrap();
        }
        assert_eq!(counts(&world), [2, 1], "step {step}");
        ingest::remove_stale_files(&world.engine).unwrap();
        assert!(world.engine.staged_files().unwrap().is_empty());
        if succeeded {
            return assert!(step > 3, "the ingestion has only {step} steps");
        }
    }
}

#[test]
fn missing_staged_files_stop_the_store() {
    let mut world = World::<MemoryEngine>::three_regions();
    let lost = stage(&world, 1, false, &[("a", "file")]).unwrap();
    world.engine.discard_staged(&world.engine.staged_files().unwrap()[0]).unwrap();
    let intact = stage(&world, 2, false, &[("n", "file")]).unwrap();
    for task in [task(1, &[lost], 0), task(2, &[intact], 0)] {
        assert!(matches!(world.try_apply(vec![task]).0, Err(EngineError::Corrupt { .. })));
    }
    assert!(Applier::recover(Arc::new(world.engine), STORE).is_err());
}
