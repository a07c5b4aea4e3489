//! Tests of the configuration that a backup reads, and that a restore checks and sets.

use quorate_placement::core::driver::requests::backups::CheckRestore;
use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};
use quorate_placement::core::replicated::settings::{PAUSED, RESOLUTION, RULES};
use quorate_proto::access::{Principal, RoleGrant};
use quorate_proto::wire::access::{Password, PasswordChange, RoleBinding, RoleChange};
use quorate_proto::wire::placement::{
    CheckRestoreRequest, ConfigurationRequest, KeyspaceChange, RestoreSettingsRequest,
    SavedConfiguration, SavedSetting,
};

use super::TestMember;

impl TestMember {
    fn saved(&mut self, with_hashes: bool) -> SavedConfiguration {
        let request = ConfigurationRequest { with_hashes, known_checksum: None };
        self.request(request).unwrap().configuration.unwrap()
    }

    /// Returns the reason to refuse a restore by the client `admin`, or an empty string.
    fn obstacle(&mut self, saved: &SavedConfiguration, keyspaces: &[KeyspaceChange]) -> String {
        let request =
            CheckRestoreRequest { configuration: Some(saved.clone()), keyspaces: keyspaces.into() };
        let caller = Principal::Client(vec!["admin".to_owned()]);
        self.request(CheckRestore { request, caller })
            .err()
            .map(|it| it.message)
            .unwrap_or_default()
    }

    fn add_store_in_zone(&mut self, zone: &str) {
        self.state.apply(Command::JoinStore(StoreJoinRequest {
            address: format!("{zone}:1"),
            labels: [("zone".to_owned(), zone.to_owned())].into(),
            incarnation: 1,
            data_id: u64::from(zone.as_bytes()[0]),
            ..StoreJoinRequest::default()
        }));
    }
}

fn grants(texts: &str) -> Vec<RoleBinding> {
    texts.split(' ').map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).collect()
}

fn settings(pairs: &[(&str, &str)]) -> Vec<SavedSetting> {
    pairs
        .iter()
        .map(|&(name, value)| SavedSetting { name: name.into(), value: value.into() })
        .collect()
}

#[test]
fn a_configuration_has_hashes_only_on_request_and_never_a_secret() {
    let node = &mut TestMember::leader(6);
    node.change(RoleChange { grant: grants("admin=admin"), ..Default::default() }).unwrap();
    let password = Password {
        name: "vault".into(),
        hash: "$argon2id$x".into(),
        secret: "secret".into(),
        token_ttl_ms: 1,
        set_ms: 0,
    };
    node.change(PasswordChange { password: Some(password) }).unwrap();
    for (with_hashes, hash) in [(false, ""), (true, "$argon2id$x")] {
        let saved = node.saved(with_hashes).passwords.remove(0);
        assert_eq!((&*saved.name, &*saved.hash, &*saved.secret), ("vault", hash, &b""[..]));
    }
}

#[test]
fn a_change_of_settings_is_dated_and_ends_the_checksum() {
    let node = &mut TestMember::leader(6);
    let checksum = node.request(ConfigurationRequest::default()).unwrap().checksum;
    let again = ConfigurationRequest { with_hashes: false, known_checksum: Some(checksum) };
    node.advance(1_000);
    assert_eq!(node.request(again).unwrap().configuration, None);

    let changed_ms = node.saved(false).read_ms;
    node.change(RestoreSettingsRequest { settings: settings(&[("replicas", "5")]) }).unwrap();
    node.advance(1_000);
    let saved = node.request(again).unwrap().configuration.unwrap();
    assert_eq!((saved.settings_since_ms, saved.read_ms), (changed_ms, changed_ms + 1_000));
}

#[test]
fn restored_rules_keep_their_meaning_and_local_settings_stay() {
    let text =
        r#"5 voters from "a/patients" to "a/patientt"; 1 voter from "b/invoices" to "b/invoicet""#;
    let source = &mut TestMember::leader_at_floor();
    let stored = [(PAUSED, "balance-leader"), (RULES, text), (RESOLUTION, "- both")];
    source.state.apply(Command::ChangeSettings(stored.map(|(a, b)| (a.into(), b.into())).into()));
    let mut saved = source.saved(false).settings;
    assert_eq!(saved, settings(&[(RULES, text), ("replicas", "3"), (RESOLUTION, "- both")]));

    let target = &mut TestMember::leader(6);
    let version = target.state.cluster().unwrap().version;
    saved.extend(settings(&[("cluster_version", "19"), (PAUSED, "balance-leader")]));
    target.change(RestoreSettingsRequest { settings: saved }).unwrap();
    assert_eq!(target.state.rules(), source.state.rules());
    assert_eq!(target.state.cluster().unwrap().version, version);
    assert!(target.state.settings().paused_schedulers().is_empty());
}

#[test]
fn a_restore_sets_any_number_of_replicas_but_one() {
    let node = &mut TestMember::leader(6);
    let replicas = ["5", "1", "3"].map(|saved| {
        node.change(RestoreSettingsRequest { settings: settings(&[("replicas", saved)]) }).unwrap();
        node.state.cluster().unwrap().replicas
    });
    assert_eq!(replicas, [5, 5, 3]);
}

#[test]
fn a_restore_must_keep_its_caller_and_meet_no_other_grants() {
    let node = &mut TestMember::leader(6);
    let with = |texts| SavedConfiguration { grants: grants(texts), ..Default::default() };
    assert!(node.obstacle(&with("root=admin admin=write"), &[]).contains(r#"lock "admin" out"#));
    node.change(RoleChange { grant: grants("admin=admin a=read"), ..Default::default() }).unwrap();
    assert!(node.obstacle(&with("admin=admin a=read:a"), &[]).contains("such as a=read:"));
    assert_eq!(node.obstacle(&with("admin=admin a=read b=read"), &[]), "");
    // The backup of a cluster without roles leaves these in place.
    assert_eq!(node.obstacle(&SavedConfiguration::default(), &[]), "");
}

#[test]
fn a_rule_needs_its_keyspace_and_one_suitable_store() {
    let node = &mut TestMember::leader(6);
    let rule = r#"3 voters for keyspace "shop" where zone=b"#;
    let settings = settings(&[(RULES, rule), (RESOLUTION, "7"), ("replicas", "5")]);
    let saved = SavedConfiguration { settings, ..Default::default() };
    let shop = [KeyspaceChange { id: 7, name: "shop".into(), ..Default::default() }];
    node.add_store_in_zone("a");
    assert!(node.obstacle(&saved, &shop).contains("no store suits"));
    node.add_store_in_zone("b");
    assert!(node.obstacle(&saved, &[]).contains("no keyspace"));
    let before = node.state.clone();
    assert_eq!(node.obstacle(&saved, &shop), "");
    assert_eq!(node.state, before);
}
