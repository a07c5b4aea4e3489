//! Replicas with damaged data: they stop serving, stay quarantined, and are rebuilt by a snapshot.

use quorate_engine::{Cf, Damage, Engine, EngineError, Reader};
use quorate_proto::RegionId;
use quorate_store::core::ApplyResponse;
use quorate_store::core::format::command::delete_range;
use quorate_store::core::replica::quarantine::{Containment, rebuilding_regions, repair};

use super::install::receive;
use super::world::{World, child, context, region, stamp};

fn world_with_data() -> World {
    let mut world = World::new(vec![region(1, "a", "m"), region(9, "m", "")]);
    for (id, key) in [(1, "c"), (1, "g"), (9, "x")] {
        world.put(id, key, "value");
    }
    world.engine.sync().unwrap();
    world
}

/// Damages the key `g` of r1 and quarantines that replica.
fn damage_and_quarantine(world: &mut World) -> Damage {
    world.engine.corrupt(Cf::Data, b"g", b"h");
    let damage = world.engine.damage().remove(0);
    assert_eq!(world.applier.contain(&damage, None).unwrap().quarantined, [RegionId(1)]);
    damage
}

/// Deletes the damaged key range from the engine, and tells the applier.
fn excise(world: &mut World, damage: &Damage) {
    world.engine.excise(damage).unwrap();
    world.applier.finish_excision(damage);
}

fn rebuild(world: &mut World) {
    let install = receive(&world_with_data(), 1, &world.engine);
    world.applier.install(install).unwrap();
}

fn serves(world: &World, id: u64) -> bool {
    world.directory().admit(&context(&world.region(id))).is_ok()
}

#[test]
fn only_the_damaged_replica_stops_serving_until_it_is_rebuilt() {
    let mut world = world_with_data();
    let admitted_before = world.admitted(1);
    let damage = damage_and_quarantine(&mut world);
    assert!(!admitted_before.is_unchanged(), "a read in progress must not be confirmed");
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
fn damage_found_during_snapshot_install_is_excised_and_reported() {
    let mut world = world_with_data();
    world.engine.corrupt(Cf::Data, b"g", b"n");
    rebuild(&mut world);
    assert_eq!((serves(&world, 1), serves(&world, 9)), (true, false));
    let [finding] = &world.applier.take_findings()[..] else { panic!("expected one finding") };
    assert_eq!(finding.regions, [RegionId(9)]);
}

#[test]
fn a_snapshot_installed_during_an_excision_does_not_end_the_quarantine() {
    let mut world = world_with_data();
    let damage = damage_and_quarantine(&mut world);
    rebuild(&mut world);
    excise(&mut world, &damage);
    assert_eq!(world.get("g"), None, "excising the range also deletes the snapshot's data");
    assert!(!serves(&world, 1));
    assert!(!serves(&world.crash(0), 1));
}

#[test]
fn regions_that_split_off_inherit_the_quarantine() {
    let mut world = world_with_data();
    damage_and_quarantine(&mut world);
    assert_eq!(world.split(1, vec![child(2, "k")]).1, ApplyResponse::Done);
    assert_eq!(rebuilding_regions(&world.directory()), [RegionId(2), RegionId(1)]);
    assert_eq!(
        rebuilding_regions(&world.crash(usize::MAX).directory()),
        [RegionId(2), RegionId(1)]
    );
}

#[test]
fn a_command_that_reads_damaged_data_quarantines_its_replica() {
    let mut world = world_with_data();
    world.engine.corrupt(Cf::Data, b"g", b"h");
    let command = delete_range(stamp(&world.region(1), 0), b"a", b"k").unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Undetermined);
    assert_eq!(world.put(9, "y", "value"), ApplyResponse::Done);
    assert_eq!(rebuilding_regions(&world.crash(usize::MAX).directory()), [RegionId(1)]);
}

/// Returns a store with r1 and the only voter of r9.
fn with_sole_voter_neighbour() -> World {
    let mut alone = region(9, "m", "");
    let others = alone.peers.iter_mut().filter(|peer| peer.store != super::world::STORE);
    others.for_each(|peer| peer.role = quorate_proto::Role::Learner);
    let mut world = World::new(vec![region(1, "a", "m"), alone]);
    world.put(9, "x", "value");
    world
}

#[test]
fn the_only_voter_of_a_region_keeps_serving_its_intact_keys() {
    let mut world = with_sole_voter_neighbour();
    world.engine.corrupt(Cf::Data, b"n", b"p");
    let damage = world.engine.damage().remove(0);
    let untouched = Containment { only_replica: Some(RegionId(9)), ..Containment::default() };
    assert_eq!(world.applier.contain(&damage, None), Ok(untouched));
    assert_eq!(world.applier.quarantine(RegionId(9)), Ok(false));
    assert!(serves(&world, 9));
}

#[test]
fn damage_in_an_only_voter_does_not_block_the_rebuild_of_its_neighbour() {
    for is_found_before_the_snapshot in [true, false] {
        let mut world = with_sole_voter_neighbour();
        world.engine.corrupt(Cf::Data, b"g", b"p");
        if is_found_before_the_snapshot {
            let applier = std::cell::RefCell::new(&mut world.applier);
            let borrow = || std::cell::RefMut::map(applier.borrow_mut(), |it| &mut **it);
            let outcome = repair(&world.engine, borrow, None, || ());
            assert_eq!(outcome.unwrap().unrepairable.last().map(|it| it.0), Some(RegionId(9)));
            assert_eq!(rebuilding_regions(&world.directory()), [RegionId(1)]);
        }
        rebuild(&mut world);
        assert!(serves(&world, 1) && serves(&world, 9));
        assert_eq!([world.get("g"), world.get("x")].map(Option::unwrap), ["value", "value"]);
        let lost = world.engine.get(Cf::Data, b"n");
        assert!(matches!(lost, Err(EngineError::Damaged { .. })), "{lost:?}");
    }
}
