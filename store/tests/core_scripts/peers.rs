//! Tests of membership changes: how they are applied and persisted, and how a replica is removed.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::members::{GroupMember, Reconfigured};
use quorate_engine::{Cf, Engine, MemoryEngine, Reader, WriteBatch};
use quorate_proto::wire::placement::change_peers_step::Change as Step;
use quorate_proto::wire::placement::{EnterJoint, LeaveJoint};
use quorate_proto::{Epoch, NodeId, Peer, PeerId, Region, RegionId, Role, StoreId};
use quorate_store::core::background::peers::{PeersPlan, plan};
use quorate_store::core::format::command::{self, Stamp};
use quorate_store::core::format::keys;
use quorate_store::core::state::directory::RegionConflict;
use quorate_store::core::{Applier, ApplyResponse, PeerAdmission, RegionError, ReplicaState};

use super::world::{STORE, World, context, dump, peer_progress, region, stamp};

/// Parses a list such as `1 2d 4l` into peers of region `id`. Each item is a store id with an
/// optional role: `l` for learner, `i` for incoming voter, `d` for demoting voter.
fn peers(id: u64, list: &str) -> Vec<Peer> {
    let peer = |word: &str| {
        let digits = word.trim_end_matches(['l', 'i', 'd']);
        let store: u64 = digits.parse().unwrap();
        let role = match &word[digits.len()..] {
            "l" => Role::Learner,
            "i" => Role::IncomingVoter,
            "d" => Role::DemotingVoter,
            _ => Role::Voter,
        };
        Peer { id: PeerId(id * 10 + store), store: StoreId(store), role }
    };
    list.split(' ').map(peer).collect()
}

fn change(world: &World, id: u64, list: &str) -> Bytes {
    command::change_peers(stamp(&world.region(id), 7), &peers(id, list)).unwrap()
}

/// Applies a membership change and returns the configurations that are passed to Raft.
fn apply(world: &mut World, id: u64, list: &str) -> Vec<Reconfigured> {
    let command = change(world, id, list);
    let (outcome, result) = world.apply(id, command);
    assert_eq!(result, ApplyResponse::Done, "{list}");
    outcome.reconfigured
}

/// Returns a store whose replica of region 1 has been demoted from voter to learner.
fn demoted() -> World {
    let mut world = World::new(vec![region(1, "", "m"), region(2, "m", "")]);
    world.put(1, "a", "1");
    world.put(2, "n", "2");
    for list in ["1 2 3 4l", "1d 2 3 4i", "1l 2 3 4"] {
        apply(&mut world, 1, list);
    }
    world
}

/// Returns the key of one Raft log entry of a region.
fn log_entry_key(id: u64) -> (Cf, Vec<u8>) {
    let mut key = id.to_be_bytes().to_vec();
    key.extend_from_slice(&[3, 0, 0, 0, 0, 0, 0, 0, 9]);
    (Cf::Raft, key)
}

fn write_log_entry(engine: &MemoryEngine, id: u64) {
    let mut batch = WriteBatch::new();
    let (cf, key) = log_entry_key(id);
    batch.put(cf, key, "entry");
    engine.write_synced(batch).unwrap();
}

fn has_log(engine: &MemoryEngine, id: u64) -> bool {
    let (cf, key) = log_entry_key(id);
    engine.get(cf, &key).unwrap().is_some()
}

#[test]
fn change_bumps_the_epoch_and_is_passed_to_raft() {
    let mut world = World::new(vec![region(1, "", "")]);
    let before = world.admitted(1);
    let reconfigured = apply(&mut world, 1, "1 2 3 4l");
    let member =
        |peer: Peer| GroupMember { peer: peer.id, node: NodeId(peer.store.0), role: peer.role };
    let members: Vec<GroupMember> = peers(1, "1 2 3 4l").into_iter().map(member).collect();
    assert_eq!(reconfigured, [Reconfigured { group: RegionId(1), members }]);

    let after = world.region(1);
    assert_eq!(after.epoch, Epoch { conf_ver: 2, version: 1 });
    assert_eq!(after.peers, peers(1, "1 2 3 4l"));
    assert!(!before.is_unchanged(), "an AdmittedRegion from before the change must be stale");
    world.restart();
    assert_eq!(world.region(1), after);
    assert_eq!(world.put(1, "a", "1"), ApplyResponse::Done);
}

