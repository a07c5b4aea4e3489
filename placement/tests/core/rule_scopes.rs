//! Tests of which keys of each kind a rule governs. They encode keys as clients do.

use proptest::prelude::*;
use quorate_placement::core::cluster::keyspaces::KeyspaceRegistry;
use quorate_placement::core::cluster::rule::{BadRules, Rule, RuleScope, RuleSet};
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::memcomparable::encode;
use quorate_proto::{KeyRange, key};

const PATIENTS: &str = r#"from "patients/" to "patients0""#;

/// Returns the rules that an earlier release has stored.
fn stored(text: &str) -> RuleSet {
    RuleSet::parse(text, 3).unwrap()
}

/// Sets `text` in place of `before`, and reads the result back as a new leader would.
fn try_set(before: &RuleSet, text: &str) -> Result<RuleSet, BadRules> {
    let set = before.replaced_by(Rule::parse_all(text)?, &KeyspaceRegistry::default())?;
    assert_eq!(RuleSet::restore(text, &set.resolution(), 3).as_ref(), Ok(&set));
    Ok(set)
}

fn new(text: &str) -> RuleSet {
    try_set(&stored(""), text).unwrap()
}

/// Returns the voters of the raw key and of the transactional key `key`.
fn voters(set: &RuleSet, key: impl AsRef<[u8]>) -> [u32; 2] {
    [set.voters_at(key.as_ref()), set.voters_at(&encode(key.as_ref()))]
}

fn warnings(set: &RuleSet) -> Vec<String> {
    set.warnings().into_iter().map(|warning| warning.text).collect()
}

fn range_text(range: &KeyRange) -> String {
    let text = |key: &[u8]| key::display(key).replace('"', "\\x22");
    format!("from \"{}\" to \"{}\"", text(&range.start), text(&range.end))
}

fn encoded_patients() -> String {
    range_text(&KeyRange::new(encode(b"patients/"), encode(b"patients0")))
}

#[test]
fn a_new_rule_holds_for_both_kinds_under_a_prefix_of_any_length() {
    for length in (0..40).chain([7_000]) {
        let stem = "p".repeat(length);
        let set = new(&format!("5 voters from \"{stem}/\" to \"{stem}0\""));
        for (suffix, count) in [("/", 5), ("/1", 5), ("/~~~~~~~~~", 5), ("0", 3), (".z", 3)] {
            assert_eq!(voters(&set, format!("{stem}{suffix}")), [count; 2], "{length} {suffix}");
        }
        assert_eq!(set.warnings(), []);
        assert_eq!(set.split_keys(&KeyRange::default()).len(), if length < 8 { 2 } else { 4 });
    }
}

