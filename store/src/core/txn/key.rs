//! Transactional keys, and where their records lie.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_consensus::engine::{Cf, EngineError};
use quorate_proto::{KeyRange, Tso, key, memcomparable};

use crate::core::keys::corrupt;

/// Bytes of a timestamp behind a key.
const VERSION: usize = 8;

/// A key in its memcomparable form, as the engine has it. Sorts as the plain key does.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

impl Key {
    /// The form of a plain key, as clients send it.
    pub fn new(plain: &[u8]) -> Self {
        Self(Bytes::from(memcomparable::encode(plain)))
    }

    /// The plain key.
    pub fn plain(&self) -> Bytes {
        let plain = memcomparable::decode(&self.0);
        Bytes::from(plain.expect("a key is made of a plain one, or checked when it is read"))
    }

    /// The key whose form that is.
    pub(super) fn parse(form: &[u8]) -> Result<Self, EngineError> {
        match memcomparable::decode(form) {
            Ok(_) => Ok(Self(Bytes::copy_from_slice(form))),
            Err(error) => Err(corrupt("the key of a record", &error)),
        }
    }

    /// True where the stored record is one of this key.
    pub(super) fn is_of(&self, cf: Cf, stored: &[u8]) -> bool {
        key_of(cf, stored) == self.0
    }

    /// The form itself, under which its lock lies.
    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// Where what was committed then lies. The newest comes first.
    pub(super) fn committed(&self, commit_ts: Tso) -> Bytes {
        self.with(!commit_ts.0)
    }

    /// Behind all that was committed, and still among the records of this key.
    pub(super) fn oldest(&self) -> Bytes {
        self.with(u64::MAX)
    }

    /// Where the long value, or the rollback, of the transaction that started then lies.
    pub(super) fn started(&self, start_ts: Tso) -> Bytes {
        self.with(start_ts.0)
    }

    fn with(&self, version: u64) -> Bytes {
        let mut key = BytesMut::with_capacity(self.0.len() + VERSION);
        key.put_slice(&self.0);
        key.put_u64(version);
        key.freeze()
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&key::display(&self.plain()))
    }
}

/// The part of a stored key that says which key it belongs to, and so which region.
pub fn key_of(cf: Cf, stored: &[u8]) -> &[u8] {
    match cf {
        Cf::Write | Cf::Value | Cf::Rollback => &stored[..stored.len().saturating_sub(VERSION)],
        Cf::Raft | Cf::Meta | Cf::Data | Cf::Lock | Cf::Journal => stored,
    }
}

/// The timestamp of a stored key of [`Cf::Write`].
pub(super) fn commit_ts_of(stored: &[u8]) -> Option<Tso> {
    version_of(stored).map(|version| Tso(!version))
}

/// The timestamp of a stored key of [`Cf::Rollback`].
pub(super) fn start_ts_of(stored: &[u8]) -> Option<Tso> {
    version_of(stored).map(Tso)
}

fn version_of(stored: &[u8]) -> Option<u64> {
    stored.last_chunk::<VERSION>().map(|version| u64::from_be_bytes(*version))
}

/// The memcomparable range of plain keys `[start, end)`; an empty end means none.
pub fn encoded_range(start: &[u8], end: &[u8]) -> KeyRange {
    let end = if end.is_empty() { Vec::new() } else { memcomparable::encode(end) };
    KeyRange::new(memcomparable::encode(start), end)
}
