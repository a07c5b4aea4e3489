//! Tests of applying merges: the source is frozen (rejects all requests), then merged into its
//! neighbour or rolled back.

use bytes::Bytes;
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::Cf;
use quorate_proto::wire::command::PeerState;
use quorate_proto::{Epoch, LogIndex, PeerId, Region, RegionId, Role};
use quorate_store::core::format::command::{self, Stamp, put};
use quorate_store::core::format::keys;
use quorate_store::core::replica::merge_rules::MERGE_VERSION_GAP;
use quorate_store::core::state::directory::PendingMerge;
use quorate_store::core::{ApplyResponse, RegionError, ReplicaState};

use super::disk::Disk;
use super::world::{World, child, context, dump, region, stamp};

crate::on_both!(
    region_merges_into_its_right_neighbour,
    region_merges_into_its_left_neighbour,
    invalid_prepare_merge_is_refused_and_changes_nothing,
    commit_merge_fails_if_the_target_changed_first,
    rollback_requires_proof_that_the_merge_cannot_commit,
    invalid_sources_are_refused,
    a_store_that_lost_the_source_rebuilds_the_target,
    frozen_state_survives_a_restart_and_is_in_snapshots,
);

fn filled_regions<D: Disk>() -> World<D> {
    let mut world = World::<D>::three_regions();
    for (id, key) in [(1, "a"), (2, "n"), (3, "z")] {
        assert_eq!(world.put(id, key, key), ApplyResponse::Done);
    }
    world
}

fn prepare_command(source: &Region, target: &Region) -> Bytes {
    command::prepare_merge(stamp(source, 50), target.id, target.epoch).unwrap()
}

/// Applies `PrepareMerge`. Returns the frozen source region and the index of that entry.
pub(crate) fn prepare(
    world: &mut World<impl Disk>,
    source: u64,
    target: u64,
) -> (Region, LogIndex) {
    let command = prepare_command(&world.region(source), &world.region(target));
    let (outcome, result) = world.apply(source, command);
    assert_eq!(result, ApplyResponse::Done);
    assert_eq!(outcome.changed, [RegionId(source)]);
    let (region, merging) = world.local(source).merging().unwrap();
    (region.as_ref().clone(), merging.frozen_index)
}

pub(crate) fn commit_command(target: &Region, source: &Region, frozen: LogIndex) -> Bytes {
    command::commit_merge(stamp(target, 0), source, frozen).unwrap()
}

fn commit(
    world: &mut World<impl Disk>,
    target: u64,
    source: &Region,
    frozen: LogIndex,
) -> (ApplyOutcome, ApplyResponse) {
    let command = commit_command(&world.region(target), source, frozen);
    world.apply(target, command)
}

/// Applies `RollbackMerge`. `target_epoch` is the proof that the merge cannot
/// commit.
fn rollback(
    world: &mut World<impl Disk>,
    source: &Region,
    frozen: LogIndex,
    target_epoch: Epoch,
) -> ApplyResponse {
    let command = command::rollback_merge(stamp(source, 0), frozen, target_epoch).unwrap();
    world.apply(source.id.0, command).1
}

/// Applies `RefuseMerge`, which raises a target's version so that a pending merge cannot commit.
fn refuse(world: &mut World<impl Disk>, id: u64) {
    let command = command::refuse_merge(stamp(&world.region(id), 0)).unwrap();
    assert_eq!(world.apply(id, command).1, ApplyResponse::Done);
}

fn is_bad_merge(result: &ApplyResponse) -> bool {
    matches!(result, ApplyResponse::Refused(RegionError::BadMerge { .. }))
}

