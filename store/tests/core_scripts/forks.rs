//! Tests of regions that raise their epoch above a history that their replicas have lost.

use quorate_consensus::api::MergeNotice;
use quorate_engine::MemoryEngine;
use quorate_proto::{Epoch, Region, RegionId, generation};
use quorate_store::core::ApplyResponse;
use quorate_store::core::format::command;

use super::world::{World, child, stamp};

fn raised() -> Epoch {
    let first = generation::after(0).unwrap();
    Epoch { conf_ver: first, version: first }
}

fn raise(world: &mut World, from: &Region) -> ApplyResponse {
    world.apply(from.id.0, command::raise_epoch(stamp(from, 0), raised())).1
}

#[test]
fn a_raise_does_not_apply_after_the_change_that_placement_knows_of() {
    let mut world = World::<MemoryEngine>::three_regions();
    let before_split = world.region(1);
    world.split(1, vec![child(9, "c")]);
    assert!(matches!(raise(&mut world, &before_split), ApplyResponse::Refused(_)));
    let mut before_move = Region::clone(&world.region(2));
    before_move.epoch.conf_ver -= 1;
    assert!(matches!(raise(&mut world, &before_move), ApplyResponse::Refused(_)));

    let current = world.region(3);
    assert_eq!(raise(&mut world, &current), ApplyResponse::Done);
    world.restart();
    assert_eq!([1, 2, 3].map(|id| world.region(id).epoch == raised()), [false, false, true]);
    assert_eq!(world.put(3, "x", "1"), ApplyResponse::Done);
}

#[test]
fn a_replica_that_refused_its_leaders_raise_is_rebuilt() {
    let mut world = World::<MemoryEngine>::three_regions();
    let leaders = world.region(1);
    world.split(1, vec![child(9, "c")]);
    raise(&mut world, &leaders);
    assert!(!world.local(1).view().is_quarantined());
    let leaders = Region { epoch: raised(), ..Region::clone(&leaders) };
    world.apply(1, command::put(stamp(&leaders, 0), b"d", b"1").unwrap());
    assert_eq!(world.applier.take_forked(), [RegionId(1)]);
    assert!(world.local(1).view().is_quarantined());
}

#[test]
fn a_merge_in_a_discarded_history_neither_stops_nor_removes_the_source() {
    for raised_id in [1, 2] {
        let mut world = World::<MemoryEngine>::three_regions();
        let epoch = Epoch { conf_ver: 2, version: 70_000 };
        let region = (&Region { epoch, ..Region::clone(&world.region(1)) }).into();
        let before = world.region(raised_id);
        raise(&mut world, &before);
        let notice = MergeNotice { group: RegionId(1), target: RegionId(2), region };
        assert_eq!(world.applier.on_merge_notification(notice), None);
        assert_eq!(world.put(1, "a", "1"), ApplyResponse::Done);
    }
}
