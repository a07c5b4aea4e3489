//! Tests of installing one store's snapshot on another, with a crash at each step.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::SnapshotInstall;
use quorate_consensus::members::GroupMember;
use quorate_engine::{Cf, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};
use quorate_store::core::format::command::{delete_range, put_all};
use quorate_store::core::format::keys;
use quorate_store::core::replica::snapshot::{SnapshotMetadata, parse_state};
use quorate_store::core::{Applier, ApplyResponse, PeerAdmission, ReplicaState};

use super::disk::Disk;
use super::world::{STORE, World, child, dump, region, stage, stamp};

const NAME: &str = "snapshot-1";

/// Returns the sender, on which `r1` has split and received new data since the receiver's state.
fn sender() -> World {
    let mut world = World::new(vec![region(1, "b", "m")]);
    world.put(1, "c", "left");
    world.split(1, vec![child(2, "f")]);
    world.put(1, "g", "new");
    world.put(1, "h", "new");
    world
}

/// Stages the sender's snapshot of a region on `engine`, and returns the request to install it.
pub(crate) fn receive(sender: &World<impl Disk>, id: u64, engine: &dyn Engine) -> SnapshotInstall {
    let source = sender.applier.snapshot(RegionId(id)).unwrap().unwrap();
    let mut pairs = dump(source.reader.as_ref(), Cf::Data);
    pairs.retain(|key, _| sender.region(id).range.contains(key));
    stage(engine, NAME, &pairs);
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raft, "log of r1", "starts at the snapshot");
    let (group, id, state) = (RegionId(id), NAME.to_owned(), source.state);
    SnapshotInstall { group, id, index: source.index, term: source.term, state, batch }
}

/// Returns a receiver that is far behind: `r1` still spans `b` to `m`, between two neighbours.
fn receiver() -> World {
    let mut world = World::new(vec![region(8, "a", "b"), region(1, "b", "m"), region(9, "m", "")]);
    for (id, key) in [(8, "a"), (1, "b"), (1, "c"), (1, "g"), (1, "l"), (9, "m")] {
        world.put(id, key, "old");
    }
    world.engine.sync().unwrap();
    world
}

fn assert_installed(world: &World) {
    assert_eq!(world.keys(), ["a", "g", "h", "m"], "neighbours stay, the rest is replaced");
    assert_eq!(world.get("g").unwrap(), "new");
    assert_eq!(world.region(1).range, region(1, "f", "m").range);
    assert_eq!(world.region(1).epoch.version, 2);
    let states = keys::apply_states(&world.engine).unwrap();
    let (_, applied) = states.into_iter().find(|(id, _)| id.0 == 1).unwrap();
    assert_eq!((applied.index, applied.term), (9, 6));
    let log = world.engine.get(Cf::Raft, b"log of r1").unwrap();
    assert!(log.is_some());
    assert!(world.engine.staged_files().unwrap().is_empty());
    assert!(world.directory().find(b"c").is_none());
}

#[test]
fn a_snapshot_carries_region_time_and_applied_index() {
    let mut sender = sender();
    let stamp = super::world::stamp(&sender.region(1), 77);
    let put = quorate_store::core::format::command::put(stamp, b"i", b"x").unwrap();
    sender.apply(1, put);
    let source = sender.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let SnapshotMetadata { region: descriptor, time_ms, .. } =
        parse_state(source.state.clone()).unwrap();
    assert_eq!((&descriptor, time_ms), (sender.region(1).as_ref(), 77));
    assert_eq!((source.index, source.term), (LogIndex(10), Term(6)));
    assert_eq!((&source.start[..], &source.end[..]), (&b"f"[..], &b"m"[..]));
    let first = GroupMember { peer: PeerId(11), node: NodeId(1), role: Role::Voter };
    assert_eq!(source.members[0], first);
    // The snapshot does not see later writes.
    sender.put(1, "j", "later");
    assert_eq!(source.reader.get(Cf::Data, b"j"), Ok(None));
    assert!(sender.applier.snapshot(RegionId(7)).unwrap().is_none());
    assert!(parse_state(Bytes::from_static(b"garbage")).is_err());
}

