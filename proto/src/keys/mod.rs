//! The translation between the keys that people type and region bounds, in both directions.
//!
//! All kinds of keys share one ordered space, which regions divide. A key's position in that space
//! is its *bound*. Only a raw key is its own bound; M is the [`memcomparable`] encoding:
//!
//! | [`KeyKind`] | Bound of `key` |
//! |---|---|
//! | raw | `key` |
//! | transactional | M(`key`) |
//! | etcd | M(`__etcd/k/` `key`) |
//! | raw, in a keyspace | M(`r` id `key`) |
//! | transactional, in a keyspace | M(`x` id `key`) |
//!
//! M inserts a byte after every eight, so a typed key must never be compared with a region's bounds
//! directly. [`KeyKind`] translates keys, ranges and prefixes of one kind, and [`Scope`] those of
//! all kinds that an application sees. [`TypedKey`] translates a bound back.
//!
//! The kind always comes from a flag or a keyword. Nothing here infers it from a key's text.

mod typed;

use std::fmt;

use crate::limits::MAX_KEY_BYTES;
use crate::{KeyRange, RangeSet, keyspace, memcomparable};
use bytes::Bytes;

pub use self::typed::{TypedKey, show, show_range};

/// The prefix of all transactional keys that etcd's gateways write, including leases.
pub const ETCD_PREFIX: &[u8] = b"__etcd/";
/// The prefix of the transactional keys that hold the keys of etcd's clients.
pub const ETCD_DATA_PREFIX: &[u8] = b"__etcd/k/";
/// The prefix of those keys in grants.
pub const ETCD_GRANT_PREFIX: &[u8] = b"etcd:";

/// The API through which a key is written, which determines its bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyKind {
    /// A key of the raw API.
    Raw,
    /// A key of the transactional API.
    Transactional,
    /// A key of etcd's API.
    Etcd,
    /// A raw key of API V2, in the keyspace with this id.
    KeyspaceRaw(u32),
    /// A transactional key of API V2, in the keyspace with this id.
    KeyspaceTransactional(u32),
}

impl KeyKind {
    /// Returns the bound of `key`: a region holds the key if its range contains that bound. Bounds
    /// of one kind sort like their keys.
    pub fn bound(self, key: &[u8]) -> Bytes {
        match self {
            Self::Raw => Bytes::copy_from_slice(key),
            Self::Transactional
            | Self::Etcd
            | Self::KeyspaceRaw(_)
            | Self::KeyspaceTransactional(_) => memcomparable::encode(&self.stored(key)).into(),
        }
    }

    /// Returns the key with which to look up the region of `key` in placement.
    ///
    /// This is the bound, cut to the length that placement accepts. No region bound is longer, so
    /// the cut does not change the region.
    pub fn lookup_key(self, key: &[u8]) -> Bytes {
        let mut bound = self.bound(key);
        bound.truncate(MAX_KEY_BYTES);
        bound
    }

    /// Returns the length of the longest key at which a region can start.
    pub fn max_split_key_bytes(self) -> usize {
        let group = memcomparable::encoded_len(0);
        match self {
            Self::Raw => MAX_KEY_BYTES,
            // The last group ends with at least one byte of padding.
            Self::Transactional
            | Self::Etcd
            | Self::KeyspaceRaw(_)
            | Self::KeyspaceTransactional(_) => {
                MAX_KEY_BYTES / group * (group - 1) - 1 - self.stored(&[]).len()
            }
        }
    }

    /// Returns the bounds that hold exactly `keys`, among the keys of this kind. An empty start or
    /// end stands for the first or last key of this kind.
    pub fn range(self, keys: &KeyRange) -> KeyRange {
        let stored = self.stored_range(keys);
        if self == Self::Raw {
            return stored;
        }
        let encode = |key: &[u8]| if key.is_empty() { vec![] } else { memcomparable::encode(key) };
        KeyRange::new(encode(&stored.start), encode(&stored.end))
    }

    /// Returns the bounds of the keys that start with `prefix`.
    pub fn prefix(self, prefix: &[u8]) -> KeyRange {
        self.range(&KeyRange::with_prefix(prefix))
    }

    /// Returns the bounds of all keys of this kind.
    pub fn all(self) -> KeyRange {
        self.range(&KeyRange::default())
    }

    /// Reverses [`range`](Self::range): returns the keys of this kind that lie within `bounds`,
    /// which may be any byte strings. Returns `None` if no such key can exist.
    pub fn keys_in(self, bounds: &KeyRange) -> Option<KeyRange> {
        if self == Self::Raw {
            return bounds.intersection(bounds);
        }
        let rounded = memcomparable::round(bounds)?;
        // A rounded bound is either empty or a valid encoding.
        let decode = |bound: &[u8]| memcomparable::decode(bound).unwrap_or_default();
        let stored = KeyRange::new(decode(&rounded.start), decode(&rounded.end));
        let stored = stored.intersection(&self.stored_range(&KeyRange::default()))?;
        let prefix = self.stored(&[]);
        // An end without the prefix is past the last key of this kind.
        let strip = |key: &[u8]| key.strip_prefix(&prefix[..]).map(<[u8]>::to_vec);
        let (start, end) = (strip(&stored.start)?, strip(&stored.end));
        if !prefix.is_empty() && end.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        Some(KeyRange::new(start, end.unwrap_or_default()))
    }

