//! Tests of the checks that a leader's store makes on placement's merge steps before it proposes
//! them.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_consensus::view::PeerProgress;
use quorate_proto::wire::placement::{
    CommitMergeStep, PrepareMergeStep, RefuseMergeStep, RollbackMergeStep,
};
use quorate_proto::{Epoch, LogIndex, PeerId, Region, Term};
use quorate_store::core::background::merge::{self, MergeError};
use quorate_store::core::{ApplyResponse, RegionError, Reporter};

use super::disk::Disk;
use super::merge::prepare;
use super::world::{World, child, peer, peer_progress, region};

crate::on_both!(
    a_merge_step_by_step,
    prepare_requires_healthy_adjacent_regions,
    replicas_must_be_on_the_same_stores,
    one_merge_at_a_time_for_each_target,
    commit_requires_a_local_source_frozen_for_this_target,
    rollback_requires_proof_from_the_target,
    frozen_source_is_reported_until_the_merge_ends,
);

const NOW: Instant = Instant::from_millis(60_000);

/// Returns a store that leads three regions whose replicas are all caught up.
fn leader_world<D: Disk>() -> World<D> {
    let world = World::<D>::three_regions();
    for id in 1..=3 {
        world.lead(id);
        world.local(id).view().set_lowest_match(LogIndex(5));
    }
    world
}

fn prepare_step(source: &Region, target: &Region) -> PrepareMergeStep {
    PrepareMergeStep {
        region_id: source.id.0,
        epoch: Some(source.epoch.into()),
        target_id: target.id.0,
        target_epoch: Some(target.epoch.into()),
    }
}

fn try_prepare(world: &World<impl Disk>, source: u64, target: u64) -> Result<Bytes, MergeError> {
    let step = prepare_step(&world.region(source), &world.region(target));
    merge::prepare(&world.directory(), &world.local(source), &step, 1)
}

fn commit_step(target: &Region, source: &Region, frozen: LogIndex) -> CommitMergeStep {
    CommitMergeStep {
        region_id: target.id.0,
        epoch: Some(target.epoch.into()),
        source: Some(source.into()),
        frozen_index: frozen.0,
    }
}

fn rollback_step(source: &Region, frozen: LogIndex, target: &Region) -> RollbackMergeStep {
    RollbackMergeStep {
        region_id: source.id.0,
        epoch: Some(source.epoch.into()),
        frozen_index: frozen.0,
        target: Some(target.into()),
    }
}

fn a_merge_step_by_step<D: Disk>() {
    let mut world = leader_world::<D>();
    let command = try_prepare(&world, 1, 2).unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Done);
    let (frozen_source, merging) = world.local(1).merging().unwrap();
    let step = commit_step(&world.region(2), &frozen_source, merging.frozen_index);
    let command = merge::commit(&world.directory(), &world.local(2), &step, 1).unwrap();
    assert_eq!(world.apply(2, command).1, ApplyResponse::Done);
    assert_eq!(world.region(2).range, region(2, "", "t").range);
}

fn prepare_requires_healthy_adjacent_regions<D: Disk>() {
    let world = leader_world::<D>();
    assert!(
        matches!(try_prepare(&world, 1, 3), Err(MergeError::Rule { .. })),
        "the regions are not adjacent"
    );
    let old = Region { epoch: Epoch { conf_ver: 1, version: 0 }, ..(*world.region(2)).clone() };
    let step = prepare_step(&world.region(1), &old);
    let stale_target = merge::prepare(&world.directory(), &world.local(1), &step, 1);
    assert!(matches!(stale_target, Err(MergeError::NotReady { .. })), "{stale_target:?}");
    let step = prepare_step(&old, &world.region(1));
    let other = merge::prepare(&world.directory(), &world.local(2), &step, 1);
    assert!(matches!(other, Err(MergeError::Region(RegionError::EpochNotMatch { .. }))));

    // A replica lags, is silent, or has not responded in this term.
    let view = std::sync::Arc::clone(world.local(1).view());
    view.set_committed(LogIndex(5_000));
    assert!(matches!(try_prepare(&world, 1, 2), Err(MergeError::Rule { .. })));
    view.set_lowest_match(LogIndex(4_990));
    assert!(try_prepare(&world, 1, 2).is_ok());
    let silent = PeerProgress { unresponsive_since: Some(NOW), ..peer_progress(12, 5_000) };
    world.set_progress(1, (5_000, 5_000), vec![silent]);
    assert!(matches!(try_prepare(&world, 1, 2), Err(MergeError::Rule { .. })));
    view.set_replication(None);
    view.set_lowest_match(LogIndex(0));
    assert!(matches!(try_prepare(&world, 1, 2), Err(MergeError::NotReady { .. })));
    view.set_leader(Term(7), Some(PeerId(12)));
    let not_leader = try_prepare(&world, 1, 2);
    assert!(
        matches!(not_leader, Err(MergeError::Region(RegionError::NotLeader { .. }))),
        "{not_leader:?}"
    );
}

