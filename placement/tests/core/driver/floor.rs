//! Tests that a leader raises old data to the floor before it serves.

use quorate_engine::{Cf, Engine as _, MemoryEngine, Reader as _, WriteBatch};
use quorate_placement::core::driver::recovery::rebuild::SurvivingState;
use quorate_placement::core::driver::{DriverEffect, ExitReason, MembershipStatus, RefusalKind};
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::placement::{
    ChangeSettingsRequest, Quota, QuotaChange, QuotaKeys, QuotaUpdate, Setting, SettingsRequest,
};
use quorate_proto::wire::recovery::{ReplicaSurvey, StoreSurvey};
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::{TestMember, member};
use crate::support::store_join_request;

/// Returns a follower with the data of an older release, whose only store never reports.
fn follower_at(version: u32) -> TestMember {
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    let members = (1..=3).map(member).collect();
    let initialize =
        Command::Initialize { cluster_id: 9, members, initial_stores: 1, replicas: 3, version };
    node.state.apply(initialize);
    node.state.apply(Command::JoinStore(store_join_request(1)));
    node.state.apply(Command::Bootstrap);
    node
}

fn version(node: &TestMember) -> u32 {
    node.state.cluster().unwrap().version
}

fn keys() -> Option<QuotaKeys> {
    Some(QuotaKeys { prefix: "a".into(), ..QuotaKeys::default() })
}

/// Returns the command with which version 18 sets a quota.
fn old_quota() -> Command {
    let put = vec![Quota { keys: keys(), limit_bytes: 1_000, ..Quota::default() }];
    Command::UpdateQuotas(QuotaUpdate { put, ..QuotaUpdate::default() })
}

fn limits_live_data(node: &TestMember) -> bool {
    node.state.quotas().quotas[0].limits_live_data
}

#[test]
fn a_leader_raises_every_older_version_and_a_follower_none() {
    for old in 1..FLOOR_VERSION {
        let mut node = follower_at(old);
        node.advance(100);
        assert_eq!(version(&node), old);
        node.elect(6);
        assert_eq!(version(&node), FLOOR_VERSION);
        node.request(SettingsRequest {}).unwrap();
    }
}

#[test]
fn a_leader_serves_and_proposes_nothing_else_until_the_raise_is_applied() {
    let mut node = follower_at(5);
    node.log_stalled = true;
    node.elect(6);
    node.apply_pending();
    node.advance(100);
    let refusal = node.request(store_join_request(2)).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::Unavailable);
    let raise = Command::ChangeSettings(vec![("cluster_version".into(), "19".into())]);
    assert!(matches!(&node.pending_proposals[..], [(_, command)] if *command == raise));

    node.log_stalled = false;
    node.advance(100);
    node.request(store_join_request(2)).unwrap();
}

#[test]
fn the_entry_of_the_raise_converts_a_quota_that_was_unapplied_at_the_election() {
    let mut node = follower_at(18);
    node.log_stalled = true;
    node.elect(6);
    node.state.apply(old_quota());
    node.apply_pending();
    node.advance(100);
    let [(raise, _), (conversion, _)] = &node.pending_proposals[..] else {
        panic!("{:?}", node.pending_proposals);
    };
    assert_eq!(raise, conversion, "a crash could separate two entries");
    node.apply_pending();
    assert_eq!(version(&node), FLOOR_VERSION);
    assert!(limits_live_data(&node));
    assert_eq!(node.state.quotas().quotas[0].limit_bytes, 1_000);
}

#[test]
fn counting_old_versions_is_a_choice_from_the_floor_on() {
    let mut node = follower_at(18);
    node.elect(6);
    let quota =
        QuotaChange { keys: keys(), limit_bytes: 1_000, counts_old_versions: true, remove: false };
    node.change(quota).unwrap();
    node.elect(7);
    let raise =
        Setting { name: "cluster_version".into(), value: "20".into(), ..Setting::default() };
    node.change(ChangeSettingsRequest { settings: vec![raise] }).unwrap();
    assert!(!limits_live_data(&node));
}

