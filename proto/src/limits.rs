//! Bounds that every process of a cluster agrees on.
//!
//! They hang together. A command holds the largest key and value and what is written around them
//! ([`MAX_ENTRY_BYTES`]); a frame between stores holds a command beside others ([`MAX_FRAME_BYTES`]);
//! an answer holds a command's value ([`MAX_READ_BYTES`]). A cluster that is being upgraded keeps to
//! the bounds of its oldest program ([`SizeLimits`]).

use thiserror::Error;

/// The newest form of commands and records that this program knows (`cluster_version`): placement
/// uses a form only once every member and every store knows it.
pub const KNOWN_VERSION: u32 = 11;
/// Since when a region records only the keys that are watched: older stores would record those between
/// them too, and count other revisions.
pub const SPARSE_FEEDS_SINCE: u32 = 10;
/// The first cluster version with consistency checks: older processes compute no checksums.
pub const CONSISTENCY_SINCE: u32 = 11;
/// The first cluster version with named keyspaces: older placement members cannot apply their commands.
pub const KEYSPACES_SINCE: u32 = 11;
/// The first cluster version with `RawCASRequest.delete`: older stores would write an empty value.
pub const COMPARE_AND_DELETE_SINCE: u32 = 11;
/// Since when there are roles, restores and recovery: older stores would serve whoever asks, and older
/// members of placement would drop the rules.
pub const OPERATIONS_SINCE: u32 = 9;
/// Since when there are compare-and-swap, times to live, operation ids and watches: older stores would
/// apply such commands as plain writes.
pub const WHOLE_RAW_SINCE: u32 = 8;
/// Longest name of an operation, in bytes.
pub const MAX_OPERATION_NAME_BYTES: usize = 255;
/// Since when there are transactions and their safe points: older stores would take what
/// transactions write for raw data.
pub const TRANSACTIONS_SINCE: u32 = 7;
/// Since when keys and values may be as large as [`SizeLimits::PRESENT`] says: older stores refuse
/// to read such keys, and cannot scan over such values.
pub const LARGE_SINCE: u32 = 6;
/// Longest key, in bytes: what `TiKV` takes.
pub const MAX_KEY_BYTES: usize = 8 * 1024;
/// Longest value, in bytes: what fits into a log entry of `TiKV` by default.
pub const MAX_VALUE_BYTES: usize = 8 * 1024 * 1024;
/// Largest command in a Raft log, in bytes.
pub const MAX_ENTRY_BYTES: usize = MAX_VALUE_BYTES + 64 * 1024;
/// Most pairs or keys in one batch request.
pub const MAX_BATCH_ITEMS: usize = 10_240;
/// Most pairs a scan returns (TiKV clients refuse to ask for more).
pub const MAX_SCAN_LIMIT: u32 = 10_240;
/// The column family of a raw scan in which each value is followed by its expiry: eight bytes, big-endian,
/// placement's milliseconds, all ones for never. Older stores refuse it; a new field they would ignore.
pub const EXPIRY_CF: &str = "default+expiry";
/// The gRPC metadata by which a batched stream asks for no more than so many percent of a store's cores while
/// others use that store. Older stores ignore it.
pub const BACKGROUND_PERCENT: &str = "quorate-background-percent";
/// Most bytes of keys and values that one read returns. `TiKV` has no such bound, and its clients
/// decode as much as they are told to.
pub const MAX_READ_BYTES: usize = MAX_FRAME_BYTES - 64 * 1024;
/// Most bytes that are put into one message where that is for us to choose: what all of `TiKV`'s
/// clients decode without being told to, 4 MiB.
pub const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024 - 64 * 1024;
/// Largest message of ours, in bytes, between our own processes and to clients.
pub const MAX_FRAME_BYTES: usize = 16 * 1024 * 1024;
/// Largest message of a recovery, which names all regions of a store or of the cluster.
pub const MAX_RECOVERY_BYTES: usize = 256 << 20;
/// Bytes that a pair takes on the wire beside its key and value, at most: two tags and lengths of up to
/// four bytes each, and those of the pair itself.
pub const PAIR_OVERHEAD: usize = 15;
/// Largest message that a store takes from a client, in bytes: `TiKV`'s clients in Go put up to 128
/// requests into one, however large they are. A store takes the next one of a stream once it has begun
/// all of the last, and counts what waits.
pub const MAX_REQUEST_BYTES: usize = 128 * 1024 * 1024;
/// HTTP/2 receive window of one stream. A link carries at most this many bytes per round trip.
pub const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The slowest link (1 Mbit/s) on which timeouts allow for the largest messages.
pub const SLOWEST_LINK_BYTES_PER_SEC: u64 = 128 * 1024;
/// The time that a full window or the largest value takes on the slowest link, plus a margin.
pub const SLOWEST_TRANSFER: std::time::Duration =
    std::time::Duration::from_secs(STREAM_WINDOW_BYTES as u64 / SLOWEST_LINK_BYTES_PER_SEC + 6);