#[test]
fn leaving_a_joint_configuration_survives_a_power_loss() {
    let world = demoted();
    let after_leave = world.region(1);
    assert_eq!(world.crash(0).region(1), after_leave);
}

#[test]
fn stale_or_invalid_change_changes_nothing() {
    let mut world = World::new(vec![region(1, "", "")]);
    let duplicate = change(&world, 1, "1 2 3 4l");
    apply(&mut world, 1, "1 2 3 4l");
    let (outcome, result) = world.apply(1, duplicate);
    assert!(outcome.reconfigured.is_empty());
    let current = vec![world.region(1)];
    assert_eq!(result, ApplyResponse::Refused(RegionError::EpochNotMatch { current }));

    for (list, rule) in [
        ("1 2 3 4i", "4 voters"),
        ("1 2 3 4", "must be a single step"),
        ("1 2 4l", "demote it before"),
        ("1 2 3 4l 5i", "must join as a learner"),
    ] {
        let command = change(&world, 1, list);
        let (outcome, result) = world.apply(1, command);
        assert!(outcome.reconfigured.is_empty());
        let ApplyResponse::Refused(refused) = result else { panic!("{result:?}") };
        assert!(refused.to_string().contains(rule), "{refused}");
    }
    let wrong_version = Stamp { version: 2, ..stamp(&world.region(1), 0) };
    let command = command::change_peers(wrong_version, &peers(1, "1 2 3")).unwrap();
    assert!(matches!(world.apply(1, command).1, ApplyResponse::Refused(_)));
    assert_eq!(world.region(1).epoch, Epoch { conf_ver: 2, version: 1 });
}

#[test]
fn entry_type_must_match_whether_the_command_changes_members() {
    let mut world = World::new(vec![region(1, "", "")]);
    let put = command::put(stamp(&world.region(1), 7), b"a", b"1").unwrap();
    for (data, changes_members) in [(change(&world, 1, "1 2 3 4l"), false), (put, true)] {
        let mut task = world.task(1, &[data]);
        task.entries[0].changes_members = changes_members;
        let (outcome, results) = world.try_apply(vec![task]);
        assert!(outcome.unwrap().reconfigured.is_empty());
        let refused = match &results[0].response {
            ApplyResponse::Refused(refused @ RegionError::BadPeers { .. }) => refused.to_string(),
            other => panic!("{other:?}"),
        };
        assert!(refused.contains("Raft"), "{refused}");
    }
    assert_eq!(world.region(1).epoch.conf_ver, 1);
    assert_eq!(world.get("a"), None);
}

#[test]
fn leadership_is_not_transferred_to_a_peer_being_demoted() {
    let mut world = World::new(vec![Region { peers: peers(1, "1 2 3 4 5"), ..region(1, "", "") }]);
    world.lead(1);
    let step = |promote: &[u64], demote: &[u64]| {
        let (promote, demote) = (promote.to_vec(), demote.to_vec());
        Step::EnterJoint(EnterJoint { promote, demote })
    };
    let set_match_indexes = |world: &World, list: &[(u64, u64)]| {
        let peers = list.iter().map(|(peer, at)| peer_progress(*peer, *at)).collect();
        world.set_progress(1, (100, 100), peers);
    };
    // The most up-to-date follower is being demoted too.
    set_match_indexes(&world, &[(12, 100), (13, 90), (14, 95), (15, 80)]);
    let planned = plan(&world.admitted(1), &step(&[], &[11, 12]), 7);
    assert_eq!(planned, Ok(PeersPlan::TransferLeader(StoreId(4))));
    // A learner that is about to be promoted is not a candidate either.
    apply(&mut world, 1, "1 2 3 4 5 6l");
    world.lead(1);
    set_match_indexes(&world, &[(12, 90), (13, 90), (14, 95), (15, 80), (16, 100)]);
    let planned = plan(&world.admitted(1), &step(&[16], &[11]), 7);
    assert_eq!(planned, Ok(PeersPlan::TransferLeader(StoreId(4))));
}