#[test]
fn long_ranges_nest_and_adjoin() {
    let set = new(r#"1 voter from "a" to "patients/m"; 5 voters from "patients/m" to "q";
        7 voters from "patients/c/" to "patients/c0"; 3 voters from "o" to "patients/m""#);
    for (key, count) in [("b", 1), ("patients/a", 3), ("patients/c/1", 7), ("patients/z", 5)] {
        assert_eq!(voters(&set, key), [count; 2], "{key}");
    }
    assert_eq!(set.warnings(), []);
}

#[test]
fn keywords_name_the_kind() {
    let set = new(&format!(
        r#"5 voters for txn {PATIENTS}; 7 voters for raw {PATIENTS}; 1 voter for etcd;
        5 voters for etcd from "/registry/secrets/" to "/registry/secrets0";
        7 voters for keyspace "DEFAULT" {PATIENTS}; 7 voters from "_" to "`""#
    ));
    assert_eq!(voters(&set, "patients/1"), [7, 5]);
    for (stored, count) in [
        ("__etcd/k//registry/secrets/a", 5),
        ("__etcd/k//registry/secrets0", 1),
        ("__etcd/g/lease", 1),
        ("__other", 7),
        ("/registry/secrets/a", 3),
        ("r\0\0\0patients/1", 7),
        ("x\0\0\0patients/1", 7),
        ("x\0\0\0patients0", 3),
        ("x\0\0\x01patients/1", 3),
    ] {
        assert_eq!(set.voters_at(&encode(stored.as_bytes())), count, "{stored:?}");
    }
    assert_eq!(set.warnings(), []);
}

#[test]
fn a_rule_for_transactional_keys_under_eight_bytes_takes_no_raw_keys() {
    let set = new(r#"5 voters from "p" to "q"; 1 voter for txn from "patients" to "patients/m""#);
    assert_eq!([voters(&set, "patients"), voters(&set, "patients/a")], [[5, 1]; 2]);
    assert_eq!(voters(&set, "patients/z"), [5, 5]);
}

#[test]
fn a_rule_for_transactional_keys_that_takes_raw_keys_has_a_warning() {
    let set = new(r#"5 voters from "a" to "q"; 1 voter for txn from "p" to "patients/m""#);
    assert_eq!(voters(&set, "patients/z"), [1, 5]);
    let [warning] = &warnings(&set)[..] else { panic!("{:?}", warnings(&set)) };
    assert!(warning.contains(r#"raw keys of `5 voters from "a" to "q"`"#), "{warning}");
    for advised in [r#"from "p" to "patients/m""#, r#"for txn from "patients" to "patients/m""#] {
        let text = format!(r#"5 voters from "a" to "q"; 1 voter {advised}"#);
        assert_eq!(try_set(&set, &text).unwrap().warnings(), []);
    }
}

#[test]
fn rules_with_keywords_are_refused_if_they_cannot_hold() {
    let refusal = |text: &str| try_set(&stored(""), text).unwrap_err();
    let inseparable = r#"1 voter for raw from "a" to "b"; 5 voters for txn from "a" to "b""#;
    assert!(matches!(refusal(inseparable), BadRules::SharedRegions(..)));
    let crossing = r#"1 voter for etcd from "a" to "c"; 1 voter for etcd from "b" to "d""#;
    assert!(matches!(refusal(crossing), BadRules::Crossing(..)));
    assert_eq!(refusal("1 voter for keyspace shop"), BadRules::Keyspace("shop".to_owned()));
    let long = "k".repeat(MAX_KEY_BYTES - 100);
    assert_eq!(refusal(&format!("1 voter for txn from \"{long}\"")), BadRules::LongKey);
}

#[test]
fn a_rule_for_both_kinds_gives_up_no_keys_for_a_new_rule() {
    let set = new(&format!("5 voters {PATIENTS}"));
    let crossing = format!(r#"{set}; 1 voter for txn from "patients/m" to "q""#);
    assert!(matches!(try_set(&set, &crossing), Err(BadRules::SharedRegions(..))));
}

#[test]
fn a_stored_rule_keeps_its_meaning_until_it_is_changed_or_corrected() {
    let rules = format!("2 voters {PATIENTS} where a, b; 3 voters {PATIENTS}");
    let old = stored(&rules);
    assert_eq!(voters(&old, "patients/1"), [5, 3]);
    assert_eq!(
        warnings(&old)[1],
        format!("the rule `3 voters {PATIENTS}` misses the transactional keys {PATIENTS}")
    );
    assert_eq!(try_set(&old, &rules).as_ref(), Ok(&old));

    let beside = format!(
        "1 voter from \"invoices/\" to \"invoices0\"\n3 voter  {PATIENTS};2 voters {PATIENTS} where b,a"
    );
    let beside = try_set(&old, &beside).unwrap();
    assert_eq!([voters(&beside, "patients/1"), voters(&beside, "invoices/1")], [[5, 3], [1, 1]]);
    // Rules that add up must cover the same keys.
    let partly = try_set(&old, &format!("4 voters {PATIENTS}; 3 voters {PATIENTS}")).unwrap();
    assert_eq!(voters(&partly, "patients/1"), [7, 3]);
    let changed = try_set(&old, &format!("7 voters {PATIENTS}")).unwrap();
    assert_eq!(voters(&changed, "patients/1"), [7, 7]);

    let corrected = old.corrected();
    assert_eq!((voters(&corrected, "patients/1"), corrected.warnings()), ([5, 5], vec![]));
    assert_eq!(try_set(&corrected, &rules).as_ref(), Ok(&corrected));
}

#[test]
fn bounds_that_were_encoded_by_hand_are_left_alone() {
    for bounds in [encoded_patients().as_str(), r#"from "patients\xff/" to "patients\xff0""#] {
        let old = stored(&format!("5 voters {bounds}"));
        assert_eq!((voters(&old, "patients/1"), old.warnings()), ([3, 5], vec![]));
        assert_eq!(old.corrected(), old);
        // The pair already covers both kinds.
        let pair = format!("5 voters {bounds}; 1 voter {PATIENTS}");
        assert_eq!(stored(&pair).warnings(), []);
        for set in [stored(&pair), try_set(&old, &pair).unwrap(), new(&pair)] {
            assert_eq!(voters(&set, "patients/1"), [1, 5]);
        }
    }
}

#[test]
fn a_correction_names_only_the_keys_that_change_their_rule() {
    let old = stored(
        r#"5 voters from "a" to "patients/m"; 1 voter from "patients/c" to "patients/d";
        1 voter from "orders/" to "orders0""#,
    );
    let moves = Vec::from_iter(old.warnings().into_iter().map(|it| it.moves.join(", ")));
    let outer = r#"from "patients" to "patients/c", from "patients/d" to "patients/m""#;
    assert_eq!(moves, [outer, r#"from "patients/c" to "patients/d""#]);
}

#[test]
fn a_rule_that_cannot_hold_for_both_kinds_keeps_its_bounds_with_a_warning() {
    let long = "k".repeat(MAX_KEY_BYTES - 100);
    let too_long = format!("5 voters from \"{long}/\" to \"{long}0\"");
    let crossing =
        format!(r#"5 voters {PATIENTS}; 1 voter from "patients\xff/m" to "patients\xff5""#);
    for (text, why) in [(too_long, "too long"), (crossing, "neither rule is narrower")] {
        let set = new(&text);
        assert_eq!(set.user_rules()[0].scope, RuleScope::Bounds);
        let [warning] = &set.warnings()[..] else { panic!("{:?}", set.warnings()) };
        assert!(warning.text.contains(why) && warning.moves.is_empty(), "{warning:?}");
    }

    let set = new(r#"5 voters from "patients/m" to "q""#);
    assert_eq!([voters(&set, "patients/a"), voters(&set, "patients/z")], [[3, 5], [5, 5]]);
    let extra = r#"also covers the transactional keys from "patients" to "patients/m""#;
    assert!(warnings(&set)[0].contains(extra), "{:?}", warnings(&set));
    // Both pieces of advice work.
    assert_eq!(new(r#"5 voters from "patients" to "q""#).warnings(), []);
    let text = format!(r#"{set}; 3 voters for txn from "patients" to "patients/m""#);
    for own in [new(&text), try_set(&set, &text).unwrap()] {
        assert_eq!((voters(&own, "patients/a"), own.warnings()), ([3, 3], vec![]));
        assert_eq!([voters(&own, "patients/z"), voters(&own, "patients0")], [[5, 5]; 2]);
    }
}

/// Returns keys that often share their first group of eight bytes.
fn keys(bytes: &'static [u8]) -> impl Strategy<Value = Vec<u8>> {
    let suffix = proptest::collection::vec(proptest::sample::select(bytes), 0..4);
    (proptest::sample::select(vec![1, 7, 8, 8, 15]), suffix)
        .prop_map(|(length, suffix)| [vec![b'b'; length], suffix].concat())
}

/// Returns rules that earlier releases accept, each with its own condition.
fn rule_texts(bytes: &'static [u8]) -> impl Strategy<Value = String> {
    proptest::collection::vec((keys(bytes), keys(bytes)), 1..6).prop_map(|ends| {
        let mut text = String::new();
        for (index, (a, b)) in ends.into_iter().enumerate() {
            let range = KeyRange::new(a.clone().min(b.clone()), a.max(b));
            let more = format!("{text}1 voter {} where r{index};", range_text(&range));
            if RuleSet::parse(&more, 3).is_ok() {
                text = more;
            }
        }
        text
    })
}

proptest! {
    #[test]
    fn whatever_was_accepted_is_accepted_and_keeps_its_meaning(text in rule_texts(b"\0ab\xf8\xff")) {
        let (old, set) = (stored(&text), new(&text));
        prop_assert_eq!(try_set(&old, &text).unwrap(), old);
        prop_assert_eq!(try_set(&set, &text).unwrap(), set);
    }

    #[test]
    fn a_text_key_follows_its_narrowest_rule_unless_there_is_a_warning(
        text in rule_texts(b"abc"),
        keys in proptest::collection::vec(keys(b"abc"), 20),
    ) {
        let old = stored(&text);
        for set in [new(&text), old.corrected(), old.clone()] {
            let is_exact = set.warnings().is_empty();
            for key in &keys {
                // Compared as raw bytes, the ranges mean what their author has typed.
                let wanted = &old.at(key)[0].conditions;
                prop_assert_eq!(&set.at(key)[0].conditions, wanted);
                prop_assert!(!is_exact || set.at(&encode(key))[0].conditions == *wanted);
            }
        }
        prop_assert!(new(&text).warnings().iter().all(|it| !it.text.contains("misses")));
    }
}
