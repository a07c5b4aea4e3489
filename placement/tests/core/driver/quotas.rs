//! Tests of the size that a quota limits, across an upgrade.

use prost::Message as _;
use quorate_placement::core::driver::MembershipStatus;
use quorate_placement::core::driver::requests::upgrade::ConvertQuotas;
use quorate_placement::core::replicated::command::Command;
use quorate_proto::wire::placement::{
    ChangeSettingsRequest, Quota, QuotaChange, QuotaKeys, QuotaUpdate, Setting,
};

use super::TestMember;

fn set_quota(node: &mut TestMember, counts_old_versions: bool) {
    let keys = Some(QuotaKeys { prefix: "a".into(), ..QuotaKeys::default() });
    let change = QuotaChange { keys, limit_bytes: 1_000, counts_old_versions, remove: false };
    node.change(change).unwrap();
}

fn raise_version(node: &mut TestMember, version: &str) {
    let version =
        Setting { name: "cluster_version".into(), value: version.into(), ..Setting::default() };
    node.change(ChangeSettingsRequest { settings: vec![version] }).unwrap();
}

fn limits_live_data(node: &TestMember) -> bool {
    node.state.quotas().quotas[0].limits_live_data
}

/// Returns the leader of a cluster at version 18 with one quota.
fn leader_with_old_quota() -> TestMember {
    let mut node = TestMember::of_version(18, MembershipStatus::NoCheckNeeded, 0);
    node.elect(6);
    set_quota(&mut node, false);
    node.request(ConvertQuotas).unwrap();
    assert!(!limits_live_data(&node));
    node
}

#[test]
fn the_raise_from_version_18_to_20_converts_quotas_to_live_data() {
    let node = &mut leader_with_old_quota();
    raise_version(node, "20");
    assert!(limits_live_data(node));
    assert_eq!(node.state.quotas().quotas[0].limit_bytes, 1_000);
}

#[test]
fn at_version_19_quotas_are_converted_by_a_command_that_older_members_know() {
    let node = &mut leader_with_old_quota();
    raise_version(node, "19");
    assert!(!limits_live_data(node));
    node.request(ConvertQuotas).unwrap();
    assert!(limits_live_data(node));

    // From here on, counting old versions is a choice.
    set_quota(node, true);
    raise_version(node, "20");
    assert!(!limits_live_data(node));
}

#[test]
fn an_older_member_stops_at_a_quota_that_it_would_misread() {
    let version = |limits_live_data| {
        let put = vec![Quota { limits_live_data, ..Quota::default() }];
        let encoded = Command::UpdateQuotas(QuotaUpdate { put, ..Default::default() }).encode();
        quorate_proto::wire::placement_state::Command::decode_length_delimited(encoded)
            .unwrap()
            .version
    };
    assert_eq!([false, true].map(version), [18, 19]);
}
