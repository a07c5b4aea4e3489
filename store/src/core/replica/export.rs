//! Reads the data of one replica, which may be wrong in any way.
//!
//! Unlike a scan, an export counts and skips the records that it cannot decode. Otherwise a replica
//! could not be saved when it most needs a repair.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, EngineError, Reader};
use quorate_proto::KeyRange;
use quorate_proto::wire::consistency::ReplicaPage;
use quorate_proto::wire::consistency::replica_export_request::Part;

use crate::core::format::value;
use crate::core::mvcc::{Key, WriteKind, WriteRecord, key_of};

/// A page is sent once it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// Passes a part of the data in `keys` to `send` in pages, until that breaks. `now_ms` decides
/// which keys have expired.
///
/// # Errors
/// The engine cannot be read.
pub fn export(
    reader: &dyn Reader,
    keys: &KeyRange,
    part: Part,
    now_ms: u64,
    send: &mut dyn FnMut(ReplicaPage) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, EngineError> {
    let (mut page, mut bytes, mut flow) = (ReplicaPage::default(), 0, ControlFlow::Continue(()));
    let mut decided = None;
    for (cf, range) in Cf::region(&keys.start, &keys.end) {
        let is_read = match part {
            Part::Raw => cf == Cf::Data,
            Part::Transactional => matches!(cf, Cf::Lock | Cf::Write),
            Part::Stored => true,
        };
        if !is_read {
            continue;
        }
        reader.scan_uncached(cf, &range.start, &range.end, &mut |key, stored| {
            let record = match part {
                Part::Raw => raw(key, stored, now_ms),
                Part::Transactional if cf == Cf::Lock => Record::Skipped,
                Part::Transactional => version(reader, key, stored, &mut decided),
                Part::Stored => {
                    let key = [cf.name().as_bytes(), b"/", key].concat();
                    Record::Pair(key.into(), Bytes::copy_from_slice(stored))
                }
            };
            match record {
                Record::Pair(key, value) => {
                    bytes += key.len() + value.len();
                    page.keys.push(key);
                    page.values.push(value);
                }
                Record::Invisible => {}
                Record::Skipped => page.skipped += 1,
            }
            if bytes >= PAGE_BYTES {
                (bytes, flow) = (0, send(std::mem::take(&mut page)));
            }
            flow
        })?;
        if flow.is_break() {
            return Ok(flow);
        }
    }
    Ok(send(page))
}

/// What a stored record contributes to an export.
enum Record {
    Pair(Bytes, Bytes),
    /// The record is expired, overwritten or not a value.
    Invisible,
    /// The record is a lock, or cannot be decoded.
    Skipped,
}

fn raw(key: &[u8], stored: &[u8], now_ms: u64) -> Record {
    match value::parse(stored) {
        Ok((_, expires_ms)) if expires_ms <= now_ms => Record::Invisible,
        Ok((value, _)) => Record::Pair(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
        Err(_) => Record::Skipped,
    }
}

/// Decodes a write record. `decided` is the last key whose newest version has been seen.
fn version(reader: &dyn Reader, key: &[u8], stored: &[u8], decided: &mut Option<Key>) -> Record {
    let Ok(key) = Key::parse(key_of(Cf::Write, key)) else { return Record::Skipped };
    let record = WriteRecord::decode(stored).ok();
    if decided.as_ref() == Some(&key) || record.is_some_and(|it| it.kind == WriteKind::Lock) {
        return Record::Invisible;
    }
    let key = decided.insert(key);
    let Some(WriteRecord { start_ts, kind }) = record else { return Record::Skipped };
    let value = match kind {
        WriteKind::Put(Some(value)) => Some(Bytes::copy_from_slice(value)),
        WriteKind::Put(None) => reader.get(Cf::Value, &key.start_ts_key(start_ts)).ok().flatten(),
        WriteKind::Delete | WriteKind::Lock => return Record::Invisible,
    };
    value.map_or(Record::Skipped, |value| Record::Pair(key.user_key(), value))
}
