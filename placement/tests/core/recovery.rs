//! Tests of the unsafe recovery planner: single-region scenarios, and random histories.

use quorate_placement::core::driver::recovery::{RecoveryRefusal, check, plan};
use quorate_proto::wire::recovery::{PrepareResponse, RecoveryPlan, ReplicaSurvey, StoreSurvey};
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Builds a region with one letter of `roles` per store: Voter, Learner, Incoming, Demoting or `-`.
fn region(id: u64, (start, end): (&str, &str), version: u64, roles: &str) -> Region {
    let peer = |(store, letter)| {
        let roles = [Role::Voter, Role::Learner, Role::IncomingVoter, Role::DemotingVoter];
        let role = roles["VLID".find::<char>(letter)?];
        Some(Peer { id: PeerId(id * 10 + store), store: StoreId(store), role })
    };
    Region {
        id: RegionId(id),
        range: KeyRange::new(start.to_owned(), end.to_owned()),
        epoch: Epoch { conf_ver: 1, version },
        peers: (1..).zip(roles.chars()).filter_map(peer).collect(),
    }
}

/// Builds a store's survey (its report to the recovery planner): its replicas, each with its last
/// log term and index.
fn store(store_id: u64, replicas: &[(&Region, (u64, u64))]) -> StoreSurvey {
    let replica = |&(region, (last_term, last_index)): &(&Region, _)| ReplicaSurvey {
        region: Some(region.into()),
        peer_id: region.id.0 * 10 + store_id,
        last_term,
        last_index,
        ..Default::default()
    };
    StoreSurvey { store_id, replicas: replicas.iter().map(replica).collect(), ..Default::default() }
}

fn placement_state() -> PrepareResponse {
    PrepareResponse { first_id: 10_000, ..Default::default() }
}

fn describe_plan(surveys: &[StoreSurvey]) -> String {
    let ranges = plan(&placement_state(), surveys).unwrap().ranges.into_iter().map(|range| {
        let from =
            range.survivor.as_ref().map(|it| format!("{}/{}", it.region_id(), range.store()));
        let mark = if range.outdated { " outdated" } else { "" };
        format!("{} {}{mark}", range.keys(), from.as_deref().unwrap_or("empty"))
    });
    ranges.collect::<Vec<_>>().join("; ")
}

const ALL: (&str, &str) = ("", "");

#[test]
fn survivors_rank_by_last_term_then_last_index_including_learners() {
    let r1 = region(1, ALL, 1, "VLVV");
    assert_eq!(
        describe_plan(&[store(1, &[(&r1, (6, 90))]), store(2, &[(&r1, (7, 20))])]),
        "[, ∞) r1/s2"
    );
    assert_eq!(
        describe_plan(&[store(1, &[(&r1, (7, 21))]), store(2, &[(&r1, (7, 20))])]),
        "[, ∞) r1/s1"
    );
}

#[test]
fn a_quorum_needs_obtainable_votes_in_the_old_and_the_new_configuration() {
    let plan_for = |one: &str, other: &str, index| {
        let (one, other) = (region(1, ALL, 1, one), region(1, ALL, 1, other));
        describe_plan(&[store(1, &[(&one, (6, 9))]), store(2, &[(&other, (6, index))])])
    };
    assert_eq!(plan_for("VVDI", "VVDI", 9), "");
    assert_eq!(plan_for("VDVI", "VDVI", 9), "[, ∞) r1/s1");
    assert_eq!(plan_for("VIVD", "VIVD", 9), "[, ∞) r1/s1");
    // The first replica needs a vote that it can never get.
    assert_eq!(plan_for("VVVL", "LVVV", 11), "[, ∞) r1/s2");
    // A voter without data is created on its first Raft message.
    assert_eq!(
        describe_plan(&[store(1, &[(&region(1, ALL, 1, "VVV"), (6, 9))]), store(2, &[])]),
        ""
    );
}