#[test]
fn the_only_voter_enters_the_joint_configuration_that_demotes_it_and_does_not_leave_it() {
    let mut world = World::new(vec![Region { peers: peers(1, "1"), ..region(1, "", "") }]);
    apply(&mut world, 1, "1 4l");
    world.lead(1);
    let step = Step::EnterJoint(EnterJoint { promote: vec![14], demote: vec![11] });
    let planned = plan(&world.admitted(1), &step, 7);
    let Ok(PeersPlan::Change { members, .. }) = planned else { panic!("{planned:?}") };
    let roles: Vec<Role> = members.iter().map(|member| member.role).collect();
    assert_eq!(roles, [Role::DemotingVoter, Role::IncomingVoter]);
    // Only the incoming voter can lead afterwards, so it gets leadership and leaves the joint
    // state.
    apply(&mut world, 1, "1d 4i");
    world.lead(1);
    let leave = Step::LeaveJoint(LeaveJoint {});
    assert_eq!(plan(&world.admitted(1), &leave, 7), Ok(PeersPlan::TransferLeader(StoreId(4))));
    // The only voter cannot be demoted without a replacement.
    let world = World::new(vec![Region { peers: peers(1, "1"), ..region(1, "", "") }]);
    world.lead(1);
    let step = Step::EnterJoint(EnterJoint { promote: vec![], demote: vec![11] });
    let refused = plan(&world.admitted(1), &step, 7).unwrap_err().to_string();
    assert!(refused.contains("0 voters"), "{refused}");
}

#[test]
fn clients_need_not_know_the_newest_members() {
    let mut world = World::new(vec![region(1, "", "")]);
    let old = context(&world.region(1));
    apply(&mut world, 1, "1 2 3 4l");
    apply(&mut world, 1, "1 2d 3 4i");
    assert!(world.directory().admit(&old).is_ok());
    let command = command::put(stamp(&region(1, "", ""), 0), b"a", b"1").unwrap();
    assert_eq!(world.apply(1, command).1, ApplyResponse::Done, "proposed before the change");
}

#[test]
fn split_children_inherit_peer_roles() {
    let mut world = World::new(vec![region(1, "", "")]);
    apply(&mut world, 1, "1 2 3 4l");
    apply(&mut world, 1, "1 2d 3 4i");
    let split = |key: &str, stores: [u64; 4]| quorate_proto::wire::command::SplitTo {
        key: Bytes::copy_from_slice(key.as_bytes()),
        region_id: 9,
        peer_ids: stores.map(|store| 90 + store).to_vec(),
    };
    let (outcome, result) = world.split(1, vec![split("g", [1, 2, 3, 4])]);
    assert_eq!(result, ApplyResponse::Done);
    assert_eq!(world.region(9).peers, peers(9, "1 2d 3 4i"));
    let roles: Vec<Role> = outcome.created[0].members.iter().map(|member| member.role).collect();
    assert_eq!(
        roles,
        [Role::Voter, Role::DemotingVoter, Role::Voter, Role::IncomingVoter],
        "the new region starts in the joint configuration"
    );
    apply(&mut world, 9, "1 2l 3 4");
    apply(&mut world, 1, "1 2l 3 4");
}

#[test]
fn replica_that_applies_its_own_removal_stops_serving_and_is_destroyed() {
    let mut world = demoted();
    write_log_entry(&world.engine, 1);
    write_log_entry(&world.engine, 2);
    let known = context(&world.region(1));
    let local = world.local(1);
    // Later entries of the same task are not applied.
    let put = command::put(stamp(&world.region(1), 0), b"b", b"1").unwrap();
    let entries = [change(&world, 1, "2 3 4"), put];
    let task = world.task(1, &entries);
    let (outcome, results) = world.try_apply(vec![task]);
    let outcome = outcome.unwrap();
    assert!(outcome.reconfigured[0].members.iter().all(|member| member.peer != PeerId(11)));
    assert_eq!(results[0].response, ApplyResponse::Done);
    assert_eq!(results[1].response, ApplyResponse::Undetermined);
    assert_eq!(world.get("b"), None);

    // It serves no requests, and cannot be replaced while its data exists.
    let directory = world.directory();
    assert!(matches!(&*local.state(), ReplicaState::Removing(_)));
    let id = RegionId(1);
    assert_eq!(directory.admit(&known).unwrap_err(), RegionError::RegionNotFound(id));
    let mut rejoined = region(1, "", "m");
    rejoined.epoch.conf_ver = 9;
    rejoined.peers[0].id = PeerId(19);
    assert!(matches!(directory.admit_peer(&rejoined, PeerId(19)), PeerAdmission::Refuse(_)));
    let other = region(7, "b", "c");
    assert!(matches!(directory.admit_peer(&other, PeerId(71)), PeerAdmission::Hold));
    let snapshot = directory.admit_snapshot(Arc::new(rejoined.clone()), &[], PeerId(11));
    assert_eq!(snapshot, Err(RegionConflict::Removed { region: id, peer: PeerId(11) }));
    assert!(world.applier.snapshot(id).unwrap().is_none());

    world.applier.destroy(id).unwrap();
    assert_eq!(world.keys(), ["n"], "the neighbour's data stays");
    assert!(!has_log(&world.engine, 1) && has_log(&world.engine, 2));
    assert!(directory.get(id).is_none());

    // The old replica can never be recreated, even after a restart, but a new one can.
    for _ in 0..2 {
        let old = world.directory().admit_peer(&region(1, "", "m"), PeerId(11));
        assert!(matches!(old, PeerAdmission::Refuse(RegionConflict::Removed { .. })), "{old:?}");
        world.restart();
    }
    let new = world.directory().admit_peer(&rejoined, PeerId(19));
    let PeerAdmission::Create(group) = new else { panic!("{new:?}") };
    assert!(group.members.is_empty() && group.peer == PeerId(19));
}

