//! Keys of optional gRPC request metadata. Older servers ignore them.

/// The milliseconds for which a status request may wait for other placement members.
pub const MAX_WAIT_MS: &str = "quorate-max-wait-ms";
/// A number that all attempts at one upload share. A new attempt aborts the previous one.
pub const UPLOAD_ID: &str = "quorate-upload-id";

/// Returns the value of `key`, if it is a number.
pub fn number(metadata: &tonic::metadata::MetadataMap, key: &str) -> Option<u64> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}