fn replicas_must_be_on_the_same_stores<D: Disk>() {
    let mut on_other_stores = region(2, "m", "t");
    on_other_stores.peers[2] = peer(2, 4);
    let world = World::<D>::on_disk(vec![region(1, "", "m"), on_other_stores]);
    for id in [1, 2] {
        world.lead(id);
        world.local(id).view().set_lowest_match(LogIndex(5));
    }
    let refused = try_prepare(&world, 1, 2).unwrap_err().to_string();
    assert!(refused.contains("same stores"), "{refused}");
}

fn one_merge_at_a_time_for_each_target<D: Disk>() {
    let mut world = leader_world::<D>();
    prepare(&mut world, 1, 2);
    let refused = try_prepare(&world, 3, 2).unwrap_err().to_string();
    assert!(refused.contains("waits to be merged into the target"), "{refused}");
    let refused = try_prepare(&world, 2, 3).unwrap_err().to_string();
    assert!(refused.contains("waits to be merged into it"), "{refused}");
}

fn commit_requires_a_local_source_frozen_for_this_target<D: Disk>() {
    let mut world = leader_world::<D>();
    let target = world.region(2);
    let commit = |world: &World<D>, step| {
        merge::commit(&world.directory(), &world.local(2), &step, 1).map(|_| ())
    };
    let step = commit_step(&target, &world.region(1), LogIndex(6));
    assert!(matches!(commit(&world, step), Err(MergeError::NotReady { .. })));
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let other = Region { range: region(1, "a", "m").range, ..frozen_source.clone() };
    for step in [
        commit_step(&target, &frozen_source, frozen.next()),
        commit_step(&target, &other, frozen),
        CommitMergeStep { source: None, ..commit_step(&target, &frozen_source, frozen) },
    ] {
        assert!(matches!(commit(&world, step), Err(MergeError::Rule { .. })));
    }
    // `CommitMerge` must wait while a replica of the target has no data, because that replica may
    // still get a snapshot from before the merge.
    let view = std::sync::Arc::clone(world.local(2).view());
    view.set_lowest_match(LogIndex(0));
    let step = || commit_step(&target, &frozen_source, frozen);
    assert!(matches!(commit(&world, step()), Err(MergeError::NotReady { .. })));
    view.set_lowest_match(LogIndex(5));
    assert_eq!(commit(&world, step()), Ok(()));
}

fn rollback_requires_proof_from_the_target<D: Disk>() {
    let mut world = leader_world::<D>();
    let (frozen_source, frozen) = prepare(&mut world, 1, 2);
    let rollback = |world: &World<D>, target: &Region| {
        let step = rollback_step(&frozen_source, frozen, target);
        merge::rollback(&world.local(1), &step, 1)
    };
    let target = (*world.region(2)).clone();
    assert!(
        matches!(rollback(&world, &target), Err(MergeError::Rule { .. })),
        "the target may still commit the merge"
    );
    let refuse = RefuseMergeStep { region_id: 2, epoch: Some(target.epoch.into()) };
    let command = merge::refuse(&world.local(2), &refuse, 1).unwrap();
    assert_eq!(world.apply(2, command).1, ApplyResponse::Done);
    assert!(merge::refuse(&world.local(2), &refuse, 1).is_err(), "the epoch has changed");
    let other = Region { id: world.region(3).id, ..(*world.region(2)).clone() };
    assert!(matches!(rollback(&world, &other), Err(MergeError::Rule { .. })));
    // Judging by its epoch, the target may have merged the source and split it off again.
    let mut newer_target = (*world.region(2)).clone();
    newer_target.epoch.version = frozen_source.epoch.version + 2;
    assert!(matches!(rollback(&world, &newer_target), Err(MergeError::Rule { .. })));
    let command = rollback(&world, &world.region(2)).unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Done);
    assert!(world.local(1).region().is_some());
}

fn frozen_source_is_reported_until_the_merge_ends<D: Disk>() {
    let mut world = leader_world::<D>();
    let directory = world.directory();
    let mut reporter = Reporter::new();
    reporter.report(&directory, NOW);
    let (_, frozen) = prepare(&mut world, 1, 2);
    let local = world.local(1);
    assert!(!reporter.has_sent(&local));
    let mut merging = || {
        let report = reporter.report(&directory, NOW).reports.remove(0);
        report.merging.map(|merging| (merging.target_id, merging.frozen_index, merging.everywhere))
    };
    assert_eq!(merging(), Some((2, frozen.0, false)));
    assert_eq!(merging(), Some((2, frozen.0, false)), "a pending merge is in every report");
    local.view().set_lowest_match(frozen);
    assert_eq!(merging(), Some((2, frozen.0, true)));
    assert!(reporter.has_sent(&local));
    world.split(2, vec![child(9, "p")]);
    let step = rollback_step(&local.merging().unwrap().0, frozen, &world.region(2));
    let command = merge::rollback(&local, &step, 1).unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Done);
    let report = reporter.report_one(&local, NOW).unwrap();
    assert_eq!(report.merging, None);
}
