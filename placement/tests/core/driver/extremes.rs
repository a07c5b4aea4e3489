//! Tests that the leader survives extreme numbers in requests, rules and settings.

use proptest::prelude::*;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_placement::core::cluster::rule::{MAX_LEARNERS, MAX_VOTERS, RuleSet};
use quorate_placement::core::driver::requests::key_lookup::{KeyEncoding, Lookup};
use quorate_placement::core::driver::requests::once::Once;
use quorate_placement::core::driver::requests::regions::{SplitRegions, TransferRegionLeader};
use quorate_placement::core::driver::requests::resilience::MeasureResilience;
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::settings::{
    DEFINITIONS, IF_RULES, SettingKind, SettingUnit,
};
use quorate_proto::wire::{pdpb, placement as wire, recovery};

use super::TestMember;
use super::key_lookup::with_boundaries;

/// The limits of the integer types, plus the ids of a store and two regions.
const EXTREMES: [u64; 11] = [
    0,
    1,
    100,
    101,
    i32::MAX as u64,
    u32::MAX as u64,
    1 << 46,
    i64::MAX as u64,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

fn extreme() -> impl Strategy<Value = u64> {
    prop::sample::select(&EXTREMES[..])
}

/// Makes a message whose numeric fields have these values, in the order of their tags.
fn message_with<M: Message + Default + Clone>(numbers: &[u64]) -> M {
    let mut message = M::default();
    for (tag, number) in (1..).zip(numbers) {
        let (mut bytes, mut changed) = (Vec::new(), message.clone());
        encode_key(tag, WireType::Varint, &mut bytes);
        encode_varint(*number, &mut bytes);
        if changed.merge(&bytes[..]).is_ok() {
            message = changed;
        }
    }
    message
}

fn set(node: &mut TestMember, name: &str, value: &str) -> Result<(), String> {
    let setting = wire::Setting { name: name.into(), value: value.into(), ..Default::default() };
    let request = wire::ChangeSettingsRequest { settings: vec![setting] };
    node.change(request).map(drop).map_err(|refusal| format!("{refusal:?}"))
}

/// Sends every client and admin request that has a numeric field, and ignores the responses.
fn send_all_requests(node: &mut TestMember, numbers: &[u64]) {
    macro_rules! send {
        ($($request:expr),* $(,)?) => { $(let _ = node.request($request);)* };
    }
    let (service_id, encoding) = ("service".into(), KeyEncoding::Plain);
    send!(
        Timestamps::new(numbers.to_vec()),
        message_with::<pdpb::GetStoreRequest>(numbers),
        Lookup { request: message_with::<pdpb::GetRegionByIdRequest>(numbers), encoding },
        Lookup { request: message_with::<pdpb::ScanRegionsRequest>(numbers), encoding },
        Lookup { request: message_with::<pdpb::BatchScanRegionsRequest>(numbers), encoding },
        pdpb::UpdateServiceGcSafePointRequest { service_id, ..message_with(numbers) },
        message_with::<pdpb::UpdateGcSafePointRequest>(numbers),
        message_with::<pdpb::AdvanceTxnSafePointRequest>(numbers),
        message_with::<pdpb::AdvanceGcSafePointRequest>(numbers),
        message_with::<wire::EventsRequest>(numbers),
        message_with::<wire::TrafficRequest>(numbers),
        message_with::<wire::ListRegionsRequest>(numbers),
        message_with::<wire::MembersRequest>(numbers),
        message_with::<wire::OperatorsRequest>(numbers),
        message_with::<wire::ExplainRegionRequest>(numbers),
        Once::from(SplitRegions::from(message_with::<wire::SplitRegionRequest>(numbers))),
        Once::from(TransferRegionLeader::from(message_with::<wire::TransferLeaderRequest>(
            numbers
        ))),
        Once::from(message_with::<wire::ChangeReplicaRequest>(numbers)),
        Once::from(message_with::<wire::MergeRegionRequest>(numbers)),
        Once::from(message_with::<wire::ChangeMemberRequest>(numbers)),
        Once::from(message_with::<wire::CancelOperatorRequest>(numbers)),
        Once::from(message_with::<wire::DrainStoreRequest>(numbers)),
        Once::from(message_with::<wire::RemoveStoreRequest>(numbers)),
        message_with::<recovery::PrepareRequest>(numbers),
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn the_leader_survives_any_number_in_requests_and_settings(
        numbers in prop::collection::vec(extreme(), 8),
        picks in prop::collection::vec((0..3_usize, extreme()), DEFINITIONS.len()),
    ) {
        let mut node = with_boundaries(&[b"m".to_vec()]);
        for (definition, (pick, number)) in DEFINITIONS.iter().zip(picks) {
            let value = match definition.kind {
                SettingKind::Number(_, max) => [definition.minimum, max, number][pick].to_string(),
                SettingKind::Text(_) => format!("{number} learners; {pick} learners"),
                SettingKind::Odd | SettingKind::Switch => number.to_string(),
            };
            let _ = set(&mut node, definition.name, &value);
        }
        send_all_requests(&mut node, &numbers);
        node.advance(2_000);
        prop_assert!(node.request(MeasureResilience::default()).is_ok());
        prop_assert!(node.request(Timestamps::new(vec![1])).is_ok());
    }

    #[test]
    fn rules_never_ask_for_more_replicas_than_a_region_can_have(
        rules in prop::collection::vec(
            ("1|3|2147483648|4294967295|4294967296", "voters|learners", r#"( from "b")?( to "y")?"#),
            1..4,
        ),
    ) {
        let rules = rules.iter().map(|(count, role, range)| format!("{count} {role}{range}"));
        if let Ok(set) = RuleSet::parse(&rules.collect::<Vec<_>>().join(";"), 3) {
            for key in [b"a", b"m", b"z"] {
                let replicas: u64 = set.at(key).iter().map(|rule| u64::from(rule.count)).sum();
                prop_assert!(replicas <= u64::from(MAX_VOTERS + MAX_LEARNERS));
            }
        }
    }

    #[test]
    fn a_unit_multiplies_exactly_or_is_refused(number in extreme(), text in "[0-9. a-zéMB+-]{0,60}") {
        let (millis, mib) = (SettingUnit::of("a_ms"), SettingUnit::of("a_mib"));
        prop_assert_eq!(millis.parse(&format!("{number}h")), number.checked_mul(3_600_000));
        prop_assert_eq!(millis.parse(&format!("{number}ms1ms")), number.checked_add(1));
        prop_assert_eq!(mib.parse(&number.to_string()), Some(number));
        prop_assert_eq!(SettingUnit::Count.parse(&text), text.trim().parse().ok());
        let _ = (millis.parse(&text), mib.parse(&text));
    }
}

#[test]
fn durations_and_sizes_are_converted_to_the_unit_of_the_setting() {
    for (name, text, number) in [
        ("a_ms", "1h30m", Some(5_400_000)),
        ("a_ms", "2 min", Some(120_000)),
        ("a_ms", "0.25s", Some(250)),
        ("a_secs", "1d", Some(86_400)),
        ("a_bytes", "10MiB", Some(10 << 20)),
        ("a_bytes", "10 mb", Some(10_000_000)),
        ("a_bytes", "8Gi", Some(8 << 30)),
        ("a_mib", "512Mi", Some(512)),
        ("a_mib", "1.5GiB", Some(1_536)),
        ("a_mib_per_sec", "1GiB", Some(1_024)),
        ("a_secs", "1500ms", None),
        ("a_mib", "1KiB", None),
        ("a_ms", "0.5ms", None),
        ("a_ms", "1h30", None),
        ("a_ms", "1M", None),
        ("a_ms", "-1s", None),
        ("a_ms", "1.2.3s", None),
        ("a_ms", "h", None),
        ("a_ms", "", None),
        ("a_bytes", "2h", None),
        ("a_keys", "1KiB", None),
    ] {
        assert_eq!(SettingUnit::of(name).parse(text), number, "{name} = {text}");
    }
}

#[test]
fn only_plain_numbers_are_replicated_and_stored_ones_stay_valid() {
    let mut node = TestMember::leader(7);
    set(&mut node, "gc.retention_ms", "2h").unwrap();
    assert_eq!(node.state.settings().gc_retention_ms(), 7_200_000);
    set(&mut node, "gc.retention_ms", "1h").unwrap();
    assert!(node.state.settings().overrides().is_empty(), "a default value must not be stored");
    assert!(set(&mut node, "schedule.paused", "balance").unwrap_err().contains("no scheduler"));

    assert!(set(&mut node, "store.suspect_ms", "20").unwrap_err().contains("from 1000 to"));
    // An earlier release may have written this out-of-range value to the log.
    node.state.apply(Command::ChangeSettings(vec![("store.suspect_ms".into(), "20".into())]));
    assert_eq!(node.state.settings().store_suspect_ms(), 20);
    set(&mut node, "merge.max_bytes", "10MiB").unwrap();
}

#[test]
fn a_change_that_rests_on_other_rules_than_the_stored_ones_is_refused() {
    let mut node = TestMember::new(super::MembershipStatus::NoCheckNeeded, 0);
    let stored = node.state.settings().placement_rules().to_owned();
    for (rules, is_applied) in [("from a to b voters 3".to_owned(), false), (stored, true)] {
        let changes = vec![(IF_RULES.into(), rules), ("store.suspect_ms".into(), "2345".into())];
        node.state.apply(Command::ChangeSettings(changes));
        assert_eq!(node.state.settings().store_suspect_ms() == 2_345, is_applied);
    }
}
