//! The checksum of a range, which depends neither on key order nor on region boundaries.
//!
//! A CRC is linear, so the XOR of CRCs in TiKV's checksum stays the same if two keys swap values of
//! equal length. A sum of cryptographic hashes does not. Users save checksums, so the formula must
//! never change: see `docs/usage.md#checksums`.

use std::ops::AddAssign;

use bytes::Buf as _;

/// An order-independent checksum of a set of key-value pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The sum of the pairs' hashes, modulo 2¹²⁸. A pair's hash is the first 16 bytes of the BLAKE3
    /// hash of the key's length in 8 bytes, the key and the value. Numbers are big-endian.
    pub hash: u128,
    /// The low 64 bits of `hash`. Despite its name, it is not a CRC, and differs from the checksum
    /// of TiKV's clients.
    pub crc64: u64,
    /// The number of pairs.
    pub keys: u64,
    /// The total bytes of keys and values.
    pub bytes: u64,
}

impl Checksum {
    /// Returns the checksum of `keys` pairs with this sum of hashes and total size.
    pub fn new(hash: u128, keys: u64, bytes: u64) -> Self {
        Self { hash, crc64: hash as u64, keys, bytes }
    }

    /// Returns the checksum of one pair.
    pub fn of(key: &[u8], value: &[u8]) -> Self {
        Self::new(hash_pair(key, value), 1, (key.len() + value.len()) as u64)
    }
}

impl AddAssign for Checksum {
    fn add_assign(&mut self, other: Self) {
        let hash = self.hash.wrapping_add(other.hash);
        *self = Self::new(hash, self.keys + other.keys, self.bytes + other.bytes);
    }
}

/// Returns a pair's term of [`Checksum::hash`].
pub fn hash_pair(key: &[u8], value: &[u8]) -> u128 {
    let length = (key.len() as u64).to_be_bytes();
    let hash = blake3::Hasher::new().update(&length).update(key).update(value).finalize();
    hash.as_bytes().as_slice().get_u128()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(pairs: &[(&str, &str)]) -> Checksum {
        let mut sum = Checksum::default();
        for (key, value) in pairs {
            sum += Checksum::of(key.as_bytes(), value.as_bytes());
        }
        sum
    }

    /// The expected values come from another implementation of BLAKE3. Their sum overflows.
    #[test]
    fn the_formula_is_that_of_the_manual() {
        assert_eq!(sum(&[("a", "1")]).hash, 0x7382a17c10860364d0281e3883f69ad4);
        assert_eq!(sum(&[("b", "2")]).hash, 0xd824fcfc091262bbcd718d715670c7cf);
        assert_eq!(sum(&[("b", "2"), ("a", "1")]).hash, 0x4ba79e78199866209d99aba9da6762a3);
    }

    #[test]
    fn both_numbers_detect_changes_that_a_xor_of_crcs_misses() {
        for (before, after) in [
            ([("a", "100"), ("b", "900")], [("a", "900"), ("b", "100")]),
            ([("a", "100"), ("b", "100")], [("a", "900"), ("b", "900")]),
            ([("a", "b1"), ("c", "")], [("ab", "1"), ("c", "")]),
        ] {
            assert_ne!(sum(&before).crc64, sum(&after).crc64);
            assert_ne!(sum(&before).hash, sum(&after).hash);
        }
    }
}