/// Where a fresh cluster's sentinel begins, its last region, which is kept empty
/// ([`Region::is_sentinel`](crate::Region::is_sentinel)): the memcomparable form of `ff` (one group, seven
/// bytes of padding), so that transactional clients can decode it. Once there are keys behind it, the
/// sentinel begins behind those, and this border stays.
pub const SENTINEL_START: &[u8] = &[0xff, 0, 0, 0, 0, 0, 0, 0, 0xf8];
/// Index (and term) at which the log of a bootstrapped or split-off region starts, so that a
/// peer that joins later can never be fed from the log alone and gets a snapshot.
pub const INITIAL_INDEX: u64 = 5;

const _: () = {
    assert!(
        MAX_KEY_BYTES + MAX_VALUE_BYTES < MAX_ENTRY_BYTES,
        "the largest pair fits into a command"
    );
    assert!(
        MAX_ENTRY_BYTES + MAX_FRAME_BYTES / 4 < MAX_FRAME_BYTES,
        "a command fits behind others"
    );
    assert!(MAX_KEY_BYTES + MAX_VALUE_BYTES < MAX_READ_BYTES, "what was written can be scanned");
};

/// Why a key or a value cannot be stored. The words go to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OutOfBounds {
    /// There is no key.
    #[error("an empty key cannot be stored: give it at least one byte")]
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
/// It is empty or too long.
pub fn check_key(key: &[u8]) -> Result<(), OutOfBounds> {
    match key.len() {
        0 => Err(OutOfBounds::EmptyKey),
        length if length > MAX_KEY_BYTES => Err(OutOfBounds::LongKey(length)),
        _ => Ok(()),
    }
}

/// Checks the bound of a range: empty for none, any key, or the first one behind any key, which is a
/// byte longer.
///
/// # Errors
/// It is too long.
pub fn check_bound(key: &[u8]) -> Result<(), OutOfBounds> {
    if key.len() > MAX_KEY_BYTES + 1 { Err(OutOfBounds::LongKey(key.len())) } else { Ok(()) }
}

/// Checks a value that is to be stored.
///
/// # Errors
/// It is too long.
pub fn check_value(value: &[u8]) -> Result<(), OutOfBounds> {
    if value.len() > MAX_VALUE_BYTES { Err(OutOfBounds::LongValue(value.len())) } else { Ok(()) }
}

/// How large what is written may be, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeLimits {
    /// A key.
    pub key: usize,
    /// A value.
    pub value: usize,
    /// A whole command.
    pub entry: usize,
}

impl SizeLimits {
    /// Those of this program.
    pub const PRESENT: SizeLimits =
        SizeLimits { key: MAX_KEY_BYTES, value: MAX_VALUE_BYTES, entry: MAX_ENTRY_BYTES };
    /// Those of programs that know no form beyond 5.
    pub const FORMER: SizeLimits =
        SizeLimits { key: 4 * 1024, value: 1024 * 1024, entry: 3 * 1024 * 1024 };

    /// Those that every member of a cluster of that version takes.
    pub const fn of(cluster_version: u32) -> SizeLimits {
        if cluster_version >= LARGE_SINCE { SizeLimits::PRESENT } else { SizeLimits::FORMER }
    }
}
