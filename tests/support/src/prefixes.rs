//! The key prefixes that tests spread over the regions of a cluster.

use bytes::Bytes;

/// Returns the one-byte key prefixes of the tests' workloads.
pub fn key_prefixes() -> impl Iterator<Item = u8> + Clone {
    b'a'..=b'l'
}

/// Returns the split keys that give each prefix its own region.
pub fn split_keys() -> Vec<Bytes> {
    key_prefixes().skip(1).map(|letter| Bytes::copy_from_slice(&[letter])).collect()
}
