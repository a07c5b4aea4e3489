//! Region bounds as keys that a person can read, and type again.

use std::fmt;

use crate::{KeyRange, key, keyspace, memcomparable};
use bytes::Bytes;

use super::{ETCD_DATA_PREFIX, KeyKind};

/// A key as its application knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypedKey {
    /// The kind, with the keyspace if there is one.
    pub kind: KeyKind,
    /// The key, without the prefix of its kind.
    pub key: Bytes,
}

impl TypedKey {
    /// Returns the key whose [`bound`](Self::bound) is exactly `bound`.
    ///
    /// A bound does not record its kind, and any bound is also a raw key. The result has the most
    /// specific kind that fits.
    pub fn from_bound(bound: &[u8]) -> Self {
        match memcomparable::decode(bound) {
            Ok(stored) => Self::from_stored(&stored),
            Err(memcomparable::NotMemcomparable) => {
                Self { kind: KeyKind::Raw, key: Bytes::copy_from_slice(bound) }
            }
        }
    }

    /// Like [`from_bound`](Self::from_bound), for a bound whose end was cut off. The key is then
    /// cut off too.
    pub fn from_truncated(bound: &[u8]) -> Self {
        let rounded = memcomparable::up(bound);
        let is_encoded = bound.len() > memcomparable::encoded_len(0) && rounded.starts_with(bound);
        Self::from_bound(if is_encoded { &rounded } else { bound })
    }

    /// Reverses [`KeyKind::stored`] for a key that is routed in encoded form, such as the key of a
    /// lock.
    fn from_stored(stored: &[u8]) -> Self {
        let kind = match keyspace::id_of(stored).filter(|id| *id <= keyspace::MAX_ID) {
            Some(id) if stored.starts_with(&keyspace::prefixes(id)[0]) => KeyKind::KeyspaceRaw(id),
            Some(id) => KeyKind::KeyspaceTransactional(id),
            None if stored.starts_with(ETCD_DATA_PREFIX) => KeyKind::Etcd,
            None => KeyKind::Transactional,
        };
        Self { kind, key: Bytes::copy_from_slice(&stored[kind.stored(&[]).len()..]) }
    }

    /// Returns the key's bound.
    pub fn bound(&self) -> Bytes {
        self.kind.bound(&self.key)
    }
}

/// Writes a raw key as plain text, and any other key in quotes after its kind: `user/7`,
/// `txn "user/7"`, `keyspace 3 raw "user/7"`. Quotes in the key are escaped, so a raw key cannot
/// pass for another kind. [`key::parse`] accepts the key's text.
impl fmt::Display for TypedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = key::display(&self.key).replace('"', "\\x22");
        if self.kind == KeyKind::Raw {
            return f.write_str(&text);
        }
        write!(f, "{} \"{text}\"", self.kind)
    }
}

/// Formats a bound for a message, as [`TypedKey`] does.
pub fn show(bound: &[u8]) -> String {
    TypedKey::from_bound(bound).to_string()
}

/// Formats a range of bounds for a message: `[txn "a", ∞)`.
pub fn show_range(bounds: &KeyRange) -> String {
    let end = if bounds.end.is_empty() { "∞".to_owned() } else { show(&bounds.end) };
    format!("[{}, {end})", show(&bounds.start))
}
