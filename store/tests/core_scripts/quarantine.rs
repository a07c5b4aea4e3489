//! Replicas with damaged data: they stop serving, stay quarantined, and are rebuilt by a snapshot.

use std::ops::ControlFlow;

use quorate_consensus::engine::{Cf, Damage, Engine, EngineError};
use quorate_proto::RegionId;
use quorate_store::core::ApplyAnswer;
use quorate_store::core::command::delete_range;
use quorate_store::core::quarantine::{Containment, rebuilding};

use super::install::receive;
use super::world::{World, child, context, region, stamp};

fn filled() -> World {
    let mut world = World::new(vec![region(1, "a", "m"), region(9, "m", "")]);
    for (id, key) in [(1, "c"), (1, "g"), (9, "x")] {
        world.put(id, key, "value");
    }
    world.engine.sync().unwrap();
    world
}

/// Damages the key `g` of r1 and quarantines that replica.
fn contain(world: &mut World) -> Damage {
    world.engine.corrupt(Cf::Data, b"g", b"h");
    let damage = world.engine.damage().remove(0);
    assert_eq!(world.applier.contain(&damage), Ok(Containment::Quarantined(vec![RegionId(1)])));
    damage
}

fn excise(world: &mut World, damage: &Damage) {
    world.engine.excise(damage).unwrap();
    world.applier.excised(damage);
}

fn rebuild(world: &mut World) {
    let install = receive(&filled(), 1, &world.engine);
    world.applier.install(install).unwrap();
}

fn serves(world: &World, id: u64) -> bool {
    world.directory().admit(&context(&world.region(id))).is_ok()
}

#[test]
fn only_the_damaged_replica_stops_serving_until_it_is_rebuilt() {
    let mut world = filled();
    let admitted_before = world.admitted(1);
    let damage = contain(&mut world);
    assert!(!admitted_before.unchanged(), "a read in progress must not be confirmed");
    excise(&mut world, &damage);

    let mut world = world.crash(0);
    assert_eq!((serves(&world, 1), serves(&world, 9)), (false, true));
    assert!(world.applier.snapshot(RegionId(1)).unwrap().is_none());

    rebuild(&mut world);
    assert!(serves(&world, 1));
    let world = world.crash(0);
    assert_eq!((serves(&world, 1), world.get("g").as_deref()), (true, Some("value")));
}

#[test]
fn a_snapshot_in_transit_fails_once_its_replica_is_quarantined() {
    let mut world = filled();
    let source = world.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let damage = contain(&mut world);
    excise(&mut world, &damage);
    rebuild(&mut world);
    let read = source.reader.sweep(Cf::Data, b"a", b"m", &mut |_, _| ControlFlow::Continue(()));
    assert!(matches!(read, Err(EngineError::Damaged { .. })), "{read:?}");
}

#[test]
fn a_snapshot_installed_during_an_excision_does_not_end_the_quarantine() {
    let mut world = filled();
    let damage = contain(&mut world);
    rebuild(&mut world);
    excise(&mut world, &damage);
    assert_eq!(world.get("g"), None, "the excision removes what the snapshot brought");
    assert!(!serves(&world, 1));
    assert!(!serves(&world.crash(0), 1));
}

#[test]
fn regions_that_split_off_inherit_the_quarantine() {
    let mut world = filled();
    contain(&mut world);
    assert_eq!(world.split(1, vec![child(2, "k")]).1, ApplyAnswer::Done);
    assert_eq!(rebuilding(&world.directory()), [RegionId(2), RegionId(1)]);
    assert_eq!(rebuilding(&world.crash(usize::MAX).directory()), [RegionId(2), RegionId(1)]);
}

#[test]
fn a_command_that_meets_damage_quarantines_its_replica() {
    let mut world = filled();
    world.engine.corrupt(Cf::Data, b"g", b"h");
    let command = delete_range(stamp(&world.region(1), 0), b"a", b"k").unwrap();
    assert_eq!(world.apply(1, command).1, ApplyAnswer::Undetermined);
    assert_eq!(world.put(9, "y", "value"), ApplyAnswer::Done);
    assert_eq!(rebuilding(&world.crash(usize::MAX).directory()), [RegionId(1)]);
}

#[test]
fn the_only_voter_of_a_region_keeps_serving_its_intact_keys() {
    let mut alone = region(1, "a", "m");
    let others = alone.peers.iter_mut().filter(|peer| peer.store != super::world::STORE);
    others.for_each(|peer| peer.role = quorate_proto::Role::Learner);
    let mut world = World::new(vec![alone]);
    world.engine.corrupt(Cf::Data, b"g", b"h");
    let damage = world.engine.damage().remove(0);
    assert_eq!(world.applier.contain(&damage), Ok(Containment::OnlyReplica(RegionId(1))));
    assert_eq!(world.applier.quarantine(RegionId(1)), Ok(false));
    assert!(serves(&world, 1));
}