#[test]
fn a_snapshot_replaces_data_range_and_applied_index() {
    let sender = sender();
    let mut world = receiver();
    let before = world.admitted(1);
    let install = receive(&sender, 1, &world.engine);
    assert!(world.directory().admit_snapshot(sender.region(1), &[], PeerId(11)).is_ok());
    let members = world.applier.install(install).unwrap().members;
    assert_eq!(members.len(), 3);
    assert_installed(&world);
    assert!(!before.is_unchanged(), "earlier reads are invalidated");
    assert_eq!(world.put(1, "k", "1"), ApplyResponse::Done, "the log continues after the snapshot");
}

#[test]
fn a_snapshot_initializes_an_empty_replica() {
    let sender = sender();
    let mut world = World::new(vec![region(8, "a", "b")]);
    let descriptor = sender.region(1);
    let created = world.directory().admit_peer(&descriptor, PeerId(11));
    assert!(matches!(created, PeerAdmission::Create(_)));
    world.directory().admit_snapshot(Arc::clone(&descriptor), &[], PeerId(11)).unwrap();
    let install = receive(&sender, 1, &world.engine);
    world.applier.install(install).unwrap();
    assert_eq!(world.region(1), descriptor);
    assert!(matches!(&*world.local(1).state(), ReplicaState::Serving(_)));
    let before = dump(&world.engine, Cf::Meta);
    let world = world.crash(0);
    assert_eq!(dump(&world.engine, Cf::Meta), before, "the install must survive a crash");
    assert_eq!(world.keys(), ["g", "h"]);
}

#[test]
fn a_snapshot_of_a_removed_region_is_dropped() {
    let sender = sender();
    let mut world = receiver();
    let install = receive(&sender, 1, &world.engine);
    world.applier.destroy(RegionId(1)).unwrap();
    assert!(world.applier.install(install).unwrap().members.is_empty());
    assert_eq!(world.keys(), ["a", "m"]);
    assert!(world.engine.get(Cf::Raft, b"log of r1").unwrap().is_none());
}

#[test]
fn a_snapshot_that_was_never_admitted_changes_nothing() {
    let sender = sender();
    let mut world = World::new(vec![region(1, "h", "m"), region(8, "a", "h")]);
    world.put(8, "g", "mine");
    let install = receive(&sender, 1, &world.engine);
    let error = world.applier.install(install).unwrap_err();
    assert!(error.is_fatal() && error.to_string().contains("r1 overlaps r8"), "{error}");
    world.restart();
    assert_eq!(world.get("g").unwrap(), "mine");
    assert_eq!(world.region(1).range, region(1, "h", "m").range);
}

#[test]
fn a_crash_at_any_step_leaves_the_old_region_or_leads_to_the_new_one() {
    let sender = sender();
    let (mut old, mut new) = (0, 0);
    for kept in [0, usize::MAX] {
        for steps in 0.. {
            let mut world = receiver();
            let (meta, data) = (dump(&world.engine, Cf::Meta), world.keys());
            let install = receive(&sender, 1, &world.engine);
            world.engine.fail_after(steps);
            let result = world.applier.install(install);
            let world = world.crash(kept);
            match &*world.local(1).state() {
                ReplicaState::Serving(region) if region.epoch.version == 2 => {
                    assert_installed(&world);
                    new += 1;
                }
                _ => {
                    assert!(result.is_err());
                    assert_eq!(dump(&world.engine, Cf::Meta), meta);
                    assert_eq!(world.keys(), data);
                    assert!(world.engine.staged_files().unwrap().is_empty());
                    old += 1;
                }
            }
            if result.is_ok() {
                assert_eq!(steps, 5, "expected write, ingest, write, sync, discard");
                break;
            }
        }
    }
    // A crash at step 0 or 1 can lose the first write. After the ingest, recovery rolls forward.
    assert!(old >= 3 && new >= 9, "{old} crashes kept the old region, {new} led to the new one");
}

