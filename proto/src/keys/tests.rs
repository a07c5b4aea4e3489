//! Tests of the translation against its definition: a range of bounds holds a key if it contains
//! the key's bound.

use crate::key;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn kind() -> impl Strategy<Value = KeyKind> {
    let id = || prop::sample::select(vec![0, 1, 0xff, 0x100, keyspace::MAX_ID]);
    prop_oneof![
        Just(KeyKind::Raw),
        Just(KeyKind::Transactional),
        Just(KeyKind::Etcd),
        id().prop_map(KeyKind::KeyspaceRaw),
        id().prop_map(KeyKind::KeyspaceTransactional),
    ]
}

/// Generates keys that share long prefixes, and end in bytes that resemble padding or markers.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop::sample::select(vec![0, 0, 1, b'a', b'"', 0xf7, 0xfe, 0xff, 0xff]);
    (0..18_usize, prop::collection::vec(byte, 0..4))
        .prop_map(|(shared, tail)| [vec![b'a'; shared], tail].concat())
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    (0..18_usize, "[ab/0]{0,3}").prop_map(|(shared, tail)| ("a".repeat(shared) + &tail).into())
}

fn range() -> impl Strategy<Value = KeyRange> {
    (key(), key()).prop_map(|(start, end)| KeyRange::new(start, end))
}

/// Generates bounds of every kind, also truncated and extended ones.
fn bound() -> impl Strategy<Value = Vec<u8>> {
    (kind(), key(), 0..40_usize, prop::option::weighted(0.2, any::<u8>())).prop_map(
        |(kind, key, length, extra)| {
            kind.bound(&key).into_iter().take(length).chain(extra).collect()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn bounds_sort_like_their_keys(kind in kind(), a in key(), b in key()) {
        prop_assert_eq!(kind.bound(&a).cmp(&kind.bound(&b)), a.cmp(&b));
    }

    #[test]
    fn a_range_holds_exactly_its_keys(kind in kind(), keys in range(), key in key()) {
        prop_assert_eq!(kind.range(&keys).contains(&kind.bound(&key)), keys.contains(&key));
        prop_assert_eq!(kind.keys_in(&kind.range(&keys)), keys.intersection(&keys));
    }

    #[test]
    fn a_prefix_holds_exactly_its_keys(kind in kind(), prefix in key(), key in key()) {
        prop_assert_eq!(kind.prefix(&prefix).contains(&kind.bound(&key)), key.starts_with(&prefix));
    }

    #[test]
    fn keyspaces_and_etcd_hold_no_keys_of_each_other(a in kind(), b in kind(), key in key()) {
        if !a.stored(&[]).is_empty() {
            prop_assert_eq!(a.all().contains(&b.bound(&key)), a == b);
        }
    }

    #[test]
    fn any_bounds_translate_to_the_keys_within(
        kind in kind(), start in bound(), end in bound(), key in key(),
    ) {
        let bounds = KeyRange::new(start, end);
        let is_within = kind.keys_in(&bounds).is_some_and(|keys| keys.contains(&key));
        prop_assert_eq!(is_within, bounds.contains(&kind.bound(&key)));
    }

    #[test]
    fn a_shown_bound_can_be_typed_again(bound in bound()) {
        let typed = TypedKey::from_bound(&bound);
        let shown = typed.to_string();
        let text = shown.split('"').nth(1).unwrap_or(&shown);
        prop_assert_eq!(typed.kind.bound(&key::parse(text)?), bound);
    }

    #[test]
    fn the_bound_of_text_reveals_its_kind(kind in kind(), key in text()) {
        prop_assert_eq!(TypedKey::from_bound(&kind.bound(&key)), TypedKey { kind, key: key.into() });
    }

    #[test]
    fn a_scope_holds_its_keys_of_every_kind(keys in range(), key in key()) {
        for scope in [Scope::Plain, Scope::Etcd, Scope::Keyspace(0xff)] {
            for kind in scope.kinds() {
                let is_held = scope.bounds(&keys).contains(&kind.bound(&key));
                prop_assert!(is_held || !keys.contains(&key), "{kind}");
            }
        }
    }

    #[test]
    fn a_textual_prefix_holds_no_other_text(prefix in text(), key in text()) {
        let bounds = Scope::Plain.bounds(&KeyRange::with_prefix(&prefix));
        prop_assert_eq!(bounds.len(), if prefix.len() > 8 { 2 } else { 1 });
        for kind in Scope::Plain.kinds() {
            prop_assert_eq!(bounds.contains(&kind.bound(&key)), key.starts_with(&prefix));
        }
    }
}

#[test]
fn each_kind_has_its_stored_form_and_its_text() {
    for (kind, bound, shown) in [
        (KeyKind::Raw, &b"patients/"[..], "patients/"),
        (KeyKind::Transactional, b"patients\xff/\0\0\0\0\0\0\0\xf8", r#"txn "patients/""#),
        (KeyKind::Etcd, b"__etcd/k\xff/patient\xffs/\0\0\0\0\0\0\xf9", r#"etcd "patients/""#),
        (
            KeyKind::KeyspaceRaw(258),
            b"r\0\x01\x02pati\xffents/\0\0\0\xfc",
            r#"keyspace 258 raw "patients/""#,
        ),
        (
            KeyKind::KeyspaceTransactional(1),
            b"x\0\0\x01pati\xffents/\0\0\0\xfc",
            r#"keyspace 1 txn "patients/""#,
        ),
    ] {
        assert_eq!(kind.bound(b"patients/"), bound);
        assert_eq!(show(bound), shown);
    }
    assert_eq!(show(br#"txn "a""#), r"txn \x22a\x22");
    assert_eq!(show_range(&KeyKind::Transactional.prefix(b"\xff")), r#"[txn "\xff", ∞)"#);
}

#[test]
fn long_keys_fit_the_limit_on_bounds() {
    for kind in [KeyKind::Raw, KeyKind::Transactional, KeyKind::Etcd, KeyKind::KeyspaceRaw(1)] {
        let longest = vec![b'k'; kind.max_split_key_bytes()];
        let longer = [&longest[..], b"k"].concat();
        assert!(kind.bound(&longest).len() <= MAX_KEY_BYTES);
        assert!(kind.bound(&longer).len() > MAX_KEY_BYTES);
        assert_eq!(kind.lookup_key(&longer).len(), MAX_KEY_BYTES);
        assert!(kind.lookup_key(&longer) >= kind.bound(&longest));
    }
}

#[test]
fn a_truncated_bound_keeps_its_kind() {
    for kind in [KeyKind::Raw, KeyKind::Transactional, KeyKind::Etcd, KeyKind::KeyspaceRaw(1)] {
        for length in 250..260 {
            let typed = TypedKey::from_truncated(&kind.bound(&[b'k'; 300])[..length]);
            assert_eq!(typed.kind, kind);
            assert!(typed.key.len() > 200 && [b'k'; 300].starts_with(&typed.key), "{typed}");
        }
    }
}