#[test]
fn a_rule_that_misses_keys_does_not_block_the_raise_and_keeps_its_meaning() {
    let mut node = follower_at(17);
    let rule = r#"1 voter from "patients/" to "patients0""#;
    node.state.apply(Command::ChangeSettings(vec![("placement.rules".into(), rule.into())]));
    let rules = node.state.rules().unwrap();
    assert_eq!(rules.warnings().len(), 1);
    node.elect(6);
    assert_eq!(version(&node), FLOOR_VERSION);
    assert_eq!(node.state.rules().unwrap(), rules);
}

/// The oldest stores record no version. A region can have a number of voters that is not a valid
/// number of replicas.
#[test]
fn placement_that_is_rebuilt_from_old_stores_is_raised() {
    for (voters, replicas) in [(2, 1), (3, 3), (4, 3), (8, 7)] {
        let peer = |id| Peer { id: PeerId(10 + id), store: StoreId(id), role: Role::Voter };
        let region = Region {
            id: RegionId(10),
            range: KeyRange::default(),
            epoch: Epoch { conf_ver: 1, version: 1 },
            peers: (1..=voters).map(peer).collect(),
        };
        let replica = ReplicaSurvey { region: Some((&region).into()), ..ReplicaSurvey::default() };
        let survey = StoreSurvey {
            cluster_id: 9,
            store_id: 1,
            replicas: vec![replica],
            ..Default::default()
        };
        let rebuilt = SurvivingState::default().rebuild(&[survey], member(1)).unwrap();
        let engine = MemoryEngine::new();
        engine.write_synced(rebuilt.batch).unwrap();

        let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
        node.state = ClusterState::load(&engine).unwrap();
        assert_eq!(node.state.cluster().unwrap().replicas, replicas);
        node.elect(6);
        assert_eq!(version(&node), FLOOR_VERSION);
        assert!(node.state.settings().are_rules_lost());
    }
}

#[test]
fn the_raise_corrects_an_even_number_of_replicas() {
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    node.state.apply(Command::Initialize {
        cluster_id: 9,
        members: vec![member(1)],
        initial_stores: 1,
        replicas: 4,
        version: 18,
    });
    node.elect(6);
    assert_eq!(version(&node), FLOOR_VERSION);
    assert_eq!(node.state.cluster().unwrap().replicas, 3);
}

#[test]
fn a_leader_whose_settings_prevent_the_raise_exits_with_advice() {
    // No release accepts this value, so patch the record of a valid one.
    let mut node = TestMember::new(MembershipStatus::NoCheckNeeded, 0);
    let engine = MemoryEngine::new();
    let members = vec![member(1)];
    for command in [
        Command::Initialize { cluster_id: 9, members, initial_stores: 1, replicas: 3, version: 18 },
        Command::ChangeSettings(vec![("placement.levels".into(), "aa,ab".into())]),
    ] {
        engine.write_synced(node.state.apply(command).1).unwrap();
    }
    let mut record = engine.get(Cf::Data, b"settings").unwrap().unwrap().to_vec();
    let at = record.windows(3).position(|bytes| bytes == b",ab").unwrap();
    record[at + 2] = b'a';
    let mut batch = WriteBatch::new();
    batch.put(Cf::Data, &b"settings"[..], record);
    engine.write_synced(batch).unwrap();
    node.state = ClusterState::load(&engine).unwrap();

    node.elect(6);
    assert_eq!(version(&node), 18);
    let effects = node.take_effects();
    let Some(DriverEffect::Exit(ExitReason::BelowFloor(message))) = effects.last() else {
        panic!("{effects:?}");
    };
    assert!(message.contains("placement.levels") && message.contains("on 0.1.8"), "{message}");
}