fn region_merges_into_its_right_neighbour<D: Disk>() {
    let mut world = filled_regions::<D>();
    let before = world.region(1);
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    assert_eq!(frozen_source.epoch, Epoch { conf_ver: 2, version: 1 + MERGE_VERSION_GAP });
    assert_eq!(frozen, LogIndex(7));

    // Requests are rejected, with either the old or the new epoch.
    for known in [&before, &frozen_source] {
        let refused = world.directory().admit(&context(known)).unwrap_err();
        assert_eq!(refused, RegionError::Merging(RegionId(1)));
    }
    // A follower that has lost its leader sends the client elsewhere.
    world.local(1).view().set_unresponsive_since(Some(Default::default()));
    let refused = world.directory().admit(&context(&before)).unwrap_err();
    assert_eq!(refused, RegionError::NotLeader { region: RegionId(1), leader: None });
    world.local(1).view().set_unresponsive_since(None);
    let wire = RegionError::Merging(RegionId(1)).to_wire();
    assert_eq!(wire.proposal_in_merging_mode.unwrap().region_id, 1);
    let late = world.apply(1, put(stamp(&before, 9_999), b"b", b"x").unwrap()).1;
    assert!(matches!(late, ApplyResponse::Refused(RegionError::EpochNotMatch { .. })), "{late:?}");
    let splits = command::split(stamp(&frozen_source, 0), vec![child(9, "c")]).unwrap();
    let writes = put(stamp(&frozen_source, 0), b"b", b"x").unwrap();
    let peers = command::change_peers(stamp(&frozen_source, 0), &frozen_source.peers).unwrap();
    let second_prepare =
        command::prepare_merge(stamp(&frozen_source, 0), RegionId(3), frozen_source.epoch).unwrap();
    let refuse_command = command::refuse_merge(stamp(&frozen_source, 0)).unwrap();
    for command in [splits, writes, peers, second_prepare, refuse_command] {
        let result = world.apply(1, command).1;
        assert_eq!(result, ApplyResponse::Refused(RegionError::Merging(RegionId(1))));
    }
    assert!(world.local(1).view().is_kept_awake());

    let (outcome, result) = commit(&mut world, 2, &frozen_source, frozen);
    assert_eq!(result, ApplyResponse::Done);
    assert_eq!(outcome.merged, [(RegionId(1), PeerId(11))]);
    assert_eq!(outcome.changed, [RegionId(2)]);
    let after = world.region(2);
    assert_eq!(after.range, region(2, "", "t").range);
    assert_eq!(after.epoch, Epoch { conf_ver: 1, version: 2 + MERGE_VERSION_GAP });
    assert_eq!(world.directory().len(), 2);
    assert_eq!(world.directory().find(b"a").unwrap().id(), RegionId(2));
    assert_eq!(world.put(2, "b", "1"), ApplyResponse::Done);
    assert_eq!(world.keys(), ["a", "b", "n", "z"]);
    let refused = world.directory().admit(&context(&frozen_source)).unwrap_err();
    assert_eq!(refused, RegionError::RegionNotFound(RegionId(1)));

    let applied = keys::apply_states(&world.engine).unwrap();
    assert_eq!(applied.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), [2, 3]);
    // Commands rejected after the freeze do not advance the region's TTL clock, because a replica
    // may be merged into the target before it applies them, and the replicas' clocks would then
    // differ.
    assert_eq!(applied[0].1.time_ms, 50);
    let states = keys::region_states(&world.engine).unwrap();
    assert_eq!(states[0].1.state(), PeerState::Tombstone);
    assert_eq!(states[0].1.merged_into, 2);
    assert_eq!(states[1].1.taken_in, [1]);
    world = world.restarted();
    assert_eq!(world.region(2), after);
    let merge_record = world.directory().merged_into(RegionId(1)).unwrap();
    assert_eq!((merge_record.into, merge_record.region.as_ref()), (RegionId(2), &frozen_source));
}

fn region_merges_into_its_left_neighbour<D: Disk>() {
    let mut world = filled_regions::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 2, 1);
    assert_eq!(commit(&mut world, 1, &frozen_source, frozen).1, ApplyResponse::Done);
    assert_eq!(world.region(1).range, region(1, "", "t").range);
    assert_eq!(world.keys(), ["a", "n", "z"]);
}

fn invalid_prepare_merge_is_refused_and_changes_nothing<D: Disk>() {
    let mut sentinel = region(4, "t", "");
    sentinel.range.start = Bytes::from_static(quorate_proto::limits::SENTINEL_START);
    let mut joint = region(5, "e", "f");
    joint.peers.push(super::world::peer(5, 4));
    joint.peers[2].role = Role::DemotingVoter;
    joint.peers[3].role = Role::IncomingVoter;
    let mut world = World::<D>::on_disk(vec![region(1, "", "c"), sentinel, joint]);
    let before = dump(&world.engine, Cf::Meta);
    let (first_region, sentinel) = (world.region(1), world.region(4));
    for source in [4, 5] {
        let command = prepare_command(&world.region(source), &first_region);
        assert!(is_bad_merge(&world.apply(source, command).1));
    }
    let first_epoch = first_region.epoch;
    for (target, epoch) in
        [(1, first_epoch), (0, first_epoch), (2, Epoch { version: u64::MAX, ..first_epoch })]
    {
        let command =
            command::prepare_merge(stamp(&first_region, 0), RegionId(target), epoch).unwrap();
        assert!(is_bad_merge(&world.apply(1, command).1), "{target} {epoch:?}");
    }
    for stamp in [
        Stamp { version: 2, ..stamp(&first_region, 0) },
        Stamp { conf_ver: 2, ..stamp(&first_region, 0) },
    ] {
        let command = command::prepare_merge(stamp, sentinel.id, sentinel.epoch).unwrap();
        let result = world.apply(1, command).1;
        assert!(matches!(result, ApplyResponse::Refused(RegionError::EpochNotMatch { .. })));
    }
    let mut after = dump(&world.engine, Cf::Meta);
    // Ignore the apply states (key prefix `a`), which advance even for a refused command.
    after.retain(|key, _| key[0] != b'a');
    assert!(before.iter().filter(|(key, _)| key[0] != b'a').eq(after.iter()));
}

