//! The unit of bulk export and import.

use bytes::Bytes;

/// A key with its value and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BulkRecord {
    /// The key in its stored form, including any API V2 prefix.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When a raw key expires, in milliseconds since the Unix epoch by placement's clock.
    pub expires_ms: Option<u64>,
}

impl BulkRecord {
    /// Returns the size of the key and value in bytes.
    pub fn size(&self) -> usize {
        self.key.len() + self.value.len()
    }
}
