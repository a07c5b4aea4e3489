//! Tests of memcomparable encoding, and of rounding region boundaries up to valid encodings,
//! against their definitions, with keys near group boundaries.

use proptest::prelude::*;

use super::*;

/// Generates bytes, mostly those that can be mistaken for padding or markers.
fn byte() -> impl Strategy<Value = u8> {
    prop_oneof![6 => Just(0), 2 => Just(1), 2 => Just(b'a'), 3 => Just(0xff), 3 => 0xf6_u8..=0xfe]
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(byte(), 0..20)
}

/// Generates region boundaries: raw keys, encodings, and truncated, extended or altered encodings.
fn boundary() -> impl Strategy<Value = Vec<u8>> {
    let mangled =
        (key(), any::<prop::sample::Index>(), byte(), key()).prop_map(|(key, at, byte, suffix)| {
            let mut bound = encode(&key);
            let at = at.index(bound.len());
            bound[at] = byte;
            bound.extend(suffix);
            bound
        });
    let truncated = (key(), any::<prop::sample::Index>()).prop_map(|(key, at)| {
        let mut bound = encode(&key);
        bound.truncate(at.index(bound.len() + 1));
        bound
    });
    prop_oneof![key(), key().prop_map(|key| encode(&key)), mangled, truncated]
}

/// Returns keys whose encodings may be adjacent to `boundary`: its data bytes, truncated or with an
/// altered end.
fn keys_near(boundary: &[u8]) -> Vec<Vec<u8>> {
    let data: Vec<u8> = boundary
        .chunks(ENCODED)
        .flat_map(|group| &group[..group.len().min(GROUP)])
        .copied()
        .collect();
    let mut keys = Vec::new();
    for length in 0..=data.len() {
        let mut key = data[..length].to_vec();
        for _ in 0..=GROUP {
            keys.push(key.clone());
            key.push(0);
        }
        if let Some(last) = data[..length].last() {
            for other in [last.wrapping_sub(1), last.wrapping_add(1), 0xff] {
                keys.push([&data[..length - 1], &[other]].concat());
            }
        }
    }
    keys
}

#[test]
fn encoding_matches_tikv() {
    let cases: [(&[u8], &[u8]); 5] = [
        (b"", b"\0\0\0\0\0\0\0\0\xf7"),
        (b"abc", b"abc\0\0\0\0\0\xfa"),
        (b"abcdefgh", b"abcdefgh\xff\0\0\0\0\0\0\0\0\xf7"),
        (b"abcdefghi", b"abcdefgh\xffi\0\0\0\0\0\0\0\xf8"),
        (b"\xff", crate::limits::SENTINEL_START),
    ];
    for (key, encoded) in cases {
        assert_eq!(encode(key), encoded);
        assert_eq!(decode(encoded).unwrap(), key);
    }
}

#[test]
fn invalid_encodings_are_rejected() {
    let bad: [&[u8]; 7] = [
        b"",
        b"abc",
        b"abc\0\0\0\0\0\xf9",
        b"abc\0\0\0\0\0\xf6",
        b"abcdefgh\xff",
        b"abc\0\0\0\0\0\xfaabc\0\0\0\0\0\xfa",
        b"abc\0\0\0\0\0\xfaa",
    ];
    for bytes in bad {
        assert_eq!(decode(bytes), Err(NotMemcomparable), "{bytes:?}");
    }
}

#[test]
fn region_between_adjacent_encodings_has_no_transactional_key() {
    let rounded = |start: &'static [u8], end: &'static [u8]| round(&KeyRange::new(start, end));
    assert_eq!(rounded(b"", b""), Some(KeyRange::default()));
    assert_eq!(rounded(b"", b"\0"), None, "only the empty raw key lies there");
    assert_eq!(rounded(b"abc\0\0\0\0\0\xfab", b"abc\0\0\0\0\0\xfac"), None);
    let all = KeyRange::new(encode(b"abc"), encode(b"abd"));
    assert_eq!(rounded(b"abc", b"abd"), Some(all.clone()));
    assert_eq!(round(&all), Some(all), "rounding must not change valid encodings");
}

proptest! {
    #[test]
    fn encoding_preserves_order_and_round_trips(left in key(), right in key()) {
        let (one, other) = (encode(&left), encode(&right));
        prop_assert_eq!(one.len(), encoded_len(left.len()));
        prop_assert_eq!(one.cmp(&other), left.cmp(&right));
        prop_assert!(left == right || !one.starts_with(&other), "encodings must be prefix-free");
        prop_assert_eq!(decode(&one).unwrap(), left);
    }

    #[test]
    fn only_valid_encodings_are_decoded(bytes in boundary()) {
        if let Ok(key) = decode(&bytes) {
            prop_assert_eq!(encode(&key), bytes);
        }
    }

    #[test]
    fn rounding_up_gives_the_smallest_encoding_at_or_above(bound in boundary(), any in prop::collection::vec(key(), 8)) {
        let rounded = up(&bound);
        prop_assert!(rounded >= bound);
        prop_assert!(bound.is_empty() == rounded.is_empty());
        prop_assert!(bound.is_empty() || decode(&rounded).is_ok(), "{rounded:?} is not a valid encoding");
        for key in keys_near(&bound).iter().chain(&any) {
            let encoded = encode(key);
            prop_assert_eq!(encoded >= bound, encoded >= rounded, "rounding skipped {:?}", key);
            // The same holds for all versions of the key.
            let version = [&encoded[..], &[0xff; 8]].concat();
            prop_assert_eq!(encoded >= rounded, version >= rounded);
        }
    }

    #[test]
    fn rounding_preserves_the_region_of_every_key(one in boundary(), other in boundary(), key in key()) {
        let range = KeyRange::new(one.clone().min(other.clone()), one.max(other));
        prop_assume!(range.end.is_empty() || range.start < range.end);
        let encoded = encode(&key);
        let rounded = round(&range);
        prop_assert_eq!(range.contains(&encoded), rounded.is_some_and(|range| range.contains(&encoded)));
    }
}
