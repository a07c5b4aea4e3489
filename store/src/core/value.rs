//! What a stored raw value looks like.
//!
//! The user's value is followed by one byte of flags: 0 for a plain one; 1 for one that expires, with that
//! time in the eight bytes before (placement's milliseconds, big-endian). Other flags are those of later
//! versions, so an unknown one is an error, never ignored.

use bytes::Bytes;
use quorate_consensus::engine::EngineError;

use super::keys::{PLAIN, corrupt};

const EXPIRES: u8 = 1;

/// When a value without a time to live expires.
pub const NEVER: u64 = u64::MAX;

/// The stored form of a value that is gone from `expires_ms` on.
pub fn encode(value: &[u8], expires_ms: u64) -> Bytes {
    match expires_ms {
        NEVER => [value, &[PLAIN]].concat().into(),
        _ => [value, &expires_ms.to_be_bytes(), &[EXPIRES]].concat().into(),
    }
}

/// The user's value, and when it expires.
///
/// # Errors
/// [`EngineError::Corrupt`] for what this version has not written.
pub fn parse(stored: &[u8]) -> Result<(&[u8], u64), EngineError> {
    let reason = match stored.split_last() {
        Some((&PLAIN, value)) => return Ok((value, NEVER)),
        Some((&EXPIRES, rest)) => match rest.split_last_chunk() {
            Some((value, time)) => return Ok((value, u64::from_be_bytes(*time))),
            None => "it lacks the time of its expiry".to_owned(),
        },
        Some((flags, _)) => format!("unknown flags {flags:#04x}: a later version wrote it"),
        None => "it lacks its byte of flags".to_owned(),
    };
    Err(corrupt("a stored value", &reason))
}
