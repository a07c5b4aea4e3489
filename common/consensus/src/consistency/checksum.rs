//! Computes a replica's checksum over everything that a Raft snapshot of it would contain.

use std::ops::ControlFlow;

use quorate_engine::{Cf, EngineError};
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::wire::consistency::StateChecksum;

use crate::snapshot::SnapshotSource;

/// Bytes that are read between two calls of [`ThrottleCallback`].
const THROTTLE_BYTES: u64 = 256 << 10;
/// Bytes charged for each entry on top of its size, so that small entries are rate-limited too.
const ENTRY_COST: u64 = 32;

/// A callback that receives the number of bytes read. It may block to limit the rate, or cancel the
/// computation.
pub type ThrottleCallback<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Computes the checksum of a snapshot in constant memory, over the entries whose keys `includes`
/// accepts. Returns `None` if `throttle` cancels it.
///
/// # Errors
/// Fails if the engine cannot be read. The replica then has no checksum, which does not count as
/// divergence.
pub fn checksum(
    source: &SnapshotSource,
    includes: impl Fn(&[u8]) -> bool,
    throttle: ThrottleCallback<'_>,
) -> Result<Option<StateChecksum>, EngineError> {
    let metadata = crc64(&[&source.state]);
    let mut sum = StateChecksum { index: source.index.0, metadata, ..StateChecksum::default() };
    let (mut unreported, mut flow) = (0, ControlFlow::Continue(()));
    for (cf, range) in Cf::region(&source.start, &source.end) {
        let crc = match cf {
            Cf::Data => &mut sum.raw,
            Cf::Lock | Cf::Write | Cf::Value | Cf::Rollback => &mut sum.transactional,
            Cf::Journal => &mut sum.journal,
            Cf::Raft | Cf::Meta => unreachable!("a region has no {} family", cf.name()),
        };
        source.reader.scan_uncached(cf, &range.start, &range.end, &mut |key, value| {
            let size = (key.len() + value.len()) as u64;
            if includes(key) {
                // Hash the lengths too, so that moving bytes between key and value changes the
                // checksum.
                let header = [*crc, key.len() as u64, value.len() as u64].map(u64::to_le_bytes);
                *crc = crc64(&[header.as_flattened(), cf.name().as_bytes(), key, value]);
                sum.entries += 1;
                sum.bytes += size;
            }
            unreported += size + ENTRY_COST;
            if unreported >= THROTTLE_BYTES {
                flow = throttle(std::mem::take(&mut unreported));
            }
            flow
        })?;
        if flow.is_break() {
            return Ok(None);
        }
    }
    Ok(throttle(unreported).is_continue().then_some(sum))
}

/// Names the parts in which two checksums differ, such as `raw data, journal`. The journal holds
/// recent operation ids and changes to watched keys.
pub fn differing_parts(one: &StateChecksum, other: &StateChecksum) -> String {
    let parts = [
        ("raw data", one.raw != other.raw),
        ("transactional data", one.transactional != other.transactional),
        ("journal", one.journal != other.journal),
        ("metadata", one.metadata != other.metadata),
    ];
    let names = parts.into_iter().filter_map(|(name, differs)| differs.then_some(name));
    names.collect::<Vec<_>>().join(", ")
}
