//! Copies of disputed replicas that this store has overwritten or removed
//! (`docs/design/damage.md#disputed-keys`).
//!
//! A copy is kept in [`Cf::Meta`], outside every region's keys, until an administrator collects it.
//! It shares the write-ahead log with the deletion that follows, so no crash keeps that deletion
//! and loses the copy.
//!
//! ```text
//! kept/REGION INDEX                   a `SavedReplica`
//! kept-data/REGION INDEX FAMILY KEY   a stored value
//! ```

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::{Cf, Direction, Engine, EngineError, Reader, Visit, WriteBatch};
use quorate_proto::wire::consistency::SavedReplica;
use quorate_proto::wire::consistency::saved_replica::State;
use quorate_proto::{KeyRange, RangeSet, RegionId};

use super::apply::BATCH_BYTES;
use crate::core::format::keys::{self, corrupt};
use crate::core::state::disputes::{Disputes, Standing};

const RECORDS: &[u8] = b"kept/";
const DATA: &[u8] = b"kept-data/";

/// Returns the keys of which `copy` is a copy.
pub fn keys_of(copy: &SavedReplica) -> KeyRange {
    KeyRange::new(copy.start_key.clone(), copy.end_key.clone())
}

/// Returns the complete copies, ordered by region and index.
///
/// # Errors
/// The engine cannot be read.
pub fn list(reader: &dyn Reader) -> Result<Vec<SavedReplica>, EngineError> {
    let mut copies = records(reader)?;
    copies.retain(|copy| copy.state() != State::Partial);
    Ok(copies)
}

/// Durably deletes a copy, if it exists.
///
/// # Errors
/// The engine cannot be written: the process must stop.
pub fn discard(engine: &dyn Engine, copy: &SavedReplica) -> Result<(), EngineError> {
    let (mut batch, data) = (WriteBatch::new(), KeyRange::with_prefix(&key(DATA, copy)));
    batch.delete(Cf::Meta, key(RECORDS, copy));
    batch.delete_range(Cf::Meta, data.start, data.end);
    engine.write_synced(batch)
}

/// Keeps or discards the copies that were made in doubt, if that has ended, and counts the rest for
/// the store's reports. Returns the copies of keys that were disputed.
///
/// # Errors
/// The engine failed: the process must stop.
pub fn settle(engine: &dyn Engine, disputes: &Disputes) -> Result<Vec<SavedReplica>, EngineError> {
    let mut copies = list(engine)?;
    for copy in copies.iter_mut().filter(|copy| copy.state() == State::Presumed) {
        match disputes.standing(&keys_of(copy)) {
            Standing::Undisputed => discard(engine, copy)?,
            Standing::Unknown => {}
            Standing::Disputed => {
                copy.set_state(State::Disputed);
                engine.write_synced(record(copy))?;
            }
        }
    }
    recount(engine, disputes)?;
    copies.retain(|copy| copy.state() == State::Disputed);
    Ok(copies)
}

/// Updates the number of copies that the store reports to placement.
pub(super) fn recount(reader: &dyn Reader, disputes: &Disputes) -> Result<(), EngineError> {
    disputes.count_saved_copies(|| Ok(records(reader)?.len()))
}

/// Discards the copies that a crash has interrupted. Their replicas still exist.
pub(super) fn discard_partial(engine: &dyn Engine) -> Result<(), EngineError> {
    let mut partial = records(engine)?.into_iter().filter(|it| it.state() == State::Partial);
    partial.try_for_each(|copy| discard(engine, &copy))
}

/// Durably copies the readable data in `keys`, unless an attempt before a crash has done so.
pub(super) fn save(
    engine: &dyn Engine,
    region: RegionId,
    keys: &KeyRange,
    state: State,
) -> Result<(), EngineError> {
    let mut copy = SavedReplica {
        region_id: region.0,
        index: keys::read_apply_state(engine, region)?.map_or(0, |applied| applied.index),
        start_key: keys.start.clone(),
        end_key: keys.end.clone(),
        ..SavedReplica::default()
    };
    for mut other in list(engine)? {
        if (other.region_id, other.index) != (copy.region_id, copy.index) {
            continue;
        }
        if keys_of(&other) == *keys {
            other.set_state(state.max(other.state()));
            return engine.write_synced(record(&other));
        }
        copy.index += 1;
    }
    engine.write(record(&copy))?;
    for (cf, range) in Cf::region(&keys.start, &keys.end) {
        copy.is_damaged |= !copy_family(engine, &key(DATA, &copy), cf, range)?;
    }
    copy.set_state(state);
    tracing::warn!(%region, index = copy.index, ?state, "saved a replica that may be disputed");
    engine.write_synced(record(&copy))
}

