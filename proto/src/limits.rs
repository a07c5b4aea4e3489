//! Size limits that all processes of a cluster share.
//!
//! The limits depend on each other. A Raft command must hold the largest key and value with their
//! framing ([`MAX_ENTRY_BYTES`]), a message between stores must hold that command along with others
//! ([`MAX_FRAME_BYTES`]), and a response must hold the largest value ([`MAX_READ_BYTES`]).

use thiserror::Error;

/// Maximum length of the name in an operation id (a write's idempotency key), in bytes.
pub const MAX_OPERATION_NAME_BYTES: usize = 255;
/// Maximum key size in bytes, the same as in `TiKV`.
pub const MAX_KEY_BYTES: usize = 8 * 1024;
/// Maximum value size in bytes, which is `TiKV`'s default limit for a log entry.
pub const MAX_VALUE_BYTES: usize = 8 * 1024 * 1024;
/// Maximum size of a Raft command in bytes.
pub const MAX_ENTRY_BYTES: usize = MAX_VALUE_BYTES + 64 * 1024;
/// Maximum pairs or keys in one batch request.
pub const MAX_BATCH_ITEMS: usize = 10_240;
/// Maximum pairs that the SDK asks for in one scan request, as in the raw scans of TiKV's clients.
/// Stores accept larger limits.
pub const MAX_SCAN_LIMIT: u32 = 10_240;
/// The pseudo column family that makes a raw scan append each value's expiry: eight big-endian
/// bytes of milliseconds by placement's clock, or all ones for no expiry.
pub const EXPIRY_CF: &str = "default+expiry";
/// The gRPC metadata key that limits a `BatchCommands` stream to a percentage of a store's CPU
/// while the store has other load.
pub const BACKGROUND_PERCENT: &str = "quorate-background-percent";
/// Maximum bytes of keys and values that one read returns, unless its response is streamed. `TiKV`
/// has no such limit, and its clients have a configurable maximum response size.
pub const MAX_READ_BYTES: usize = MAX_FRAME_BYTES - 64 * 1024;

/// Maximum reads of a serializable transaction that a leader validates in its one-phase commit.
pub const MAX_VALIDATED_READS: usize = 64;
/// Maximum size of a response whose size the server can choose, such as a page of results. It stays
/// below 4 MiB, which all `TiKV` clients accept by default.
pub const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024 - 64 * 1024;
/// Maximum size in bytes of an ordinary message that a server sends to another server or to a
/// client. Streamed read responses, change feed pages and recovery messages may be larger.
pub const MAX_FRAME_BYTES: usize = 16 * 1024 * 1024;
/// The size in bytes at which a page of a change feed ends.
pub const MAX_FEED_PAGE_BYTES: usize = 1 << 20;
/// Maximum size of a change feed page, whose last change may have two values of the largest size.
pub const MAX_FEED_RESPONSE_BYTES: usize = MAX_FEED_PAGE_BYTES + 2 * MAX_ENTRY_BYTES;
/// Maximum number of locks in a change feed page, and of pushed transactions (those whose
/// `min_commit_ts` the client has raised) in the request for it.
pub const MAX_FEED_LOCKS: usize = 1_024;
/// Maximum size of a recovery message, which lists all regions of a store or of the cluster.
pub const MAX_RECOVERY_BYTES: usize = 256 << 20;
/// Maximum encoding overhead of a pair in bytes: a tag and a length of up to four bytes each for
/// the key, the value and the pair itself.
pub const PAIR_OVERHEAD: usize = 15;
/// Maximum size in bytes of a message from a client. `TiKV`'s Go client batches up to 128 requests
/// regardless of their size. A store reads a stream's next message only after starting all requests
/// of the previous one, and accounts for the memory of waiting requests.
pub const MAX_REQUEST_BYTES: usize = 128 * 1024 * 1024;
/// HTTP/2 receive window of one stream. A link carries at most this many bytes per round trip.
pub const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The slowest supported link (1 Mbit/s). Timeouts are long enough for the largest messages on it.
pub const SLOWEST_LINK_BYTES_PER_SEC: u64 = 128 * 1024;
/// The time to send a full stream window or the largest value on the slowest link, plus a margin.
pub const SLOWEST_TRANSFER: std::time::Duration =
    std::time::Duration::from_secs(STREAM_WINDOW_BYTES as u64 / SLOWEST_LINK_BYTES_PER_SEC + 6);
/// The start key of a new cluster's *sentinel*: the last region, which is kept empty
/// ([`Region::is_sentinel`](crate::Region::is_sentinel)). It is the memcomparable encoding of `ff`
/// (one group with seven padding bytes), so that transactional clients can decode it. If greater
/// keys are written, a new sentinel starts after them and this boundary remains.
pub const SENTINEL_START: &[u8] = &[0xff, 0, 0, 0, 0, 0, 0, 0, 0xf8];
/// The initial log index and term of a bootstrapped or split-off region. A peer that joins later
/// thus cannot catch up from the log alone, and gets a snapshot.
pub const INITIAL_INDEX: u64 = 5;

const _: () = {
    assert!(
        MAX_KEY_BYTES + MAX_VALUE_BYTES < MAX_ENTRY_BYTES,
        "the largest pair must fit in a command"
    );
    assert!(
        MAX_ENTRY_BYTES + MAX_FRAME_BYTES / 4 < MAX_FRAME_BYTES,
        "the largest command must fit in a partly filled frame"
    );
    assert!(
        MAX_KEY_BYTES + MAX_VALUE_BYTES < MAX_READ_BYTES,
        "the largest pair must fit in a scan response"
    );
};

/// The reason that a key or value cannot be stored. The message is shown to users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OutOfBounds {
    /// The key is empty.
    #[error("an empty key cannot be stored: a key needs at least one byte")]
    EmptyKey,
    /// The key is longer than [`MAX_KEY_BYTES`].
    #[error("a key of {0} bytes is over the limit of {MAX_KEY_BYTES}: shorten it")]
    LongKey(usize),
    /// The value is longer than [`MAX_VALUE_BYTES`].
    #[error("a value of {0} bytes is over the limit of {MAX_VALUE_BYTES}: store it in parts")]
    LongValue(usize),
}

/// Checks a key that is to be stored.
///
/// # Errors
/// Fails if the key is empty or too long.
pub fn check_key(key: &[u8]) -> Result<(), OutOfBounds> {
    match key.len() {
        0 => Err(OutOfBounds::EmptyKey),
        length if length > MAX_KEY_BYTES => Err(OutOfBounds::LongKey(length)),
        _ => Ok(()),
    }
}

/// Checks a range bound. It may be empty (unbounded), a key, or a key's successor, which is one
/// byte longer.
///
/// # Errors
/// Fails if the bound is too long.
pub fn check_bound(key: &[u8]) -> Result<(), OutOfBounds> {
    if key.len() > MAX_KEY_BYTES + 1 { Err(OutOfBounds::LongKey(key.len())) } else { Ok(()) }
}

/// Checks a value that is to be stored.
///
/// # Errors
/// Fails if the value is too long.
pub fn check_value(value: &[u8]) -> Result<(), OutOfBounds> {
    if value.len() > MAX_VALUE_BYTES { Err(OutOfBounds::LongValue(value.len())) } else { Ok(()) }
}
