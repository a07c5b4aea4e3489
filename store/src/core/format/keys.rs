//! The store's key layout in the engine.
//!
//! [`Cf::Meta`] holds, under one-letter prefixes, the store's identity (`i`) and each region's
//! state (`r`, then the region id), apply state (`a`) and quarantine marker (`q`). Ids are eight
//! bytes, big-endian, so a scan returns them in order. The modules `commit_log`, `disputes`
//! and `saved` have their keys there too.
//!
//! [`Cf::Data`] holds raw user keys unchanged. See [`super::value`] for its values, and
//! [`crate::core::mvcc`] and [`crate::core::state::journal`] for the other column families.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_engine::{Cf, Direction, EngineError, Reader, WriteBatch};
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::memcomparable::encoded_len;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::command::{ApplyState, RegionState, StoreIdent};
use quorate_proto::{KeyRange, RegionId};

/// Format version of a data directory until [`require_version`] raises it.
pub const FORMAT: u32 = 1;
/// The lowest format of a data directory with a [`quarantine`] marker.
pub(in crate::core) const QUARANTINE_FORMAT: u32 = 11;
/// The flags byte of a stored value without metadata.
pub const PLAIN: u8 = 0;

const IDENT: &[u8] = b"i";
const REGION: u8 = b'r';
const APPLY: u8 = b'a';
const QUARANTINE: u8 = b'q';

/// Length of a key that names a region.
const REGION_KEY_LEN: usize = 9;

