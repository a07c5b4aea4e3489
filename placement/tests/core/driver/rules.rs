//! Tests of the requests that set and correct placement rules.

use quorate_placement::core::driver::PlacementRefusal;
use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_placement::core::replicated::settings::{RESOLUTION, RULES};
use quorate_proto::StoreId;
use quorate_proto::memcomparable::encode;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{
    ChangeSettingsRequest, CorrectRulesRequest, KeyspaceChange, Setting, SettingsRequest,
};

use super::TestMember;
use crate::support::store_join_request;

const PATIENTS: &str = r#"5 voters from "patients/" to "patients0""#;

impl TestMember {
    fn set_all(&mut self, settings: &[(&str, &str)]) -> Result<(), PlacementRefusal> {
        let setting = |(name, value): &(&str, &str)| Setting {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
            ..Setting::default()
        };
        self.change(ChangeSettingsRequest { settings: settings.iter().map(setting).collect() })?;
        Ok(())
    }

    fn voters_of_txn_key(&self, key: &str) -> u32 {
        self.state.settings().policy(3).unwrap().rules.voters_at(&encode(key.as_bytes()))
    }

    fn listed_rules(&mut self) -> String {
        let settings = self.request(SettingsRequest {}).unwrap().settings;
        settings.into_iter().find(|it| it.name == RULES).unwrap().value
    }
}

/// Returns a leader at the floor with rules that an earlier release has accepted.
fn leader_with_old_rules(rules: &str) -> TestMember {
    let mut node = TestMember::leader_at_floor();
    node.state.apply(Command::ChangeSettings(vec![(RULES.to_owned(), rules.to_owned())]));
    node
}

#[test]
fn version_20_is_refused_until_each_way_out_of_a_rule_that_misses_keys_is_taken() {
    for corrects in [false, true] {
        let node = &mut leader_with_old_rules(PATIENTS);
        let raise = [("cluster_version", "20")];
        let refusal = node.set_all(&raise).unwrap_err().message;
        for part in ["`quorate settings correct-rules`", "`for raw`", PATIENTS] {
            assert!(refusal.contains(part), "{refusal}");
        }
        if corrects {
            node.change(CorrectRulesRequest {}).unwrap();
        } else {
            node.set_all(&[(RULES, &PATIENTS.replace("voters", "voters for raw"))]).unwrap();
        }
        node.set_all(&raise).unwrap();
        assert_eq!(node.voters_of_txn_key("patients/1"), if corrects { 5 } else { 3 });
    }
}

#[test]
fn a_new_rule_that_would_miss_keys_is_refused() {
    let refusal =
        |node: &mut TestMember, rules: &str| node.set_all(&[(RULES, rules)]).unwrap_err().message;

    let node = &mut leader_with_old_rules(PATIENTS);
    let added = format!("{PATIENTS}; {}", PATIENTS.replace('5', "2"));
    assert!(refusal(node, &added).contains("correct-rules"));

    let node = &mut TestMember::leader(6);
    let long = "k".repeat(8_000);
    let crossing = format!(r#"{PATIENTS}; 1 voter from "patients\xff/m" to "patients\xff5""#);
    let too_long = format!(r#"5 voters from "{long}/" to "{long}0""#);
    for rules in [&crossing, &too_long] {
        assert!(refusal(node, rules).contains("`for raw`"));
        node.set_all(&[(RULES, &rules.replace("5 voters", "5 voters for raw"))]).unwrap();
    }
}

#[test]
fn a_rule_may_cover_other_keys_only_if_they_lose_nothing() {
    let node = &mut TestMember::leader(6);
    for (rules, is_accepted) in [
        (r#"5 voters from "patients/m" to "q""#, true),
        (r#"1 voter from "patients/m" to "q""#, false),
        (r#"3 voters where zone=eu; 5 voters from "patients/m" to "q""#, false),
        (r#"3 voters where zone=eu; 5 voters for txn from "a" to "b" where zone=eu"#, true),
        (r#"3 voters where zone=eu; 3 voters for txn from "a" to "b" where zone=us"#, false),
    ] {
        match node.set_all(&[(RULES, rules)]) {
            Ok(()) => assert!(is_accepted, "{rules}"),
            Err(refusal) => {
                assert!(!is_accepted && refusal.message.contains("also covers"), "{refusal}")
            }
        }
    }
}

#[test]
fn a_separate_store_that_restarts_without_labels_keeps_them() {
    let node = &mut TestMember::leader(6);
    let mut join = |zone: Option<&str>| {
        let labels = zone.map(|zone| ("zone".to_owned(), zone.to_owned())).into_iter().collect();
        let joined = node.request(StoreJoinRequest { labels, ..store_join_request(1) }).unwrap();
        node.state.stores()[&StoreId(joined.store_id)]
            .labels
            .get("zone")
            .cloned()
            .unwrap_or_default()
    };
    assert_eq!([Some("a"), None, Some("b")].map(&mut join), ["a", "a", "b"]);
}

#[test]
fn rules_cover_their_bounds_until_they_are_corrected_after_the_upgrade() {
    let node = &mut leader_with_old_rules(PATIENTS);
    node.set_all(&[(RULES, PATIENTS)]).unwrap();

    let both = format!(r#"{}; 7 voters from "invoices/" to "invoices0""#, node.listed_rules());
    node.set_all(&[(RULES, &both)]).unwrap();
    assert_eq!(["patients/1", "invoices/1"].map(|key| node.voters_of_txn_key(key)), [3, 7]);

    let corrected = node.change(CorrectRulesRequest {}).unwrap().corrected;
    assert_eq!(Vec::from_iter(corrected.iter().map(|it| &it.rule)), [PATIENTS]);
    assert_eq!(node.listed_rules(), both);
    node.set_all(&[(RULES, &both), ("replicas", "1")]).unwrap();
    assert_eq!(["patients/1", "invoices/1"].map(|key| node.voters_of_txn_key(key)), [5, 7]);
    assert_eq!(node.change(CorrectRulesRequest {}).unwrap().corrected, []);

    node.set_all(&[(RULES, "")]).unwrap();
    assert!(node.state.settings().overrides().is_empty());
    assert!(node.set_all(&[(RESOLUTION, "both")]).unwrap_err().message.contains("no setting"));
}

#[test]
fn a_rule_names_an_existing_keyspace_and_prevents_its_removal() {
    let node = &mut TestMember::leader(6);
    let shop = |state: State| KeyspaceChange {
        id: 2,
        name: "shop".to_owned(),
        state: state.into(),
        at_ms: 0,
    };
    let rule = [(RULES, "5 voters for keyspace shop")];
    assert!(node.set_all(&rule).unwrap_err().message.contains("there is no keyspace \"shop\""));
    node.change(shop(State::Enabled)).unwrap();
    node.set_all(&rule).unwrap();
    let keys = ["r\0\0\x02a", "x\0\0\x02", "x\0\0\x01z", "x\0\0\x03"];
    assert_eq!(keys.map(|key| node.voters_of_txn_key(key)), [5, 5, 3, 3]);

    let refusal = node.change(shop(State::Removing)).unwrap_err();
    assert!(refusal.message.contains("`5 voters for keyspace \"shop\"`"), "{refusal}");
    node.set_all(&[(RULES, "")]).unwrap();
    node.change(shop(State::Removing)).unwrap();
    assert!(node.set_all(&rule).is_err());
}
