//! Tests of stores that missed a merge: the `MergeNotice` notifications that they get, and the
//! snapshots that replace their stale source replicas.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::{MergeNotice, SnapshotInstall};
use quorate_consensus::worker::InstallOutcome;
use quorate_engine::Cf;
use quorate_proto::{PeerId, Region, RegionId};
use quorate_store::core::format::{command, keys};
use quorate_store::core::replica::snapshot::parse_state;
use quorate_store::core::state::directory::{PeerAdmission, RegionConflict};
use quorate_store::core::{ApplyResponse, ReplicaState, SharedApplier};

use super::disk::Disk;
use super::install::receive;
use super::merge::{commit_command, prepare};
use super::world::{World, child, dump, peer, region, stamp};

crate::on_both!(
    snapshot_cannot_overlap_a_replica_not_known_to_be_merged,
    snapshot_lists_the_regions_merged_into_it,
    replaced_replica_applies_nothing_during_the_installation,
    source_data_outside_the_snapshot_is_removed_too,
    merged_replica_is_destroyed_at_once_if_the_target_does_not_need_it,
    merged_replica_applies_entries_only_through_its_target,
    malformed_merge_notification_is_ignored,
    snapshot_replaces_a_chain_of_merged_regions,
    snapshot_of_a_grown_region_reserves_its_range,
    reservation_ends_when_the_log_passes_the_snapshot,
    reservation_ends_when_the_replica_is_removed,
    reservation_of_a_merged_region_does_not_block_its_target,
    admitted_snapshot_survives_the_removal_of_a_link_in_a_chain_of_merges,
);

/// Returns a store on which `r1` has been merged into `r2`, and `r1` as of its prepare-merge
/// command.
fn sender<D: Disk>() -> (World<D>, Region) {
    let mut world = receiver::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let command = commit_command(&world.region(2), &frozen_source, frozen);
    assert_eq!(world.apply(2, command).1, ApplyResponse::Done);
    world.put(2, "b", "new");
    (world, frozen_source)
}

/// Returns a store that has all three regions and has not seen the merge.
fn receiver<D: Disk>() -> World<D> {
    let mut world = World::<D>::three_regions();
    for (id, key) in [(1, "a"), (1, "c"), (2, "n"), (3, "x")] {
        world.put(id, key, "old");
    }
    world.engine.sync().unwrap();
    world
}

fn notification(region: &Region, into: u64) -> MergeNotice {
    MergeNotice { group: region.id, target: RegionId(into), region: region.into() }
}

/// Checks whether the snapshot is admitted. If `with_merged_list`, passes its merged regions.
fn admit(
    world: &World<impl Disk>,
    install: &SnapshotInstall,
    with_merged_list: bool,
) -> Result<(), RegionConflict> {
    let snapshot_state = parse_state(install.state.clone()).unwrap();
    let merged_regions = if with_merged_list { snapshot_state.merged_regions } else { Vec::new() };
    let peer = world.local(install.group.0).peer();
    world.directory().admit_snapshot(Arc::new(snapshot_state.region), &merged_regions, peer)
}

fn assert_replaced(world: &World<impl Disk>, installed: &InstallOutcome) {
    assert_eq!(installed.merged, [(RegionId(1), PeerId(11))]);
    assert_eq!(world.directory().len(), 2);
    assert!(world.directory().get(RegionId(1)).is_none());
    assert_eq!(world.directory().merged_into(RegionId(1)).unwrap().into, RegionId(2));
    assert_eq!(world.get("b").unwrap(), "new");
    assert_eq!(world.keys(), ["a", "b", "c", "n", "x"]);
}

fn snapshot_cannot_overlap_a_replica_not_known_to_be_merged<D: Disk>() {
    let (sender, frozen_source) = sender::<D>();
    let mut world = receiver::<D>();
    let install = receive(&sender, 2, &world.engine);
    let overlap = RegionConflict::Overlap { region: RegionId(2), other: RegionId(1) };
    assert_eq!(admit(&world, &install, false), Err(overlap.clone()));

    // After a notification, the source can be removed by the target's log or by this snapshot.
    assert_eq!(world.applier.on_merge_notification(notification(&frozen_source, 2)), None);
    assert_eq!(admit(&world, &install, false), Ok(()));
    let installed = world.applier.install(install).unwrap();
    assert_replaced(&world, &installed);
    let tombstone = world.directory().merged_into(RegionId(1)).unwrap();
    assert_eq!(tombstone.region.as_ref(), &frozen_source);
    let world = world.crash(0);
    assert_replaced(&world, &installed);
}

