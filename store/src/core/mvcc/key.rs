//! Transactional keys, and the engine keys of their MVCC records.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_engine::{Cf, EngineError};
use quorate_proto::{KeyRange, Tso, key, memcomparable};

use crate::core::format::keys::corrupt;

/// Length of the timestamp suffix.
const TIMESTAMP_BYTES: usize = 8;
/// The suffix of [`Key::versions_end`].
pub(super) const VERSIONS_END: [u8; TIMESTAMP_BYTES] = [u8::MAX; TIMESTAMP_BYTES];

/// A key in memcomparable form, as stored in the engine. It sorts like the user key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// Encodes a user key.
    pub fn new(user_key: &[u8]) -> Self {
        Self(Bytes::from(memcomparable::encode(user_key)))
    }

    /// Returns the user key.
    pub fn user_key(&self) -> Bytes {
        let user_key = memcomparable::decode(&self.0);
        Bytes::from(user_key.expect("keys are validated when they are created"))
    }

    /// Validates an encoded key read from the engine.
    pub(in crate::core) fn parse(encoded: &[u8]) -> Result<Self, EngineError> {
        match memcomparable::decode(encoded) {
            Ok(_) => Ok(Self(Bytes::copy_from_slice(encoded))),
            Err(error) => Err(corrupt("the key of a record", &error)),
        }
    }

    /// Returns true if the engine key `stored` belongs to this key.
    pub(super) fn owns_record(&self, cf: Cf, stored: &[u8]) -> bool {
        key_of(cf, stored) == self.0
    }

    /// Returns the encoded key, which is also the engine key of its lock.
    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// Returns the engine key of the write record at `commit_ts`. Newer records sort first.
    pub(super) fn write_key(&self, commit_ts: Tso) -> Bytes {
        self.with_suffix(!commit_ts.0)
    }

    /// Returns a bound that sorts after all records of this key and before the next key.
    pub(super) fn versions_end(&self) -> Bytes {
        [&self.0[..], &VERSIONS_END].concat().into()
    }

    /// Returns the engine key of a transaction's long value or rollback record.
    pub(in crate::core) fn start_ts_key(&self, start_ts: Tso) -> Bytes {
        self.with_suffix(start_ts.0)
    }

    fn with_suffix(&self, version: u64) -> Bytes {
        let mut key = BytesMut::with_capacity(self.0.len() + TIMESTAMP_BYTES);
        key.put_slice(&self.0);
        key.put_u64(version);
        key.freeze()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&key::display(&self.user_key()))
    }
}

/// Strips any timestamp suffix from an engine key. The rest determines the region.
pub fn key_of(cf: Cf, stored: &[u8]) -> &[u8] {
    match cf {
        Cf::Write | Cf::Value | Cf::Rollback => {
            &stored[..stored.len().saturating_sub(TIMESTAMP_BYTES)]
        }
        Cf::Raft | Cf::Meta | Cf::Data | Cf::Lock | Cf::Journal => stored,
    }
}

/// Returns the commit timestamp in a key of [`Cf::Write`].
pub(super) fn commit_ts_of(stored: &[u8]) -> Option<Tso> {
    version_of(stored).map(|version| Tso(!version))
}

/// Returns the start timestamp in a key of [`Cf::Value`] or [`Cf::Rollback`].
pub(in crate::core) fn start_ts_of(stored: &[u8]) -> Option<Tso> {
    version_of(stored).map(Tso)
}

fn version_of(stored: &[u8]) -> Option<u64> {
    stored.last_chunk::<TIMESTAMP_BYTES>().map(|version| u64::from_be_bytes(*version))
}

/// Encodes the range of user keys `[start, end)`; an empty `end` is unbounded.
pub fn encoded_range(start: &[u8], end: &[u8]) -> KeyRange {
    let end = if end.is_empty() { Vec::new() } else { memcomparable::encode(end) };
    KeyRange::new(memcomparable::encode(start), end)
}