#[test]
fn recovery_resumes_after_a_second_crash() {
    let sender = sender();
    // Crash at each step of the recovery: ingest, write, sync and discard.
    for steps in 0..4 {
        let mut world = receiver();
        let install = receive(&sender, 1, &world.engine);
        world.engine.fail_after(1);
        world.applier.install(install).unwrap_err();
        let engine = world.engine.crash(|unsynced| unsynced);
        engine.fail_after(steps);
        let recovery = Applier::recover(Arc::new(engine.clone()), STORE).map(|_| ());
        assert!(matches!(recovery, Err(EngineError::Fatal { .. })), "step {steps} must fail");
        world.engine = engine;
        assert_installed(&world.crash(0));
    }
}

#[test]
fn missing_staged_file_is_an_error() {
    let sender = sender();
    let mut world = receiver();
    let install = receive(&sender, 1, &world.engine);
    world.engine.fail_after(1);
    world.applier.install(install).unwrap_err();
    let engine = world.engine.crash(|unsynced| unsynced);
    engine.discard_staged(NAME).unwrap();
    let error = Applier::recover(Arc::new(engine), STORE).err().unwrap();
    assert!(matches!(error, EngineError::Corrupt { .. }));
    assert!(error.to_string().contains(NAME), "{error}");
}

#[test]
fn staged_files_that_nothing_refers_to_are_discarded_at_the_start() {
    let mut world = receiver();
    stage(&world.engine, "leftover", &BTreeMap::new());
    world.restart();
    assert!(world.engine.staged_files().unwrap().is_empty());
}

crate::on_both!(snapshot_and_destroy_cover_keys_up_to_the_highest);

fn snapshot_and_destroy_cover_keys_up_to_the_highest<D: Disk>() {
    let new_world = || World::<D>::on_disk(vec![region(1, "", "")]);
    let (mut sender, mut receiver) = (new_world(), new_world());
    let count = |world: &World<D>| dump(&world.engine, Cf::Data).len();
    let current_stamp = stamp(&sender.region(1), 1);
    let all: Vec<(String, &str)> = (0..3_000).map(|n| (format!("k{n:04}"), "v")).collect();
    sender.apply(1, put_all(current_stamp, &all).unwrap());
    sender.apply(1, put_all(current_stamp, &[(vec![0xff; 4096], "the highest key")]).unwrap());
    sender.split(1, vec![child(2, "k1000")]);
    let current_stamp = stamp(&sender.region(1), 1);
    for (start, end) in [(b"k2000", b"k2990"), (b"k1010", b"k2000")] {
        sender.apply(1, delete_range(current_stamp, start, end).unwrap());
    }
    assert_eq!(count(&sender), 1_000 + 10 + 10 + 1);

    // The receiver has the region's old range, and keys that have been deleted since.
    let current_stamp = stamp(&receiver.region(1), 1);
    receiver.apply(
        1,
        put_all(current_stamp, &[("a", "old"), ("k1500", "old"), ("zz", "old")]).unwrap(),
    );
    let install = receive(&sender, 1, &receiver.engine);
    receiver.applier.install(install).unwrap();
    let mut sent = dump(&sender.engine, Cf::Data);
    sent.retain(|key, _| key[..] >= b"k1000"[..]);
    assert_eq!(dump(&receiver.engine, Cf::Data), sent);
    let receiver = receiver.restarted();
    assert_eq!(count(&receiver), 21);
    let snapshot = receiver.applier.snapshot(RegionId(1)).unwrap().unwrap();
    assert_eq!((snapshot.index, &snapshot.start[..]), (LogIndex(10), &b"k1000"[..]));

    // Destroying a region with an unbounded end deletes up to the highest possible key.
    let meta = dump(&sender.engine, Cf::Meta);
    let mut sender = sender.restarted();
    assert_eq!(dump(&sender.engine, Cf::Meta), meta);
    sender.applier.destroy(RegionId(1)).unwrap();
    assert_eq!(count(&sender), 1_000);
}
