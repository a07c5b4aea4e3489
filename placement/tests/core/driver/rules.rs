//! Tests of the requests that set and correct placement rules.

use prost::Message as _;
use quorate_placement::core::driver::{MembershipStatus, PlacementRefusal};
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::settings::{RESOLUTION, RULES};
use quorate_proto::memcomparable::encode;
use quorate_wire::placement::keyspace_entry::State;
use quorate_wire::placement::{
    ChangeSettingsRequest, CorrectRulesRequest, KeyspaceChange, Setting, SettingsRequest,
};

use super::TestMember;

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

fn leader_of_version_17() -> TestMember {
    let mut node = TestMember::of_version(17, MembershipStatus::NoCheckNeeded, 0);
    node.elect(6);
    node
}

#[test]
fn rules_cover_their_bounds_until_they_are_corrected_after_the_upgrade() {
    let node = &mut leader_of_version_17();
    node.set_all(&[(RULES, PATIENTS)]).unwrap();
    // An older member would reject anything else.
    assert_eq!(Vec::from_iter(node.state.settings().overrides().keys()), [RULES]);
    for refusal in [
        node.set_all(&[(RULES, "1 voter for etcd")]).unwrap_err(),
        node.change(CorrectRulesRequest {}).unwrap_err(),
    ] {
        assert!(refusal.message.contains("`quorate settings set cluster_version=18`"), "{refusal}");
    }

    node.set_all(&[("cluster_version", "18")]).unwrap();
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
fn an_older_member_stops_at_a_setting_that_it_would_refuse() {
    let version = |name: &str, value: &str| {
        let encoded = Command::ChangeSettings(vec![(name.to_owned(), value.to_owned())]).encode();
        quorate_wire::placement_state::Command::decode_length_delimited(encoded).unwrap().version
    };
    assert_eq!([version(RESOLUTION, "both"), version("cluster_version", "18")], [18, 18]);
    assert_eq!([version(RULES, PATIENTS), version("cluster_version", "17")], [2, 2]);
}

#[test]
fn rules_that_are_set_with_the_version_cover_both_kinds() {
    let node = &mut leader_of_version_17();
    node.set_all(&[(RULES, PATIENTS), ("cluster_version", "18")]).unwrap();
    assert_eq!(node.voters_of_txn_key("patients/1"), 5);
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