    /// Returns `key` as stores see it before they encode it: with the prefix of etcd's keys or of
    /// its keyspace.
    pub fn stored(self, key: &[u8]) -> Bytes {
        let prefix = match self {
            Self::Raw | Self::Transactional => Bytes::new(),
            Self::Etcd => Bytes::from_static(ETCD_DATA_PREFIX),
            Self::KeyspaceRaw(id) => keyspace::prefixes(id)[0].clone(),
            Self::KeyspaceTransactional(id) => keyspace::prefixes(id)[1].clone(),
        };
        [&prefix, key].concat().into()
    }

    /// Does the same as [`stored`](Self::stored) for a range.
    pub fn stored_range(self, keys: &KeyRange) -> KeyRange {
        let end = match self {
            _ if !keys.end.is_empty() => self.stored(&keys.end),
            Self::Raw | Self::Transactional => Bytes::new(),
            Self::Etcd => KeyRange::with_prefix(ETCD_DATA_PREFIX).end,
            // As in TiKV's clients, a keyspace ends where the next one starts.
            Self::KeyspaceRaw(id) => Self::KeyspaceRaw(id + 1).stored(&[]),
            Self::KeyspaceTransactional(id) => Self::KeyspaceTransactional(id + 1).stored(&[]),
        };
        KeyRange::new(self.stored(&keys.start), end)
    }

    /// Returns the id of the keyspace, if this kind belongs to one.
    pub fn keyspace(self) -> Option<u32> {
        match self {
            Self::Raw | Self::Transactional | Self::Etcd => None,
            Self::KeyspaceRaw(id) | Self::KeyspaceTransactional(id) => Some(id),
        }
    }

    /// Returns true if keys of this kind are stored with MVCC versions.
    pub fn is_transactional(self) -> bool {
        match self {
            Self::Raw | Self::KeyspaceRaw(_) => false,
            Self::Transactional | Self::Etcd | Self::KeyspaceTransactional(_) => true,
        }
    }

    /// Returns `raw`, `txn` or `etcd`: the kind's word in flags and in JSON, without its keyspace.
    pub fn keyword(self) -> &'static str {
        match self {
            Self::Raw | Self::KeyspaceRaw(_) => "raw",
            Self::Transactional | Self::KeyspaceTransactional(_) => "txn",
            Self::Etcd => "etcd",
        }
    }
}

/// Writes the keyword, after the keyspace's id if there is one: `txn`, `keyspace 3 raw`.
impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(id) = self.keyspace() {
            write!(f, "keyspace {id} ")?;
        }
        f.write_str(self.keyword())
    }
}

/// All kinds of keys that one application sees. A policy for "the keys under a prefix", such as a
/// placement rule, applies to a scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// The raw and transactional keys of API V1.
    Plain,
    /// The keys of etcd's clients.
    Etcd,
    /// The raw and transactional keys of the keyspace with this id.
    Keyspace(u32),
}

impl Scope {
    /// Returns the kinds of keys in this scope.
    pub fn kinds(self) -> Vec<KeyKind> {
        match self {
            Self::Plain => vec![KeyKind::Raw, KeyKind::Transactional],
            Self::Etcd => vec![KeyKind::Etcd],
            Self::Keyspace(id) => {
                vec![KeyKind::KeyspaceRaw(id), KeyKind::KeyspaceTransactional(id)]
            }
        }
    }

    /// Returns the bounds that hold `keys` for every kind in this scope: one or two ranges.
    ///
    /// Raw and transactional keys of API V1 are interleaved, so the bounds of one kind can also
    /// hold other keys of the other kind, which [`KeyKind::keys_in`] reveals. For a prefix without
    /// the bytes `00` and `ff`, those are only raw keys whose ninth byte is `ff`, which UTF-8 text
    /// never is. If both ends have at most eight bytes and neither ends in `00`, the result is
    /// `keys` itself.
    pub fn bounds(self, keys: &KeyRange) -> RangeSet {
        match self {
            Self::Plain => {
                let transactional = KeyRange::new(shared(&keys.start), shared(&keys.end));
                [keys.clone(), transactional].into_iter().collect()
            }
            Self::Etcd | Self::Keyspace(_) => {
                self.kinds().into_iter().map(|kind| kind.range(keys)).collect()
            }
        }
    }
}

/// Returns true if a region that starts at the raw key `key` also starts at the transactional key
/// `key`. The empty key, which stands for either end, does.
pub fn is_shared_bound(key: &[u8]) -> bool {
    key.is_empty() || memcomparable::up(key) == memcomparable::encode(key)
}

/// Returns a bound for the transactional key `key`, which is the raw key's bound if possible.
fn shared(key: &Bytes) -> Bytes {
    if is_shared_bound(key) { key.clone() } else { KeyKind::Transactional.bound(key) }
}

#[cfg(test)]
mod tests;
