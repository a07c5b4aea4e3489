//! Keys of optional gRPC metadata.

/// The milliseconds for which a status request may wait for other placement members.
pub const MAX_WAIT_MS: &str = "quorate-max-wait-ms";
/// The `HOST:PORT` of the members that the caller of `GetMembers` knows, in the order of the last
/// response and separated by commas. The member delays its response while its list is the same.
/// A node without a seat lists the members that it knows in the same way when it refuses a call.
pub const KNOWN_MEMBERS: &str = "quorate-known-members";
/// In the response to `GetMembers`: the cluster version that the member has applied, or 0.
pub const CLUSTER_VERSION: &str = "quorate-cluster-version";
/// A number that all attempts at one upload share. A new attempt aborts the previous one.
pub const UPLOAD_ID: &str = "quorate-upload-id";
/// In the response to a change feed's read: the store's limit on the calls of one connection.
pub const MAX_STREAMS: &str = "quorate-max-streams";

/// Returns the value of `key`, if it is a number.
pub fn number(metadata: &tonic::metadata::MetadataMap, key: &str) -> Option<u64> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}