fn replaced_replica_applies_nothing_during_the_installation<D: Disk>() {
    let (sender, _) = sender::<D>();
    let mut world = receiver::<D>();
    let install = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &install, true), Ok(()));
    let late = [(1, b"d"), (3, b"y")].map(|(id, key)| {
        let put = command::put(stamp(&world.region(id), 1), key, b"late").unwrap();
        world.task(id, &[put])
    });
    let applier = SharedApplier::new(world.applier);
    let running = applier.begin_install(install).unwrap();
    let outcome = applier.apply(late.into(), &mut Vec::new()).unwrap();
    assert_eq!(Vec::from_iter(outcome.progress.iter().map(|it| it.group.0)), [3]);
    assert_eq!(running.finish().unwrap().merged, [(RegionId(1), PeerId(11))]);
    let data = dump(&world.engine, Cf::Data);
    assert_eq!(Vec::from_iter(data.keys()), [b"a", b"b", b"c", b"n", b"x", b"y"]);
}

fn snapshot_lists_the_regions_merged_into_it<D: Disk>() {
    let (sender, frozen_source) = sender::<D>();
    let mut world = receiver::<D>();
    let install = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &install, true), Ok(()));
    let installed = world.applier.install(install).unwrap();
    assert_replaced(&world, &installed);
    let tombstone = world.directory().merged_into(RegionId(1)).unwrap();
    assert!(
        tombstone.region.epoch.version >= frozen_source.epoch.version,
        "the tombstone's version should be at least the source's last version"
    );
    world = world.restarted();
    assert_eq!(world.directory().merged_into(RegionId(1)).unwrap(), tombstone);
}

fn source_data_outside_the_snapshot_is_removed_too<D: Disk>() {
    let (mut sender, _) = sender::<D>();
    sender.split(2, vec![child(9, "b")]);
    let mut world = receiver::<D>();
    let install = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &install, true), Ok(()));
    world.applier.install(install).unwrap();
    assert_eq!(world.keys(), ["b", "c", "n", "x"]);
    assert_eq!(world.region(2).range, region(2, "b", "t").range);
}

fn merged_replica_is_destroyed_at_once_if_the_target_does_not_need_it<D: Disk>() {
    let (mut sender, frozen_source) = sender::<D>();
    // The target has no replica on this store.
    let mut world = receiver::<D>();
    world.applier.destroy(RegionId(2)).unwrap();
    let to_destroy = world.applier.on_merge_notification(notification(&frozen_source, 2));
    assert_eq!(to_destroy, Some((RegionId(1), PeerId(11))));
    world.applier.destroy(RegionId(1)).unwrap();
    assert_eq!(world.keys(), ["x"]);
    assert_eq!(world.directory().merged_into(RegionId(1)).unwrap().into, RegionId(2));
    let states = keys::region_states(&world.engine).unwrap();
    assert_eq!(states[0].1.merged_into, 2);

    // The target is past the merge, through a snapshot that does not overlap the source.
    sender.split(2, vec![child(9, "m")]);
    let mut world = receiver::<D>();
    let install = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &install, false), Ok(()));
    let snapshot_state = parse_state(install.state.clone()).unwrap();
    assert_eq!(snapshot_state.merged_regions, [RegionId(1)]);
    let mut without_merged_list = quorate_proto::wire::command::SnapshotState {
        region: Some((&snapshot_state.region).into()),
        time_ms: snapshot_state.time_ms,
        ..Default::default()
    };
    without_merged_list.taken_in.clear();
    let state = Bytes::from(prost::Message::encode_to_vec(&without_merged_list));
    world.applier.install(SnapshotInstall { state, ..install }).unwrap();
    assert!(matches!(&*world.local(1).state(), ReplicaState::Serving(_)));
    assert_eq!(
        world.applier.on_merge_notification(notification(&frozen_source, 2)),
        Some((RegionId(1), PeerId(11)))
    );
}

fn merged_replica_applies_entries_only_through_its_target<D: Disk>() {
    let (_, frozen_source) = sender::<D>();
    let mut world = receiver::<D>();
    assert_eq!(world.applier.on_merge_notification(notification(&frozen_source, 2)), None);
    assert_eq!(world.put(1, "late", "1"), ApplyResponse::Undetermined);
    assert!(world.get("late").is_none());
}

fn malformed_merge_notification_is_ignored<D: Disk>() {
    let (_, frozen_source) = sender::<D>();
    let mut world = receiver::<D>();
    world.applier.destroy(RegionId(2)).unwrap();
    let other = Region { id: RegionId(3), ..frozen_source.clone() };
    let without_region =
        MergeNotice { region: Default::default(), ..notification(&frozen_source, 2) };
    for malformed in [
        notification(&frozen_source, 0),
        MergeNotice { group: RegionId(1), ..notification(&other, 2) },
        without_region,
    ] {
        assert_eq!(world.applier.on_merge_notification(malformed), None);
    }
    assert_eq!(world.put(1, "b", "1"), ApplyResponse::Done);
    let unknown = Region { id: RegionId(77), ..frozen_source };
    assert_eq!(world.applier.on_merge_notification(notification(&unknown, 2)), None);
    world.restarted();
}

