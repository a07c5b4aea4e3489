//! Where things lie in the engine.
//!
//! [`Cf::Meta`] holds, each under one letter, the identity of the store (`i`), and for each region
//! its state (`r`, then the region id), what it has applied (`a`) and a quarantine marker (`q`). Ids are
//! eight bytes, big-endian, so that one scan finds them in order.
//!
//! [`Cf::Data`] holds users' keys as they are. For its values see [`super::value`], for the other
//! families [`super::txn`] and [`super::journal`].

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_consensus::engine::{Cf, Direction, EngineError, Reader, WriteBatch};
use quorate_proto::limits::{KNOWN_VERSION, MAX_KEY_BYTES, OPERATIONS_SINCE};
use quorate_proto::memcomparable::encoded_len;
use quorate_proto::{KeyRange, RegionId};
use quorate_wire::command::{ApplyState, RegionState, StoreIdent};

/// Format of a data folder until [`require_version`] raises it.
pub const FORMAT: u32 = 1;
/// The flags of a stored value that is nothing but a value.
pub const PLAIN: u8 = 0;

const IDENT: &[u8] = b"i";
const REGION: u8 = b'r';
const APPLY: u8 = b'a';
const QUARANTINE: u8 = b'q';

/// Length of a key that names a region.
const REGION_KEY: usize = 9;