#[test]
fn a_replica_that_missed_a_split_is_used_as_a_last_resort() {
    let (before, after) = (region(1, ALL, 1, "VVVVV"), region(1, ("m", ""), 2, "VVVVV"));
    let (behind, ahead) = (store(1, &[(&before, (6, 9))]), store(2, &[(&after, (6, 30))]));
    assert_eq!(describe_plan(std::slice::from_ref(&ahead)), "[, m) empty; [m, ∞) r1/s2");
    assert_eq!(describe_plan(&[behind, ahead]), "[, m) r1/s1 outdated; [m, ∞) r1/s2");
}

#[test]
fn a_logged_merge_takes_precedence_over_its_frozen_source() {
    let (source, target) =
        (region(2, ("", "m"), 70_000, "VVVVV"), region(1, ("m", ""), 2, "VVVVV"));
    let mut surveys = [
        store(1, &[(&source, (6, 12)), (&target, (6, 20))]),
        store(2, &[(&source, (6, 11)), (&target, (6, 25))]),
    ];
    assert_eq!(describe_plan(&surveys), "[, m) r2/s1; [m, ∞) r1/s2");
    surveys[1].replicas[1].pending_merges.push((&source).into());
    assert_eq!(describe_plan(&surveys), "[, ∞) r1/s2");
}

#[test]
fn a_merge_source_is_recovered_with_its_target_or_kept_for_a_live_target() {
    let (source, target) = (region(2, ("", "m"), 70_000, "VLL"), region(1, ("m", ""), 2, "VVV"));
    let mut alone = store(1, &[(&source, (6, 12)), (&target, (6, 20))]);
    alone.replicas[0].merge_target = 1;
    assert_eq!(describe_plan(&[alone]), "[, m) r2/s1; [m, ∞) r1/s1");

    let (source, merged) = (region(2, ("", "m"), 70_000, "VVV"), region(1, ALL, 70_001, "VVV"));
    let mut surveys =
        [store(1, &[(&source, (6, 12)), (&target, (6, 20))]), store(2, &[(&merged, (6, 21))])];
    surveys[1].replicas[0].merged_regions.push(2);
    assert_eq!(plan(&placement_state(), &surveys).unwrap().orders, []);
}

#[test]
fn a_plan_is_refused_once_a_log_has_grown_or_the_majority_is_back() {
    let r1 = region(1, ALL, 1, "VVV");
    let at = |id, index| store(id, &[(&r1, (6, index))]);
    let planned = plan(&placement_state(), &[at(1, 9)]).unwrap();
    let changed = Err(RecoveryRefusal::Changed(RegionId(1), StoreId(1)));
    assert_eq!(check(&planned, &placement_state(), &[at(1, 9)]), Ok(()));
    assert_eq!(check(&planned, &placement_state(), &[at(1, 10)]), changed);
    assert_eq!(check(&planned, &placement_state(), &[at(1, 9), at(2, 9)]), changed);
    assert_eq!(
        check(&planned, &placement_state(), &[at(2, 9)]),
        Err(RecoveryRefusal::Gone(StoreId(1)))
    );
}

/// Splits, merges and moves regions at random. Each of two surviving stores reports its replicas at
/// a random time.
fn survivors(rng: &mut SmallRng) -> Vec<StoreSurvey> {
    let all = ["VVV", "V-VV", "-VVV", "LVVV", "LLVVV", "--VVV", "VDVI", "VVVVV"];
    let mut regions = vec![region(1, ALL, 1, all[rng.random_range(0..all.len())])];
    let (mut surveys, survey_times) =
        (Vec::new(), [rng.random_range(2..30), rng.random_range(20..30)]);
    for now in 2..30 {
        let (at, roles) = (rng.random_range(0..regions.len()), all[rng.random_range(0..all.len())]);
        let (old, key) = (regions[at].clone(), vec![rng.random_range(b'b'..=b'z')]);
        match rng.random_range(0..4) {
            0 if at > 0 => {
                let source = regions.remove(at - 1);
                (regions[at - 1].range.start, regions[at - 1].epoch.version) =
                    (source.range.start, now);
            }
            1 => regions[at].peers = region(old.id.0, ALL, 0, roles).peers,
            _ if old.range.can_split_at(&key) => {
                (regions[at].range.start, regions[at].epoch.version) = (key.clone().into(), now);
                let range = KeyRange::new(old.range.start, key);
                regions.insert(at, Region { range, ..region(now, ALL, now, roles) });
            }
            _ => {}
        }
        for (id, _) in (1..).zip(survey_times).filter(|(_, moment)| *moment == now) {
            let hosted = regions.iter().filter(|region| region.peer_on(StoreId(id)).is_some());
            let hosted: Vec<_> = hosted.map(|it| (it, (now, rng.random_range(5..99)))).collect();
            surveys.push(store(id, &hosted));
        }
    }
    surveys
}

