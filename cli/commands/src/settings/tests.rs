//! Tests of the precedence of settings layers (defaults, file, environment, flags), and of the
//! errors for unknown keys and wrong types.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TestSettings {
    listen: String,
    placement: Vec<String>,
    raft: Raft,
}
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Raft {
    tick_ms: u64,
    pre_vote: bool,
}
impl Default for TestSettings {
    fn default() -> Self {
        Self { listen: "127.0.0.1:1".to_owned(), placement: Vec::new(), raft: Raft::default() }
    }
}
impl Default for Raft {
    fn default() -> Self {
        Self { tick_ms: 100, pre_vote: true }
    }
}
impl Settings for TestSettings {
    const DYNAMIC: &'static [&'static str] = &[];
    const RANGES: &'static [SettingRange<Self>] = &[];
    fn dir(&self) -> Option<&Path> {
        None
    }
    fn validate(&self) -> Result<(), String> {
        Ok(())
    }
    const HELP: &'static [(&'static str, &'static str)] = &[
        ("listen", "address"),
        ("placement", "addresses"),
        ("raft.tick_ms", "milliseconds"),
        ("raft.pre_vote", "switch"),
    ];
}

fn pairs(list: &[(&str, &str)]) -> BTreeMap<String, String> {
    list.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn layers(file: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Layers {
    Layers {
        file: Some((PathBuf::from("q.toml"), file.to_owned())),
        environment: pairs(environment),
        flags: pairs(flags),
        ..Layers::default()
    }
}

fn refusal(file: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> String {
    layers(file, environment, flags).apply::<TestSettings>().unwrap_err().message
}

#[test]
fn flags_win_over_environment_over_file_over_defaults() {
    let file = "listen = 'file'\nplacement = ['a', 'b']\n[raft]\ntick_ms = 10\n";
    let environment = [("QUORATE_LISTEN", "environment"), ("QUORATE_RAFT_TICK_MS", "20")];
    let flags = [("listen", "flag"), ("log.level", "debug")];
    let layered = layers(file, &environment, &flags).apply::<TestSettings>().unwrap();
    assert_eq!(
        layered.node,
        TestSettings {
            listen: "flag".to_owned(),
            placement: vec!["a".to_owned(), "b".to_owned()],
            raft: Raft { tick_ms: 20, pre_vote: true },
        }
    );
    assert_eq!(layered.log.level, "debug");
    let origins: Vec<(String, String)> = layered
        .settings
        .into_iter()
        .map(|setting| (setting.key, setting.origin.to_string()))
        .collect();
    let origin = |key: &str| origins.iter().find(|(other, _)| other == key).unwrap().1.clone();
    assert_eq!(origin("listen"), "flag --listen");
    assert_eq!(origin("placement"), "file q.toml");
    assert_eq!(origin("raft.tick_ms"), "environment QUORATE_RAFT_TICK_MS");
    assert_eq!(origin("raft.pre_vote"), "default");
}

#[test]
fn an_unknown_key_names_its_line_and_the_nearest_key() {
    let message = refusal("listen = 'a'\n\n[raft]\ntick_mss = 10\n", &[], &[]);
    assert!(message.contains("q.toml line 4"), "{message}");
    assert!(
        message.contains("unknown key `raft.tick_mss`, did you mean `raft.tick_ms`?"),
        "{message}"
    );
    let message = refusal("tick_ms = 10\n", &[], &[]);
    assert!(message.contains("did you mean `raft.tick_ms`?"), "{message}");
    let message = refusal("elephants = 10\n", &[], &[]);
    assert!(message.contains("unknown key `elephants` ("), "{message}");
    let message = refusal("[engine]\n", &[], &[]);
    assert!(message.contains("line 1: unknown key `engine`"), "{message}");
}

#[test]
fn a_wrong_type_names_its_line_and_what_is_wanted() {
    let message = refusal("\n[raft]\ntick_ms = 'soon'\n", &[], &[]);
    assert!(message.contains("line 3: `raft.tick_ms` must be a whole number"), "{message}");
    let message = refusal("placement = [1]\n", &[], &[]);
    assert!(message.contains("`placement` must be a list of strings"), "{message}");
    let message = refusal("raft = 1\n", &[], &[]);
    assert!(message.contains("`raft` must be a section"), "{message}");
    let message = refusal("listen = \n", &[], &[]);
    assert!(message.contains("q.toml line 1"), "{message}");
    let message = refusal("", &[("QUORATE_RAFT_TICK_MS", "x")], &[]);
    assert!(message.contains("QUORATE_RAFT_TICK_MS=\"x\" is not a whole number"), "{message}");
    let message = refusal("", &[], &[("raft.pre_vote", "perhaps")]);
    assert!(message.contains("--raft-pre-vote=\"perhaps\" is not true or false"), "{message}");
    let message = refusal("", &[], &[("raft.tick_ms", "-1")]);
    assert!(
        message.contains("raft.tick_ms is -1 (flag --raft-tick-ms); write 0 or more"),
        "{message}"
    );
}

#[test]
fn a_misspelt_variable_gets_a_suggestion() {
    let environment = [
        ("QUORATE_RAFT_TICKMS", "7"),
        ("QUORATE_RAFT_TICK_MS", "7"),
        ("QUORATE_CLUSTER", "data"),
        ("QUORATE_HOME_OF_OUR_OWN", "x"),
        ("RAFT_TICK_MS", "7"),
    ];
    let misspelt = layers("", &environment, &[]).misspelt_variables();
    let pair = ("QUORATE_RAFT_TICKMS".to_owned(), "QUORATE_RAFT_TICK_MS".to_owned());
    assert_eq!(misspelt, [pair]);
}

#[test]
fn lists_are_written_with_commas() {
    let layered =
        layers("", &[("QUORATE_PLACEMENT", "a:1, b:2,")], &[]).apply::<TestSettings>().unwrap();
    assert_eq!(layered.node.placement, ["a:1", "b:2"]);
}

/// Asserts that every setting has a description, and every description a setting.
fn assert_all_described<S: Settings>() {
    let settings: Vec<String> =
        flatten(&defaults::<S>().unwrap()).into_iter().map(|(key, _)| key).collect();
    let mut explained: Vec<String> = help::<S>().map(|(key, _)| (*key).to_owned()).collect();
    explained.sort();
    let mut sorted = settings.clone();
    sorted.sort();
    assert_eq!(explained, sorted);
    Layers::default().apply::<S>().unwrap();
}

#[test]
fn every_setting_of_every_process_is_explained() {
    assert_all_described::<TestSettings>();
    assert_all_described::<StoreConfig>();
    assert_all_described::<PlacementConfig>();
}

/// Sets one store setting through the file, the environment and a flag, and asserts that all three
/// agree. Returns the value, or `None` if it is rejected.
fn from_every_layer(key: &str, text: &str) -> Option<Value> {
    let in_file = if text.parse::<i64>().is_ok() { text.to_owned() } else { format!("'{text}'") };
    let results = [
        layers(&format!("{key} = {in_file}"), &[], &[]),
        layers("", &[(&variable(key), text)], &[]),
        layers("", &[], &[(key, text)]),
    ]
    .map(|layers| {
        let layered = layers.apply::<StoreConfig>().ok()?;
        layered.node.validate().ok()?;
        layered.settings.into_iter().find(|setting| setting.key == key).map(|found| found.value)
    });
    assert!(results.iter().all(|result| *result == results[0]), "{key} = {text}: {results:?}");
    results[0].clone()
}

#[test]
fn every_layer_validates_values_alike() {
    for (key, text, value) in [
        ("split.region_bytes", "10MiB", Some(Value::Integer(10 << 20))),
        ("engine.block_cache_mib", "2GiB", Some(Value::Integer(2_048))),
        ("memory_mib", "2GiB", Some(Value::Integer(2_048))),
        ("memory_mib", "255", None),
        ("memory_mib", "-1", None),
        ("memory_mib", "2TiB", None),
        ("shutdown_secs", "2m", Some(Value::Integer(120))),
        ("log.level", "warn,audit=off", Some("warn,audit=off".into())),
        ("split.region_bytes", "96", None),
        ("snapshot.sending", "5000", None),
        ("raft.max_append_bytes", "0", None),
        ("report_interval_ms", "2m", None),
        ("snapshot.sending", "0", None),
        ("split.region_bytes", "2h", None),
        ("split.concurrent", "1KiB", None),
        ("log.level", "warning", None),
        ("log.level", "", None),
        ("log.format", "jsno", None),
    ] {
        assert_eq!(from_every_layer(key, text), value, "{key} = {text}");
    }
}

#[test]
fn memory_determines_only_the_settings_that_no_layer_sets() {
    let given = layers("engine.memtable_mib = 48", &[("QUORATE_MEMORY_MIB", "1GiB")], &[]);
    let mut expected = StoreConfig::for_memory(1_024, &Machine::current());
    assert_ne!(expected.engine.memtable_mib, 48);
    expected.engine.memtable_mib = 48;
    assert_eq!(given.apply::<StoreConfig>().unwrap().node, expected);
}

#[test]
fn out_of_range_numbers_are_rejected_without_a_panic() {
    let extremes =
        ["-1", "0", "4294967296", "9223372036854775807", "18446744073709551615", "9999999TiB"];
    for range in StoreConfig::RANGES {
        for text in extremes {
            let accepted = from_every_layer(range.key, text).and_then(|value| value.as_integer());
            let allowed = range.min..=range.max;
            assert!(accepted.is_none_or(|it| allowed.contains(&(it as u64))), "{}", range.key);
        }
    }
}

#[test]
fn a_negative_number_after_a_flag_is_its_value() {
    let command = clap::Command::new("test").args(super::flags::<TestSettings>());
    let matches = command.try_get_matches_from(["test", "--raft-tick-ms", "-1"]).unwrap();
    assert_eq!(matches.get_one::<String>("raft.tick_ms").unwrap(), "-1");
}

#[test]
fn the_smallest_number_advised_for_a_negative_one_is_accepted() {
    fn check<S: Settings>(file: &str) {
        let all = flatten(&defaults::<S>().unwrap());
        for (key, _) in all.iter().filter(|(_, value)| value.is_integer()) {
            let with = |text: &str| layers(file, &[], &[(key.as_str(), text)]).apply::<S>();
            let message = with("-1").map(drop).unwrap_err().message;
            let (_, advice) = message.split_once("); ").expect(&message);
            let smallest = advice.split([' ', ',']).nth(1).unwrap();
            let node = with(smallest).expect(&message).node;
            assert_eq!(node.validate(), Ok(()), "{message}");
        }
    }
    // At their defaults, these settings would raise the minimums of other Raft settings.
    let raft = "[raft]\nlease_ms = 0\nvote_promise_ms = 0\nmax_append_bytes = 1024\n";
    check::<StoreConfig>(raft);
    check::<NodeConfig>(raft);
    check::<PlacementConfig>("");
    check::<EtcdConfig>("");
}

#[test]
fn a_node_advises_the_ranges_of_its_gateway() {
    let file = "memory_mib = 1024\netcd.listen = '127.0.0.1'\n";
    for (key, advice) in
        [("etcd.max_txn_ops", "write 1 to 65536"), ("etcd.memory_mib", "write 256 to 1048576")]
    {
        let message = layers(file, &[], &[(key, "-1")]).apply::<NodeConfig>().unwrap_err().message;
        assert!(message.ends_with(advice), "{message}");
    }
}

#[test]
fn every_number_has_a_range() {
    fn unbounded<S: Settings>() -> Vec<String> {
        let all = flatten(&defaults::<S>().unwrap()).into_iter();
        let numbers = all.filter(|(_, value)| value.is_integer()).map(|(key, _)| key);
        numbers.filter(|key| S::RANGES.iter().all(|range| range.key != key)).collect()
    }
    // Any slow-request threshold is valid, because the conversion to nanoseconds saturates.
    assert_eq!(unbounded::<StoreConfig>(), ["memory_mib", "log.slow_request_ms"]);
    assert_eq!(unbounded::<PlacementConfig>(), ["initial_stores", "replicas"]);
}

#[test]
fn an_override_that_an_earlier_release_stored_is_clamped() {
    let dir = tempfile::tempdir().unwrap();
    let stored = "split.region_bytes = 96\nsnapshot.sending = 5000\nsplit.concurrent = 7\n";
    std::fs::write(dir.path().join("overrides.toml"), stored).unwrap();
    let overrides = dynamic::load::<StoreConfig>(dir.path()).unwrap();
    let node = Layers { overrides, ..Layers::default() }.apply::<StoreConfig>().unwrap().node;
    assert_eq!(node.check(), Ok(()));
    let values = (node.split.region_bytes, node.snapshot.sending, node.split.concurrent);
    assert_eq!(values, (4 << 10, 1_024, 7));
}