fn region_key(letter: u8, region: RegionId) -> Bytes {
    let mut key = [letter; REGION_KEY];
    key[1..].copy_from_slice(&region.0.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// Where a region's [`RegionState`] lies in [`Cf::Meta`].
pub fn region_state(region: RegionId) -> Bytes {
    region_key(REGION, region)
}

/// Where a region's [`ApplyState`] lies in [`Cf::Meta`].
pub fn apply_state(region: RegionId) -> Bytes {
    region_key(APPLY, region)
}

/// Returns the key in [`Cf::Meta`] that marks a replica as quarantined.
pub fn quarantine(region: RegionId) -> Bytes {
    region_key(QUARANTINE, region)
}

/// Adds the removal of a replica's applied state and quarantine marker to a batch.
pub(super) fn delete_apply_state(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(Cf::Meta, apply_state(region));
    batch.delete(Cf::Meta, quarantine(region));
}

/// The identity of the store, if its folder has one.
///
/// # Errors
/// The stored bytes cannot be read or parsed, or a later version wrote them.
pub fn read_ident(reader: &dyn Reader) -> Result<Option<StoreIdent>, EngineError> {
    let Some(bytes) = reader.get(Cf::Meta, IDENT)? else { return Ok(None) };
    let ident =
        StoreIdent::decode(bytes).map_err(|error| corrupt("the store's identity", &error))?;
    if ident.format > KNOWN_VERSION {
        let path = "this store's folder".to_owned();
        return Err(EngineError::Newer { path, found: ident.format, supported: KNOWN_VERSION });
    }
    Ok(Some(ident))
}

/// Adds the identity of the store to a batch.
pub fn put_ident(batch: &mut WriteBatch, ident: &StoreIdent) {
    batch.put(Cf::Meta, IDENT, ident.encode_to_vec());
}

/// From [`OPERATIONS_SINCE`] on, a folder's format is its cluster's version. A store starts without
/// placement, so it is the folder that has to keep an older program from commands that it would misread.
///
/// # Errors
/// As [`read_ident`].
pub fn require_version(
    reader: &dyn Reader,
    batch: &mut WriteBatch,
    version: u32,
) -> Result<(), EngineError> {
    if version >= OPERATIONS_SINCE
        && let Some(ident) = read_ident(reader)?
    {
        put_ident(batch, &StoreIdent { format: version.max(ident.format), ..ident });
    }
    Ok(())
}

/// Adds a region's state to a batch.
pub fn put_region_state(batch: &mut WriteBatch, region: RegionId, state: &RegionState) {
    batch.put(Cf::Meta, region_state(region), state.encode_to_vec());
}

/// Adds what a region has applied to a batch.
pub fn put_apply_state(batch: &mut WriteBatch, region: RegionId, state: &ApplyState) {
    batch.put(Cf::Meta, apply_state(region), state.encode_to_vec());
}

/// All stored region states, by ascending id.
///
/// # Errors
/// The stored bytes cannot be read or parsed.
pub fn region_states(reader: &dyn Reader) -> Result<Vec<(RegionId, RegionState)>, EngineError> {
    scan(reader, REGION, "a region's state")
}

/// All stored applied indexes, by ascending id.
///
/// # Errors
/// The stored bytes cannot be read or parsed.
pub fn apply_states(reader: &dyn Reader) -> Result<Vec<(RegionId, ApplyState)>, EngineError> {
    scan(reader, APPLY, "a region's applied index")
}

/// The stored state of one region.
pub(super) fn read_region_state(
    reader: &dyn Reader,
    region: RegionId,
) -> Result<Option<RegionState>, EngineError> {
    let state = reader.get(Cf::Meta, &region_state(region))?.map(RegionState::decode);
    state.transpose().map_err(|error| corrupt("a region's state", &error))
}

/// What one region has applied.
pub(super) fn read_apply_state(
    reader: &dyn Reader,
    region: RegionId,
) -> Result<Option<ApplyState>, EngineError> {
    let state = reader.get(Cf::Meta, &apply_state(region))?.map(ApplyState::decode);
    state.transpose().map_err(|error| corrupt("a region's applied index", &error))
}

fn scan<M: Message + Default>(
    reader: &dyn Reader,
    letter: u8,
    what: &str,
) -> Result<Vec<(RegionId, M)>, EngineError> {
    let mut found = Vec::new();
    let mut bad = None;
    reader.scan(Cf::Meta, &[letter], &[letter + 1], Direction::Forward, &mut |key, value| {
        let id: Result<[u8; 8], _> = key[1..].try_into();
        let reason = match (id, M::decode(value)) {
            (Ok(id), Ok(message)) => {
                found.push((RegionId(u64::from_be_bytes(id)), message));
                return ControlFlow::Continue(());
            }
            (Err(_), _) => format!("its key has {} bytes instead of {REGION_KEY}", key.len()),
            (Ok(_), Err(error)) => error.to_string(),
        };
        bad = Some(EngineError::Corrupt { what: what.to_owned(), reason });
        ControlFlow::Break(())
    })?;
    bad.map_or(Ok(found), Err)
}

/// Adds the removal of all that a region of that range holds to a batch.
pub fn delete_data(batch: &mut WriteBatch, range: &KeyRange) {
    for (cf, range) in Cf::region(&range.start, &range.end) {
        delete_range(batch, cf, range);
    }
}

/// Adds the removal of a range of one family to a batch.
pub(super) fn delete_range(batch: &mut WriteBatch, cf: Cf, range: KeyRange) {
    let end = if range.end.is_empty() { ceiling() } else { range.end };
    batch.delete_range(cf, range.start, end);
}

/// Above every key that can be stored, also above the memcomparable ones with their versions.
fn ceiling() -> Bytes {
    const LENGTH: usize = encoded_len(MAX_KEY_BYTES) + 9;
    static CEILING: [u8; LENGTH] = [0xff; LENGTH];
    Bytes::from_static(&CEILING)
}

/// The user's part of a stored value; shares its memory.
///
/// # Errors
/// [`EngineError::Corrupt`] for an empty stored value or flags this version does not know.
pub fn user_value(stored: Bytes) -> Result<Bytes, EngineError> {
    let length = user_len(&stored)?;
    Ok(stored.slice(..length))
}

/// How long the user's part of a stored value is.
///
/// # Errors
/// As [`user_value`].
pub fn user_len(stored: &[u8]) -> Result<usize, EngineError> {
    Ok(super::value::parse(stored)?.0.len())
}

/// An error for stored bytes that cannot be parsed.
pub(crate) fn corrupt(what: &str, reason: &dyn std::fmt::Display) -> EngineError {
    EngineError::Corrupt { what: what.to_owned(), reason: reason.to_string() }
}