fn commit_merge_fails_if_the_target_changed_first<D: Disk>() {
    let mut world = filled_regions::<D>();
    let target = world.region(2);
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    refuse(&mut world, 2);
    assert_eq!(world.region(2).epoch, Epoch { conf_ver: 1, version: 2 });
    let result = world.apply(2, commit_command(&target, &frozen_source, frozen)).1;
    assert!(
        matches!(result, ApplyResponse::Refused(RegionError::EpochNotMatch { .. })),
        "{result:?}"
    );
    let other = Stamp { conf_ver: 2, ..stamp(&world.region(2), 0) };
    let result = world.apply(2, command::commit_merge(other, &frozen_source, frozen).unwrap()).1;
    assert!(
        matches!(result, ApplyResponse::Refused(RegionError::EpochNotMatch { .. })),
        "{result:?}"
    );

    // The source rolls back, with the target's new epoch as proof.
    let target_epoch = world.region(2).epoch;
    assert_eq!(rollback(&mut world, &frozen_source, frozen, target_epoch), ApplyResponse::Done);
    assert_eq!(world.region(1).epoch.version, frozen_source.epoch.version + 1);
    assert!(!world.local(1).view().is_kept_awake());
    assert_eq!(world.put(1, "b", "1"), ApplyResponse::Done);
    world = world.restarted();
    assert_eq!(world.put(1, "c", "1"), ApplyResponse::Done);

    // A second attempt at the merge succeeds.
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    assert_eq!(commit(&mut world, 2, &frozen_source, frozen).1, ApplyResponse::Done);
    assert_eq!(world.keys(), ["a", "b", "c", "n", "z"]);
}

fn rollback_requires_proof_that_the_merge_cannot_commit<D: Disk>() {
    let mut world = filled_regions::<D>();
    let planned_epoch = world.region(2).epoch;
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let newer = Epoch { version: planned_epoch.version + 1, ..planned_epoch };
    let (older, mixed) = (
        Epoch { version: planned_epoch.version - 1, ..planned_epoch },
        Epoch { version: planned_epoch.version + 1, conf_ver: planned_epoch.conf_ver - 1 },
    );
    let (same, above) = (frozen_source.epoch.version, frozen_source.epoch.version + 1);
    let too_high = [same, above].map(|version| Epoch { version, ..planned_epoch });
    for target_epoch in [planned_epoch, older, mixed, too_high[0], too_high[1]] {
        assert!(
            is_bad_merge(&rollback(&mut world, &frozen_source, frozen, target_epoch)),
            "{target_epoch:?}"
        );
    }
    assert!(is_bad_merge(&rollback(&mut world, &frozen_source, frozen.next(), newer)));
    let other = world.region(3);
    assert!(is_bad_merge(&rollback(&mut world, &other, frozen, newer)), "the region is not frozen");
    let newer_conf_ver = Epoch { conf_ver: planned_epoch.conf_ver + 1, ..planned_epoch };
    assert_eq!(rollback(&mut world, &frozen_source, frozen, newer_conf_ver), ApplyResponse::Done);
}

fn invalid_sources_are_refused<D: Disk>() {
    let mut world = filled_regions::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 1, 3);
    assert!(
        is_bad_merge(&commit(&mut world, 3, &frozen_source, frozen).1),
        "the regions are not adjacent"
    );
    let mut on_other_stores = frozen_source.clone();
    on_other_stores.peers.pop();
    let mut joint = frozen_source.clone();
    joint.peers[0].role = Role::DemotingVoter;
    for source in [Region { id: RegionId(2), ..frozen_source.clone() }, on_other_stores, joint] {
        assert!(is_bad_merge(&commit(&mut world, 2, &source, frozen).1), "{source:?}");
    }
    assert_eq!(world.directory().len(), 3);
}

fn a_store_that_lost_the_source_rebuilds_the_target<D: Disk>() {
    for lost in [true, false] {
        let mut world = filled_regions::<D>();
        let (frozen_source, frozen) = prepare(&mut world, 1, 2);
        let frozen = match lost {
            true => {
                world.applier.destroy(RegionId(1)).unwrap();
                frozen
            }
            // Use an index that is missing from the source's log.
            false => frozen.next(),
        };
        let command = commit_command(&world.region(2), &frozen_source, frozen);
        assert!(is_bad_merge(&world.apply(2, command).1));
        assert_eq!(world.applier.take_forked(), [RegionId(2)]);
        assert!(world.restarted().local(2).view().is_quarantined());
    }
}

fn frozen_state_survives_a_restart_and_is_in_snapshots<D: Disk>() {
    let mut world = filled_regions::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let merging = PendingMerge {
        target: RegionId(2),
        target_epoch: world.region(2).epoch,
        frozen_index: frozen,
    };
    world = world.restarted();
    assert!(matches!(&*world.local(1).state(), ReplicaState::Merging(_, it) if *it == merging));
    assert!(world.local(1).view().is_kept_awake());
    let source = world.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let snapshot_state = quorate_store::core::replica::snapshot::parse_state(source.state).unwrap();
    assert_eq!(
        (snapshot_state.merging, snapshot_state.region),
        (Some(merging), frozen_source.clone())
    );
    assert_eq!(commit(&mut world, 2, &frozen_source, frozen).1, ApplyResponse::Done);
}
