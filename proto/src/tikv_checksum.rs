//! TiKV's checksum of raw data. It is independent of key order and of region boundaries.

use crc::{CRC_64_XZ, Crc, Table};

/// ECMA-182, as TiKV and Go's `hash/crc64` compute it.
static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// Returns the CRC-64 of the concatenation of `parts`.
pub fn crc64(parts: &[&[u8]]) -> u64 {
    let mut digest = CRC.digest();
    parts.iter().for_each(|part| digest.update(part));
    digest.finalize()
}

/// An order-independent checksum of a set of key-value pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the CRC-64 of each key with its value.
    pub crc64: u64,
    /// The number of pairs.
    pub keys: u64,
    /// The total bytes of keys and values.
    pub bytes: u64,
}

impl Checksum {
    /// Returns the checksum of one pair.
    pub fn of(key: &[u8], value: &[u8]) -> Self {
        Self { crc64: crc64(&[key, value]), keys: 1, bytes: (key.len() + value.len()) as u64 }
    }
}

impl std::ops::AddAssign for Checksum {
    fn add_assign(&mut self, other: Self) {
        self.crc64 ^= other.crc64;
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}
