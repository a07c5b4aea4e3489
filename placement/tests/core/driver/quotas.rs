//! Tests of the size that a quota limits, across an upgrade.

use prost::Message as _;
use quorate_placement::core::driver::MembershipStatus;
use quorate_placement::core::replicated::command::Command;
use quorate_wire::placement::{
    ChangeSettingsRequest, Quota, QuotaChange, QuotaKeys, QuotaUpdate, Setting,
};

use super::TestMember;

#[test]
fn a_quota_counts_old_versions_until_it_is_set_again_at_version_19() {
    let node = &mut TestMember::of_version(18, MembershipStatus::NoCheckNeeded, 0);
    node.elect(6);
    let limits_live_data = |node: &TestMember| node.state.quotas().quotas[0].limits_live_data;
    let set = |node: &mut TestMember, counts_old_versions| {
        let keys = Some(QuotaKeys { prefix: "a".into(), ..QuotaKeys::default() });
        let change = QuotaChange { keys, limit_bytes: 1_000, counts_old_versions, remove: false };
        node.change(change).unwrap();
        limits_live_data(node)
    };
    assert!(!set(node, false));
    let version =
        Setting { name: "cluster_version".into(), value: "19".into(), ..Setting::default() };
    node.change(ChangeSettingsRequest { settings: vec![version] }).unwrap();
    assert!(!limits_live_data(node));
    assert!(set(node, false));
    assert!(!set(node, true));
}

#[test]
fn an_older_member_stops_at_a_quota_that_it_would_misread() {
    let version = |limits_live_data| {
        let put = vec![Quota { limits_live_data, ..Quota::default() }];
        let encoded = Command::UpdateQuotas(QuotaUpdate { put, ..Default::default() }).encode();
        quorate_wire::placement_state::Command::decode_length_delimited(encoded).unwrap().version
    };
    assert_eq!([false, true].map(version), [18, 19]);
}
