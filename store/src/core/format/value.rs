//! The encoding of raw values in the engine.
//!
//! The user's value is followed by a flags byte: 0 for a plain value, or 1 for a value with a TTL,
//! whose expiry time is in the preceding eight bytes (milliseconds by placement's clock,
//! big-endian). Other flags come from later versions, so an unknown one is an error and is never
//! ignored.

use bytes::Bytes;
use quorate_engine::EngineError;

use super::keys::{PLAIN, corrupt};

const EXPIRES: u8 = 1;

/// The expiry time of a value without a TTL.
pub const NEVER: u64 = u64::MAX;

/// Encodes a value that expires at `expires_ms`.
pub fn encode(value: &[u8], expires_ms: u64) -> Bytes {
    match expires_ms {
        NEVER => [value, &[PLAIN]].concat().into(),
        _ => [value, &expires_ms.to_be_bytes(), &[EXPIRES]].concat().into(),
    }
}

/// Decodes a stored value into the user's value and its expiry time.
///
/// # Errors
/// [`EngineError::Corrupt`] if the value is truncated or has unknown flags.
pub fn parse(stored: &[u8]) -> Result<(&[u8], u64), EngineError> {
    let reason = match stored.split_last() {
        Some((&PLAIN, value)) => return Ok((value, NEVER)),
        Some((&EXPIRES, rest)) => match rest.split_last_chunk() {
            Some((value, time)) => return Ok((value, u64::from_be_bytes(*time))),
            None => "it lacks its expiry time".to_owned(),
        },
        Some((flags, _)) => format!("unknown flags {flags:#04x}: a later version wrote it"),
        None => "it lacks its flags byte".to_owned(),
    };
    Err(corrupt("a stored value", &reason))
}