/// Returns the replicas that hold `key`, newest last.
fn holders(surveys: &[StoreSurvey], key: &[u8]) -> Vec<(Region, ReplicaSurvey)> {
    let replicas = surveys.iter().flat_map(|survey| survey.replicas.clone());
    let all = replicas.map(|it| (Region::try_from(it.region.clone().unwrap()).unwrap(), it));
    let mut all: Vec<_> = all.filter(|(region, _)| region.range.contains(key)).collect();
    all.sort_by_key(|(region, replica)| (region.epoch.version, replica.log_end()));
    all
}

/// Executes the plan, checking it after each store's `RecoveryOrder`, and returns the resulting
/// surveys.
fn execute_plan(
    planned: &RecoveryPlan,
    mut surveys: Vec<StoreSurvey>,
    seed: u64,
) -> Vec<StoreSurvey> {
    for order in &planned.orders {
        let store = surveys.iter_mut().find(|it| it.store_id == order.store_id).unwrap();
        store.replicas.retain(|replica| !order.retire.contains(replica));
        store.tombstones.extend(&order.bar);
        store.tombstones.extend(order.retire.iter().map(|it| {
            quorate_proto::wire::recovery::ReplicaId {
                region_id: it.region_id().0,
                peer_id: it.peer_id,
            }
        }));
        store.replicas.extend(order.create.iter().map(|new| ReplicaSurvey {
            peer_id: new.peers[0].id,
            region: Some(new.clone()),
            ..Default::default()
        }));
        assert_eq!(check(planned, &placement_state(), &surveys), Ok(()), "seed {seed}");
    }
    surveys
}

#[test]
fn every_key_ends_in_one_region_that_can_serve_with_its_newest_data() {
    let (mut plans, mut holes, mut kept) = (0, 0, 0);
    for seed in 0..2_000 {
        let before = survivors(&mut SmallRng::seed_from_u64(seed));
        let planned = match plan(&placement_state(), &before) {
            Err(RecoveryRefusal::Unsettled(..)) => continue,
            planned => planned.unwrap(),
        };
        plans += 1;
        let after = execute_plan(&planned, before.clone(), seed);
        assert_eq!(plan(&placement_state(), &after).unwrap().orders, [], "seed {seed}");
        for key in (b'a'..=b'z').map(|letter| [letter]) {
            let (newest_before, mut holders_after) =
                (holders(&before, &key).pop(), holders(&after, &key));
            let (current, _) = holders_after
                .pop()
                .unwrap_or_else(|| panic!("seed {seed}: no replica has {key:?}"));
            let Some(range) = planned.ranges.iter().find(|range| range.keys().contains(&key))
            else {
                kept += 1;
                assert_eq!(Some(current), newest_before.map(|(region, _)| region), "seed {seed}");
                continue;
            };
            assert_eq!(
                (current.id, current.voters(), holders_after.len()),
                (range.region_id(), (1, 1), 0),
                "seed {seed}"
            );
            assert!(
                newest_before.iter().all(|(old, _)| old.epoch.version < current.epoch.version),
                "seed {seed}"
            );
            let region_and_log_end = |it: &ReplicaSurvey| (it.region_id(), it.log_end());
            assert_eq!(
                range.survivor.as_ref().map(region_and_log_end),
                newest_before.map(|it| region_and_log_end(&it.1)),
                "seed {seed}"
            );
            holes += u64::from(range.survivor.is_none());
        }
    }
    assert!(
        plans > 1_000 && holes > 100 && kept > 100,
        "too few cases: {plans} plans, {holes} keys without a survivor, {kept} unaffected keys"
    );
}