#[test]
fn replica_removal_is_atomic_across_crashes() {
    let (mut kept_count, mut removed_count) = (0, 0);
    for keep in 0..4 {
        // Crash before or after its data is destroyed.
        for destroys in [false, true] {
            let mut world = demoted();
            write_log_entry(&world.engine, 1);
            apply(&mut world, 1, "2 3 4");
            if destroys {
                world.applier.destroy(RegionId(1)).unwrap();
            }
            let engine = world.engine;
            let crashed = engine.crash(|_| keep);
            let (applier, groups) = Applier::recover(Arc::new(crashed.clone()), STORE).unwrap();
            let hosted = groups.iter().any(|group| group.group == RegionId(1));
            assert_eq!(hosted, applier.directory().get(RegionId(1)).is_some());
            assert_eq!(hosted, has_log(&crashed, 1));
            assert_eq!(hosted, crashed.get(Cf::Data, b"a").unwrap().is_some());
            assert_eq!(
                crashed.get(Cf::Meta, &keys::apply_state(RegionId(1))).unwrap().is_some(),
                hosted
            );
            assert!(crashed.get(Cf::Data, b"n").unwrap().is_some());
            match hosted {
                true => kept_count += 1,
                false => removed_count += 1,
            }
            // The recovered state is durable.
            let before = dump(&crashed, Cf::Meta);
            assert_eq!(dump(&crashed.crash(|_| 0), Cf::Meta), before);
        }
    }
    assert!(
        kept_count > 0 && removed_count > 4,
        "the replica was kept in {kept_count} crashes and removed in {removed_count}"
    );
}

#[test]
fn a_replica_that_waits_for_its_snapshot_can_be_removed_as_well() {
    let mut world = World::new(vec![region(2, "m", "")]);
    let directory = world.directory();
    let PeerAdmission::Create(_) = directory.admit_peer(&region(1, "", "m"), PeerId(11)) else {
        panic!()
    };
    write_log_entry(&world.engine, 1);
    assert_eq!(directory.hosted().len(), 2);
    world.applier.destroy(RegionId(1)).unwrap();
    assert!(!has_log(&world.engine, 1));
    assert_eq!(directory.hosted().len(), 1);
    world.restart();
    let old = world.directory().admit_peer(&region(1, "", "m"), PeerId(11));
    assert!(matches!(old, PeerAdmission::Refuse(RegionConflict::Removed { .. })));
}

#[test]
fn a_snapshot_carries_a_joint_configuration() {
    let mut world = World::new(vec![region(1, "", "")]);
    apply(&mut world, 1, "1 2 3 4l");
    apply(&mut world, 1, "1 2d 3 4i");
    let source = world.applier.snapshot(RegionId(1)).unwrap().unwrap();
    let roles: Vec<Role> = source.members.iter().map(|member| member.role).collect();
    assert_eq!(roles, [Role::Voter, Role::DemotingVoter, Role::Voter, Role::IncomingVoter]);
    let described =
        quorate_store::core::replica::snapshot::parse_state(source.state).unwrap().region;
    assert_eq!(described, Region::clone(&world.region(1)));
}