fn snapshot_replaces_a_chain_of_merged_regions<D: Disk>() {
    // r1 was merged into r2, and r2 into r3.
    let (mut sender, first) = sender::<D>();
    let (second, frozen) = prepare(&mut sender, 2, 3);
    let command = commit_command(&sender.region(3), &second, frozen);
    assert_eq!(sender.apply(3, command).1, ApplyResponse::Done);
    for notify in [true, false] {
        let mut world = receiver::<D>();
        let install = receive(&sender, 3, &world.engine);
        if notify {
            assert_eq!(world.applier.on_merge_notification(notification(&first, 2)), None);
            assert!(admit(&world, &install, false).is_err(), "r2 should block the snapshot");
            assert_eq!(world.applier.on_merge_notification(notification(&second, 3)), None);
        }
        assert_eq!(admit(&world, &install, !notify), Ok(()));
        let installed = world.applier.install(install).unwrap();
        assert_eq!(installed.merged.len(), 2);
        assert_eq!(world.directory().len(), 1);
        assert_eq!(dump(&world.engine, Cf::Data), dump(&sender.engine, Cf::Data));
    }
}

/// Creates an uninitialized replica of `r9` if there is none, and checks whether its snapshot is
/// admitted.
fn admit_child(world: &World<impl Disk>) -> Result<(), RegionConflict> {
    let (child, peer) = (region(9, "", "b"), peer(9, 1).id);
    let admission = world.directory().admit_peer(&child, peer);
    assert!(matches!(admission, PeerAdmission::Create(_) | PeerAdmission::Exists));
    world.directory().admit_snapshot(Arc::new(child), &[], peer)
}

fn snapshot_of_a_grown_region_reserves_its_range<D: Disk>() {
    let (mut sender, _) = sender::<D>();
    let mut world = receiver::<D>();
    world.applier.destroy(RegionId(1)).unwrap();
    let grown = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &grown, true), Ok(()));

    // The region splits while its snapshot waits for the disk.
    sender.split(2, vec![child(9, "b")]);
    let overlap = Err(RegionConflict::Overlap { region: RegionId(9), other: RegionId(2) });
    assert_eq!(admit_child(&world), overlap);
    world.directory().admit_snapshot(sender.region(2), &[], PeerId(21)).unwrap();
    assert_eq!(admit_child(&world), overlap, "a later snapshot released the reserved range");

    world.applier.install(grown).unwrap();
    let shrunk = receive(&sender, 2, &world.engine);
    world.applier.install(shrunk).unwrap();
    assert_eq!(admit_child(&world), Ok(()));
}

fn reservation_ends_when_the_log_passes_the_snapshot<D: Disk>() {
    let (sender, _) = sender::<D>();
    let mut world = receiver::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    assert_eq!(admit(&world, &receive(&sender, 2, &world.engine), true), Ok(()));
    world.apply(2, commit_command(&world.region(2), &frozen_source, frozen));
    world.split(2, vec![child(9, "b")]);
    assert_eq!(world.directory().admit_snapshot(world.region(9), &[], PeerId(91)), Ok(()));
}

fn reservation_ends_when_the_replica_is_removed<D: Disk>() {
    let (sender, _) = sender::<D>();
    let mut world = receiver::<D>();
    assert_eq!(admit(&world, &receive(&sender, 2, &world.engine), true), Ok(()));
    world.applier.destroy(RegionId(1)).unwrap();
    assert!(admit_child(&world).is_err());
    world.applier.destroy(RegionId(2)).unwrap();
    assert_eq!(admit_child(&world), Ok(()));
}

fn reservation_of_a_merged_region_does_not_block_its_target<D: Disk>() {
    let (sender, frozen_source) = sender::<D>();
    let mut world = receiver::<D>();
    world.directory().admit_snapshot(Arc::new(frozen_source), &[], PeerId(11)).unwrap();
    let install = receive(&sender, 2, &world.engine);
    assert_eq!(admit(&world, &install, true), Ok(()));
    let installed = world.applier.install(install).unwrap();
    assert_replaced(&world, &installed);
}

fn admitted_snapshot_survives_the_removal_of_a_link_in_a_chain_of_merges<D: Disk>() {
    let (mut sender, first) = sender::<D>();
    let (second, frozen) = prepare(&mut sender, 2, 3);
    sender.apply(3, commit_command(&sender.region(3), &second, frozen));
    let mut world = receiver::<D>();
    world.applier.on_merge_notification(notification(&first, 2));
    world.applier.on_merge_notification(notification(&second, 3));
    // Omit the list of merged regions. A real snapshot may lack these merges too, because it lists
    // only the most recent ones.
    let without_merged_list = quorate_proto::wire::command::SnapshotState {
        region: Some(sender.region(3).as_ref().into()),
        ..Default::default()
    };
    let state = Bytes::from(prost::Message::encode_to_vec(&without_merged_list));
    let install = SnapshotInstall { state, ..receive(&sender, 3, &world.engine) };
    assert_eq!(admit(&world, &install, true), Ok(()));
    world.applier.destroy(RegionId(2)).unwrap();
    assert_eq!(world.applier.install(install).unwrap().merged, [(RegionId(1), PeerId(11))]);
}
