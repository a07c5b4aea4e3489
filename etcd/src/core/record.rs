//! The stored values of client keys and of the compacted revision.
//!
//! A record is the format byte, four varints (version, lease, creation revision and modification
//! revision) and the client's value. A writer does not know its commit timestamp in advance, so a
//! revision of zero stands for the record's own commit.
//!
//! The creation revision is padded, so that a record keeps its size when a rewrite fills in that
//! revision and raises the version. Rewriting keys could otherwise fill a quota.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::{
    error::{Error, Result},
    layout::FORMAT,
};
use crate::pb;

/// The most bytes that precede the client's value.
pub const MAX_HEADER_BYTES: usize = 1 + 4 * 10;
/// The bytes that the version and the creation revision take together, unless they need more.
const PADDED_BYTES: usize = 11;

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
        let version = self.version.cast_unsigned();
        encode_varint(version, &mut stored);
        encode_varint(self.lease.cast_unsigned(), &mut stored);
        let created = self.create_revision.unwrap_or(0).cast_unsigned();
        encode_padded(created, PADDED_BYTES - encoded_len_varint(version), &mut stored);
        encode_varint(self.mod_revision.unwrap_or(0).cast_unsigned(), &mut stored);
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

/// Appends a varint of at least `length` bytes, whose further groups of bits are zero.
fn encode_padded(number: u64, length: usize, stored: &mut Vec<u8>) {
    const CONTINUES: u8 = 0x80;
    encode_varint(number, stored);
    for _ in encoded_len_varint(number)..length {
        let last = stored.len() - 1;
        stored[last] |= CONTINUES;
        stored.push(0);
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
        let padded = Bytes::from_static(b"\x01\x02\x03\xac\x82\x80\x80\x80\x80\x80\x80\x80\0\0v");
        assert_eq!(record.encode(), padded);
        assert_eq!(Record::decode(padded), Ok(record.clone()));
        assert_eq!(Record::decode(stored.clone()), Ok(record.clone()));
        assert!((0..6).all(|length| Record::decode(stored.slice(..length)).is_err()));
        assert!(Record::decode("foreign value".into()).is_err());

        let imported = Record { value: Bytes::new(), lease: -1, mod_revision: Some(400), ..record };
        assert_eq!(Record::decode(imported.encode()), Ok(imported.clone()));
        assert_eq!(imported.into_key_value("k".into(), 900).mod_revision, 400);
    }

    #[test]
    fn a_rewrite_with_a_value_of_the_same_size_keeps_the_size() {
        let (value, create_revision, mod_revision) = Default::default();
        let first = Record { value, version: 1, lease: 0, create_revision, mod_revision };
        for (version, created) in [(2, 5), (128, 1 << 40), (2_000_000, 1 << 53)] {
            let rewritten = Record { version, create_revision: Some(created), ..first.clone() };
            assert_eq!(rewritten.encode().len(), first.encode().len());
            assert_eq!(Record::decode(rewritten.encode()), Ok(rewritten));
        }
    }
}
