//! Tests of stale reads: how a replica bounds its staleness, and which reads it then serves.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::liveness::QuiescenceProof;
use quorate_consensus::liveness::quiescence::QuiescentPeriod;
use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, PeerId, RegionId, Term};
use quorate_store::core::{AdmittedRead, ConfirmError, ReadMode, RegionError, StaleClock};

use super::world::{World, child, context, peer, region};

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn millis(number: u64) -> Duration {
    Duration::from_millis(number)
}

/// Returns a follower of `r1`, which covers all keys and is led by store 2. Placement's clock is
/// 100,000 ms ahead of the local one.
fn world() -> World {
    let mut world = World::new(vec![region(1, "", "")]);
    world.put(1, "a", "1");
    world.local(1).view().set_leader(Term(6), Some(peer(1, 2).id));
    world
}

/// Admits a stale read at `now` with a maximum staleness of `bound`, both in milliseconds.
fn admit(world: &World, now: u64, bound: u64) -> Result<AdmittedRead, RegionError> {
    read_with_proof(world, now, bound, &|_| None)
}

fn read_with_proof(
    world: &World,
    now: u64,
    bound: u64,
    quiescence_proof: &dyn Fn(QuiescentPeriod) -> Option<QuiescenceProof>,
) -> Result<AdmittedRead, RegionError> {
    let clock = StaleClock { now: at(now), latest_ms: 100_000 + now, quiescence_proof };
    world.read_path().admit_stale(&context(&world.region(1)), millis(bound), &clock)
}

fn too_old(fresh_ms: u64) -> RegionError {
    RegionError::DataIsNotReady { region: RegionId(1), peer: PeerId(11), fresh_ms }
}

#[test]
fn replica_with_unknown_staleness_serves_nothing() {
    let world = world();
    assert_eq!(admit(&world, 1_000, 1_000_000).unwrap_err(), too_old(0));
    world.local(1).view().set_closed_timestamp(101_000, at(1_000));
    let clock = StaleClock { now: at(1_000), latest_ms: 0, quiescence_proof: &|_| None };
    let refused = world.read_path().admit_stale(&context(&world.region(1)), millis(9_999), &clock);
    assert_eq!(refused.unwrap_err(), too_old(0), "placement's clock is not known");
    let wire = too_old(101_000).to_wire().data_is_not_ready.unwrap();
    assert_eq!((wire.region_id, wire.peer_id, wire.safe_ts >> 18), (1, 11, 101_000));
}

#[test]
fn read_is_served_within_its_staleness_bound() {
    let world = world();
    // At 1.0 s, the replica receives a closed timestamp of 0.9 s.
    world.local(1).view().set_closed_timestamp(100_900, at(1_000));
    let permit = admit(&world, 1_200, 300).unwrap();
    let value = world.read_path().get(&permit, b"a", ReadMode::Blocking).unwrap();
    assert_eq!(value.unwrap(), "1");
    assert_eq!(world.read_path().confirm(&permit, at(1_200)), Ok(()));
    assert_eq!(admit(&world, 1_200, 299).unwrap_err(), too_old(100_900));
    // The bound must also hold at the time of the response.
    let permit = admit(&world, 1_200, 400).unwrap();
    assert_eq!(world.read_path().confirm(&permit, at(1_300)), Ok(()));
    let late = world.read_path().confirm(&permit, at(1_301));
    assert_eq!(late, Err(ConfirmError::Region(too_old(0))));
}

#[test]
fn placement_clock_jump_does_not_reduce_staleness() {
    let world = world();
    // Placement's clock has jumped by an hour. The leader's store knows that, but this one does
    // not.
    world.local(1).view().set_closed_timestamp(3_700_900, at(1_000));
    assert!(admit(&world, 1_500, 500).is_ok());
    let refused = admit(&world, 1_501, 500).unwrap_err();
    assert_eq!(refused, too_old(3_700_900), "the bound has passed by the local clock");
}

#[test]
fn older_closed_timestamp_is_ignored() {
    let world = world();
    let view = Arc::clone(world.local(1).view());
    view.set_closed_timestamp(100_900, at(1_000));
    view.set_closed_timestamp(100_500, at(2_000));
    assert_eq!(admit(&world, 2_000, 1_000).unwrap_err(), too_old(100_900));
}

#[test]
fn liveness_heartbeats_bound_the_staleness_of_a_quiescent_group() {
    let world = world();
    let view = Arc::clone(world.local(1).view());
    view.set_closed_timestamp(100_900, at(1_000));
    let quiesced = QuiescentPeriod { leader: NodeId(2), since: 7, until: u64::MAX };
    view.set_quiesced(quiesced);
    assert!(view.is_quiescent());
    // A minute later, liveness heartbeats show that stores 2 and 3 confirmed the leader at 60.8 s
    // and 60.7 s; this store is not listed.
    let heartbeats = |request: QuiescentPeriod| {
        assert_eq!(request.leader, NodeId(2));
        if !request.covers_round(50) {
            return None;
        }
        let times = vec![(NodeId(2), 160_800), (NodeId(3), 160_700)];
        Some(QuiescenceProof { times, received_at: at(60_850) })
    };
    assert!(read_with_proof(&world, 61_000, 300, &heartbeats).is_ok());
    assert_eq!(read_with_proof(&world, 61_000, 299, &heartbeats).unwrap_err(), too_old(160_700));
    // One voter of three is not a majority.
    let one_voter_proof =
        |_| Some(QuiescenceProof { times: vec![(NodeId(2), 160_800)], received_at: at(60_850) });
    assert_eq!(
        read_with_proof(&world, 61_000, 300, &one_voter_proof).unwrap_err(),
        too_old(100_900)
    );
    // A confirmation counts only if the group was still quiescent when it was made.
    view.set_quiesced(QuiescentPeriod { until: 51, ..quiesced });
    assert!(!view.is_quiescent());
    assert!(read_with_proof(&world, 61_000, 300, &heartbeats).is_ok());
    view.set_quiesced(QuiescentPeriod { until: 50, ..quiesced });
    assert_eq!(read_with_proof(&world, 61_000, 300, &heartbeats).unwrap_err(), too_old(100_900));
}

#[test]
fn concurrent_split_invalidates_a_stale_read() {
    let mut world = world();
    world.local(1).view().set_closed_timestamp(100_900, at(1_000));
    let old = context(&world.region(1));
    let permit = admit(&world, 1_000, 500).unwrap();
    world.split(1, vec![child(2, "m")]);
    let reads = world.read_path();
    let Err(ConfirmError::Region(changed)) = reads.confirm(&permit, at(1_000)) else {
        panic!("expected a region error after the split")
    };
    assert!(matches!(changed, RegionError::EpochNotMatch { .. }));
    let clock = StaleClock { now: at(1_000), latest_ms: 101_000, quiescence_proof: &|_| None };
    let refused = reads.admit_stale(&old, millis(500), &clock).unwrap_err();
    assert!(matches!(refused, RegionError::EpochNotMatch { .. }));
    // The new region has no closed timestamp yet.
    let split_off = context(&world.region(2));
    let refused = reads.admit_stale(&split_off, millis(500), &clock).unwrap_err();
    assert!(matches!(refused, RegionError::DataIsNotReady { fresh_ms: 0, .. }));
}
