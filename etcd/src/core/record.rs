//! The stored values of client keys and of the compacted revision.
//!
//! A record is the format byte, four varints (version, lease, creation revision and modification
//! revision) and the client's value. A writer does not know its commit timestamp in advance, so a
//! revision of zero stands for the record's own commit.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::{
    error::{Error, Result},
    layout::FORMAT,
};
use crate::pb;

/// The most bytes that precede the client's value.
pub const MAX_HEADER_BYTES: usize = 1 + 4 * 10;

/// One version of a client's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The client's value, which may be empty.
    pub value: Bytes,
    /// The number of puts since the key was last absent.
    pub version: i64,
    /// The key's lease, or zero.
    pub lease: i64,
    /// The revision that created the key, unless this record's commit did.
    pub create_revision: Option<i64>,
    /// The revision of this version, if it was imported.
    pub mod_revision: Option<i64>,
}

impl Record {
    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        let mut stored = Vec::with_capacity(MAX_HEADER_BYTES + self.value.len());
        stored.push(FORMAT);
        let (created, modified) = (self.create_revision, self.mod_revision);
        for number in [self.version, self.lease, created.unwrap_or(0), modified.unwrap_or(0)] {
            encode_varint(number.cast_unsigned(), &mut stored);
        }
        stored.extend_from_slice(&self.value);
        stored.into()
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a gateway did not write it.
    pub fn decode(mut stored: Bytes) -> Result<Self> {
        let corrupt = || Error::Corrupt("a key's record has an unknown format".to_owned());
        if stored.try_get_u8() != Ok(FORMAT) {
            return Err(corrupt());
        }
        let mut number = || decode_varint(&mut stored).map(u64::cast_signed).map_err(|_| corrupt());
        Ok(Self {
            version: number()?,
            lease: number()?,
            create_revision: Some(number()?).filter(|revision| *revision != 0),
            mod_revision: Some(number()?).filter(|revision| *revision != 0),
            value: stored,
        })
    }

    /// Returns the pair that clients see, for a record that was committed at `commit_revision`.
    pub fn into_key_value(self, key: Bytes, commit_revision: i64) -> pb::KeyValue {
        pb::KeyValue {
            key,
            create_revision: self.create_revision.unwrap_or(commit_revision),
            mod_revision: self.mod_revision.unwrap_or(commit_revision),
            version: self.version,
            value: self.value,
            lease: self.lease,
        }
    }
}

/// Returns the stored form of the compacted revision.
pub fn encode_compaction(revision: i64) -> Bytes {
    Bytes::copy_from_slice(&revision.to_be_bytes())
}

/// Parses the stored form of the compacted revision.
///
/// # Errors
/// [`Error::Corrupt`] if a gateway did not write it.
pub fn decode_compaction(stored: &[u8]) -> Result<i64> {
    let corrupt = |_| Error::Corrupt("the compacted revision has an unknown format".to_owned());
    stored.try_into().map(i64::from_be_bytes).map_err(corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_format_1_are_stable() {
        let stored = Bytes::from_static(b"\x01\x02\x03\xac\x02\0v");
        let (value, create_revision) = ("v".into(), Some(300));
        let record = Record { value, version: 2, lease: 3, create_revision, mod_revision: None };
        assert_eq!(record.encode(), stored);
        assert_eq!(Record::decode(stored.clone()), Ok(record.clone()));
        assert!((0..6).all(|length| Record::decode(stored.slice(..length)).is_err()));
        assert!(Record::decode("foreign value".into()).is_err());

        let imported = Record { value: Bytes::new(), lease: -1, mod_revision: Some(400), ..record };
        assert_eq!(Record::decode(imported.encode()), Ok(imported.clone()));
        assert_eq!(imported.into_key_value("k".into(), 900).mod_revision, 400);
    }
}