fn region_key(prefix: u8, region: RegionId) -> Bytes {
    let mut key = [prefix; REGION_KEY_LEN];
    key[1..].copy_from_slice(&region.0.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// Returns the key of a region's [`RegionState`] in [`Cf::Meta`].
pub fn region_state(region: RegionId) -> Bytes {
    region_key(REGION, region)
}

/// Returns the key of a region's [`ApplyState`] in [`Cf::Meta`].
pub fn apply_state(region: RegionId) -> Bytes {
    region_key(APPLY, region)
}

/// Returns the key in [`Cf::Meta`] that marks a replica as quarantined: it serves no requests
/// because its data is damaged or has diverged.
pub fn quarantine(region: RegionId) -> Bytes {
    region_key(QUARANTINE, region)
}

/// Adds the removal of a replica's apply state and quarantine marker to a batch.
pub(in crate::core) fn delete_apply_state(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(Cf::Meta, apply_state(region));
    batch.delete(Cf::Meta, quarantine(region));
}

/// Reads the store's identity, if the data directory has one.
///
/// # Errors
/// The stored bytes cannot be read or parsed, or a later version wrote them.
pub fn read_ident(reader: &dyn Reader) -> Result<Option<StoreIdent>, EngineError> {
    let Some(bytes) = reader.get(Cf::Meta, IDENT)? else { return Ok(None) };
    let ident =
        StoreIdent::decode(bytes).map_err(|error| corrupt("the store's identity", &error))?;
    if ident.format > KNOWN_VERSION {
        let path = "this store's data directory".to_owned();
        return Err(EngineError::NewerFormat {
            path,
            found: ident.format,
            supported: KNOWN_VERSION,
        });
    }
    Ok(Some(ident))
}

/// Adds the identity of the store to a batch.
pub fn put_ident(batch: &mut WriteBatch, ident: &StoreIdent) {
    batch.put(Cf::Meta, IDENT, ident.encode_to_vec());
}

/// Raises the data directory's format to the cluster version `version`. A store can start without
/// contacting placement, so only the format stops an older binary from misreading newer commands.
///
/// # Errors
/// As [`read_ident`].
pub fn require_version(
    reader: &dyn Reader,
    batch: &mut WriteBatch,
    version: u32,
) -> Result<(), EngineError> {
    if let Some(ident) = read_ident(reader)?
        && ident.format < version
    {
        put_ident(batch, &StoreIdent { format: version, ..ident });
    }
    Ok(())
}

/// Adds a region's state to a batch.
pub fn put_region_state(batch: &mut WriteBatch, region: RegionId, state: &RegionState) {
    batch.put(Cf::Meta, region_state(region), state.encode_to_vec());
}

/// Adds a region's apply state to a batch.
pub fn put_apply_state(batch: &mut WriteBatch, region: RegionId, state: &ApplyState) {
    batch.put(Cf::Meta, apply_state(region), state.encode_to_vec());
}

/// Reads all region states, ordered by id.
///
/// # Errors
/// The stored bytes cannot be read or parsed.
pub fn region_states(reader: &dyn Reader) -> Result<Vec<(RegionId, RegionState)>, EngineError> {
    scan(reader, REGION, "a region's state")
}

/// Reads all apply states, ordered by id.
///
/// # Errors
/// The stored bytes cannot be read or parsed.
pub fn apply_states(reader: &dyn Reader) -> Result<Vec<(RegionId, ApplyState)>, EngineError> {
    scan(reader, APPLY, "a region's applied index")
}

/// Reads one region's state.
pub(in crate::core) fn read_region_state(
    reader: &dyn Reader,
    region: RegionId,
) -> Result<Option<RegionState>, EngineError> {
    let state = reader.get(Cf::Meta, &region_state(region))?.map(RegionState::decode);
    state.transpose().map_err(|error| corrupt("a region's state", &error))
}

/// Reads one region's apply state.
pub(in crate::core) fn read_apply_state(
    reader: &dyn Reader,
    region: RegionId,
) -> Result<Option<ApplyState>, EngineError> {
    let state = reader.get(Cf::Meta, &apply_state(region))?.map(ApplyState::decode);
    state.transpose().map_err(|error| corrupt("a region's applied index", &error))
}

fn scan<M: Message + Default>(
    reader: &dyn Reader,
    prefix: u8,
    what: &str,
) -> Result<Vec<(RegionId, M)>, EngineError> {
    let mut found = Vec::new();
    let mut bad = None;
    reader.scan(Cf::Meta, &[prefix], &[prefix + 1], Direction::Forward, &mut |key, value| {
        let id: Result<[u8; 8], _> = key[1..].try_into();
        let reason = match (id, M::decode(value)) {
            (Ok(id), Ok(message)) => {
                found.push((RegionId(u64::from_be_bytes(id)), message));
                return ControlFlow::Continue(());
            }
            (Err(_), _) => format!("its key has {} bytes instead of {REGION_KEY_LEN}", key.len()),
            (Ok(_), Err(error)) => error.to_string(),
        };
        bad = Some(EngineError::Corrupt { what: what.to_owned(), reason });
        ControlFlow::Break(())
    })?;
    bad.map_or(Ok(found), Err)
}

/// Adds the deletion of a range of one column family to a batch.
pub(in crate::core) fn delete_range(batch: &mut WriteBatch, cf: Cf, range: KeyRange) {
    let end = if range.end.is_empty() { ceiling() } else { range.end };
    batch.delete_range(cf, range.start, end);
}

/// Returns a key above every storable key, including memcomparable keys with a version suffix.
fn ceiling() -> Bytes {
    const LENGTH: usize = encoded_len(MAX_KEY_BYTES) + 9;
    static CEILING: [u8; LENGTH] = [0xff; LENGTH];
    Bytes::from_static(&CEILING)
}

/// Returns the user's part of a stored value, without the trailing metadata. Does not copy.
///
/// # Errors
/// [`EngineError::Corrupt`] for an empty stored value or flags this version does not know.
pub fn user_value(stored: Bytes) -> Result<Bytes, EngineError> {
    let length = user_len(&stored)?;
    Ok(stored.slice(..length))
}

/// Returns the length of the user's part of a stored value.
///
/// # Errors
/// As [`user_value`].
pub fn user_len(stored: &[u8]) -> Result<usize, EngineError> {
    Ok(super::value::parse(stored)?.0.len())
}

/// Returns the error for stored bytes that cannot be parsed.
pub(crate) fn corrupt(what: &str, reason: &dyn std::fmt::Display) -> EngineError {
    EngineError::Corrupt { what: what.to_owned(), reason: reason.to_string() }
}
