//! TiKV's checksum of raw data. It does not depend on order, nor on where regions end.

use crc::{CRC_64_XZ, Crc, Table};

/// ECMA-182, as TiKV and Go's `hash/crc64` compute it.
static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// The CRC-64 of these bytes, one behind the other.
pub fn crc64(parts: &[&[u8]]) -> u64 {
    let mut digest = CRC.digest();
    parts.iter().for_each(|part| digest.update(part));
    digest.finalize()
}

/// Equal for equal pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the CRC-64 of each key with its value.
    pub crc64: u64,
    /// How many pairs there are.
    pub keys: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
}

impl Checksum {
    /// Of one pair.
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
