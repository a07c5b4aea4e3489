//! The protobuf field numbers of `Command`, for code that encodes or reads one by hand.

pub(super) const VERSION: u32 = 1;
pub(super) const CONF_VER: u32 = 2;
pub(super) const TIME_MS: u32 = 3;
pub(super) const WRITES: u32 = 4;
const DELETE_RANGE: u32 = 5;
const SAFE_POINT: u32 = 12;
const TERM: u32 = 13;
pub(super) const OPERATION: u32 = 14;
const EXPECTED: u32 = 15;
const INCREMENT: u32 = 16;
const EXPIRE: u32 = 17;
const SUBSCRIBE: u32 = 18;
const RENEW_FEED: u32 = 19;
const KEEPS_HOLES: u32 = 21;
const CLOSE_GAPS_TS: u32 = 22;
const OPENS_GAP: u32 = 23;
const RECORDS_TIMES: u32 = 24;
const KEEPS_HISTORY: u32 = 25;

/// Returns true for a field that cannot change the region's epoch, unlike those of splits, merges,
/// membership changes and ingestion. A new field counts as an epoch change until it is listed here.
pub(super) fn is_data(field: u32) -> bool {
    matches!(
        field,
        VERSION
            | CONF_VER
            | TIME_MS
            | WRITES
            | DELETE_RANGE
            | SAFE_POINT
            | TERM
            | OPERATION
            | EXPECTED
            | INCREMENT
            | EXPIRE
            | SUBSCRIBE
            | RENEW_FEED
            | KEEPS_HOLES
            | CLOSE_GAPS_TS
            | OPENS_GAP
            | RECORDS_TIMES
            | KEEPS_HISTORY
    )
}
