//! Tests of unsafe recovery (a `RecoveryOrder` lists the replicas to remove and create) on logs
//! with unapplied splits and merges, with a crash at each write.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::Cf;
use quorate_proto::wire::recovery::RecoveryOrder;
use quorate_proto::{Epoch, LogIndex, Region};
use quorate_store::core::format::command;
use quorate_store::core::replica::merge_rules::MERGE_VERSION_GAP;
use quorate_store::core::replica::unsafe_recovery::{RecoveryOrderError, survey};
use quorate_store::core::{Applier, ApplyResponse};

use super::merge::commit_command;
use super::merge_catch_up::write_log;
use super::world::{STORE, World, child, dump, peer, region, stamp};

fn with_epoch(region: &Region, version: u64, conf_ver: u64) -> Region {
    Region { epoch: Epoch { version, conf_ver }, ..region.clone() }
}

fn put(region: &Region, key: &str, value: &str) -> Bytes {
    command::put(stamp(region, 0), key.as_bytes(), value.as_bytes()).unwrap()
}

/// Returns a store with unapplied log entries in which `r2` is merged into `r1`, which then splits.
/// If `rolls_back`, the log of `r2` rolls the merge back.
fn lagging_store(rolls_back: bool) -> World {
    let mut world: World = World::three_regions();
    world.put(3, "z", "beside");
    let (target, source) = (region(1, "", "m"), region(2, "m", "t"));
    let (frozen_source, merged) = (
        with_epoch(&source, 1 + MERGE_VERSION_GAP, 2),
        with_epoch(&target, 2 + MERGE_VERSION_GAP, 1),
    );
    let prepare = command::prepare_merge(stamp(&source, 0), target.id, target.epoch).unwrap();
    let mut log = vec![put(&source, "n", "source"), prepare];
    if rolls_back {
        let target_epoch = with_epoch(&target, 2, 1).epoch;
        log.push(
            command::rollback_merge(stamp(&frozen_source, 0), LogIndex(7), target_epoch).unwrap(),
        );
    }
    write_log(&world, 2, &log);
    let log = [
        put(&target, "a", "newer elsewhere"),
        put(&target, "d", "target"),
        commit_command(&target, &frozen_source, LogIndex(7)),
        put(&merged, "n", "merged"),
        command::split(stamp(&merged, 0), vec![child(4, "g")]).unwrap(),
        put(&merged, "d", "refused"),
        put(&with_epoch(&target, 3 + MERGE_VERSION_GAP, 1), "h", "split"),
    ];
    write_log(&world, 1, &log);
    world
}

/// Returns an order that replaces `r1` and `r2` by `r9`, which starts at `c`.
fn order(world: &World) -> RecoveryOrder {
    let mut retire = survey(&world.engine, &world.directory()).unwrap().replicas;
    retire.truncate(2);
    assert_eq!((retire[0].log_end(), retire[0].pending_merges.len()), ((6, 12), 1));
    let new = Region { peers: vec![peer(9, 1)], ..region(9, "c", "t") };
    RecoveryOrder { store_id: 1, retire, create: vec![(&new).into()], ..Default::default() }
}

fn values(world: &World) -> Vec<String> {
    world.keys().iter().map(|key| world.get(key).unwrap()).collect()
}

#[test]
fn whole_logs_are_applied_wherever_the_store_crashes() {
    for (writes, keep) in (0..16).flat_map(|writes| (0..=writes).map(move |keep| (writes, keep))) {
        let mut world = lagging_store(false);
        let order = order(&world);
        world.engine.fail_after(writes);
        let first = world.applier.execute_recovery(order.clone());
        assert!(first.is_ok() || writes < 15, "the loop misses later crash points: {first:?}");
        world.engine = world.engine.crash(|unsynced| keep.min(unsynced));
        world.restart();
        world.applier.execute_recovery(order).unwrap();

        let (_, groups) = Applier::recover(Arc::new(world.engine.clone()), STORE).unwrap();
        assert_eq!(groups.iter().map(|it| it.group.0).collect::<Vec<_>>(), [3, 9]);
        assert_eq!(values(&world), ["target", "split", "merged", "beside"], "{writes}, {keep}");
        assert!(dump(&world.engine, Cf::Raft).is_empty());
        assert_eq!(world.put(9, "d", "after"), ApplyResponse::Done);
    }
}

#[test]
fn replay_stops_before_a_merge_whose_source_rolled_back() {
    let mut world = lagging_store(true);
    let order = order(&world);
    world.applier.execute_recovery(order).unwrap();
    assert_eq!(values(&world), ["target", "source", "beside"]);
}

#[test]
fn a_stale_or_invalid_order_changes_nothing() {
    let changes: [fn(&mut RecoveryOrder); 4] = [
        |order| order.retire[0].last_index -= 1,
        |order| order.retire.truncate(1),
        |order| order.create[0].peers.clear(),
        |order| order.store_id = 2,
    ];
    for change in changes {
        let mut world = lagging_store(false);
        let (mut order, before) = (order(&world), dump(&world.engine, Cf::Meta));
        change(&mut order);
        let refused = world.applier.execute_recovery(order).unwrap_err();
        assert!(!matches!(refused, RecoveryOrderError::Engine(_)), "{refused}");
        assert_eq!(dump(&world.engine, Cf::Meta), before);
    }
}