/// Copies a range of one family. Returns false if it had to skip damaged keys.
fn copy_family(
    engine: &dyn Engine,
    copy: &[u8],
    cf: Cf,
    range: KeyRange,
) -> Result<bool, EngineError> {
    let (mut pending, mut is_intact) = (vec![range], true);
    while let Some(range) = pending.pop() {
        let (mut batch, mut written, mut next) = (WriteBatch::new(), Ok(()), range.start.to_vec());
        let scanned = engine.scan_uncached(cf, &range.start, &range.end, &mut |key, value| {
            batch.put(Cf::Meta, data_key(copy, cf, key), value.to_vec());
            next = [key, &[0]].concat();
            if batch.bytes() >= BATCH_BYTES {
                written = engine.write(std::mem::take(&mut batch));
            }
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        written?;
        if !batch.is_empty() {
            engine.write(batch)?;
        }
        if matches!(scanned, Err(EngineError::Damaged { .. })) {
            is_intact = false;
            let (rest, damaged) = (KeyRange::new(next, range.end.clone()), damaged(engine, cf));
            pending.extend(rest.holes(damaged.iter()).filter(|part| *part != range));
        } else {
            scanned?;
        }
    }
    Ok(is_intact)
}

fn damaged(engine: &dyn Engine, cf: Cf) -> RangeSet {
    let damage = engine.damage().into_iter().filter(|damage| damage.cf == cf);
    let ranges = damage.flat_map(|damage| match &damage.keys {
        Some(keys) => keys.iter().map(|key| KeyRange::inclusive(key.clone(), key)).collect(),
        None => vec![damage.range()],
    });
    ranges.collect()
}

/// Reads a copy as if its data were still in the families of regions.
pub struct SavedReader {
    snapshot: Box<dyn Reader + Send>,
    copy: Vec<u8>,
}

impl SavedReader {
    /// Opens a copy. Returns `None` if the store does not have it.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn open(engine: &dyn Engine, copy: &SavedReplica) -> Result<Option<Self>, EngineError> {
        let snapshot = engine.snapshot();
        let identity = |it: &SavedReplica| (it.region_id, it.index, keys_of(it));
        let exists = list(snapshot.as_ref())?.iter().any(|it| identity(it) == identity(copy));
        Ok(exists.then(|| Self { snapshot, copy: key(DATA, copy) }))
    }
}

impl Reader for SavedReader {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.snapshot.get(Cf::Meta, &data_key(&self.copy, cf, key))
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        keys.iter().map(|key| self.get(cf, key)).collect()
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        let family = KeyRange::with_prefix(&data_key(&self.copy, cf, &[]));
        let end = if end.is_empty() { family.end } else { data_key(&self.copy, cf, end).into() };
        let (start, prefix) = (data_key(&self.copy, cf, start), family.start.len());
        let visit = &mut |key: &[u8], value: &[u8]| visit(&key[prefix..], value);
        self.snapshot.scan(Cf::Meta, &start, &end, direction, visit)
    }
}

fn records(reader: &dyn Reader) -> Result<Vec<SavedReplica>, EngineError> {
    let (range, mut records) = (KeyRange::with_prefix(RECORDS), Vec::new());
    reader.scan(Cf::Meta, &range.start, &range.end, Direction::Forward, &mut |_, value| {
        records.push(SavedReplica::decode(value));
        ControlFlow::Continue(())
    })?;
    let records = records.into_iter().collect::<Result<_, _>>();
    records.map_err(|error| corrupt("the record of a saved replica", &error))
}

fn record(copy: &SavedReplica) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(Cf::Meta, key(RECORDS, copy), copy.encode_to_vec());
    batch
}

fn key(prefix: &[u8], copy: &SavedReplica) -> Vec<u8> {
    [prefix, &copy.region_id.to_be_bytes(), &copy.index.to_be_bytes()].concat()
}

fn data_key(copy: &[u8], cf: Cf, key: &[u8]) -> Vec<u8> {
    [copy, &[cf.number().unwrap_or(u8::MAX)], key].concat()
}
