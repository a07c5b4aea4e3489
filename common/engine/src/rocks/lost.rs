//! *Lost* key ranges: their damaged blocks were overwritten with empty ones (*blanked*), but their
//! keys are not deleted yet. See `docs/design/damage.md#damaged-files`.
//!
//! A block can hold keys of several regions, of which only some can be rebuilt. Blanking it
//! uncovers the older versions that it shadowed, so its range is first recorded here, durably, and
//! reads of it fail.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes};
use parking_lot::RwLock;

use super::RocksShared;
use super::message::blames_blob_file;
use crate::{Cf, Damage, Engine, EngineError, RocksEngine, WriteBatch};

/// The key of the list in the default column family. The value holds, for each range, the family's
/// number and then the length-prefixed start, end and reason.
const KEY: &[u8] = b"lost";

/// The lost ranges. They change only while the lock `DamageTracker::findings` is held.
#[derive(Default)]
pub(super) struct LostRanges {
    /// True if `ranges` is not empty. Lets reads skip the lock in the common case.
    any: AtomicBool,
    ranges: RwLock<Vec<Damage>>,
}

impl LostRanges {
    pub(super) fn list(&self) -> Vec<Damage> {
        self.ranges.read().clone()
    }

    /// Fails if `overlaps` is true for a lost range of this family.
    pub(super) fn check(
        &self,
        cf: Cf,
        overlaps: impl Fn(&Damage) -> bool,
    ) -> Result<(), EngineError> {
        if !self.any.load(Ordering::SeqCst) {
            return Ok(());
        }
        let ranges = self.ranges.read();
        let overlapping = ranges.iter().find(|range| range.cf == cf && overlaps(range));
        overlapping.map_or(Ok(()), |range| Err(EngineError::unreadable(cf, range.reason.clone())))
    }

    fn set(&self, ranges: Vec<Damage>) {
        let any = !ranges.is_empty();
        *self.ranges.write() = ranges;
        self.any.store(any, Ordering::SeqCst);
    }
}

/// Loads the ranges at startup.
pub(super) fn load(shared: &RocksShared) -> Result<(), EngineError> {
    let what = "the list of lost key ranges";
    let stored = shared.database().get(KEY);
    let stored = stored.map_err(|error| EngineError::from_rocks("reading", &error))?;
    let mut ranges = decode(&stored.unwrap_or_default()).ok_or_else(|| EngineError::Corrupt {
        what: what.to_owned(),
        reason: "it is invalid".to_owned(),
    })?;
    // Release 0.1.1 also recorded ranges around damaged blobs. No block was blanked for those.
    ranges.retain(|range| !blames_blob_file(&range.reason));
    shared.damage.lost.set(ranges);
    Ok(())
}

/// Durably adds ranges.
pub(super) fn add(engine: &RocksEngine, mut added: Vec<Damage>) -> Result<(), EngineError> {
    let ranges = engine.shared.damage.lost.list();
    added.retain(|range| !ranges.contains(range));
    store(engine, [ranges, added].concat())
}

/// Deletes the lost keys inside `damage`, so that reads of them find no value instead of failing.
pub(super) fn delete(engine: &RocksEngine, damage: &Damage) -> Result<(), EngineError> {
    let ranges = engine.shared.damage.lost.list();
    let parts = ranges.iter().filter_map(|range| range.intersection(damage.cf, &damage.range()));
    let parts: Vec<_> = parts.collect();
    if parts.is_empty() {
        return Ok(());
    }
    let mut batch = WriteBatch::new();
    for part in &parts {
        batch.delete_range(part.cf, part.start.clone(), part.end.clone());
    }
    engine.write_synced(batch)?;
    engine.shared.damage.excised.add(parts);
    store(engine, ranges.iter().flat_map(|range| range.without(damage)).collect())
}

fn store(engine: &RocksEngine, ranges: Vec<Damage>) -> Result<(), EngineError> {
    let (shared, mut bytes) = (&engine.shared, Vec::new());
    for range in &ranges {
        bytes.put_u8(range.cf.number().expect("lost range should be in a region data CF"));
        for field in [&range.start[..], &range.end[..], range.reason.as_bytes()] {
            bytes.put_u32(field.len() as u32);
            bytes.put_slice(field);
        }
    }
    let failed = |error| shared.poison(EngineError::from_rocks("recording lost keys", &error));
    shared.database().put(KEY, bytes).map_err(failed)?;
    engine.sync()?;
    shared.damage.lost.set(ranges);
    Ok(())
}

fn decode(mut bytes: &[u8]) -> Option<Vec<Damage>> {
    fn field(bytes: &mut &[u8]) -> Option<Bytes> {
        let length = u32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?);
        bytes.split_off(..length as usize).map(Bytes::copy_from_slice)
    }
    let mut ranges = Vec::new();
    while let Some(number) = bytes.split_off_first() {
        let cf = Cf::from_number(u32::from(*number))?;
        let (start, end) = (field(&mut bytes)?, field(&mut bytes)?);
        let reason = String::from_utf8_lossy(&field(&mut bytes)?).into_owned();
        ranges.push(Damage { cf, start, end, keys: None, reason });
    }
    Some(ranges)
}
