//! Keys of [`Cf::Meta`] that are dropped if their blocks are damaged. See
//! `docs/design/damage.md#damaged-files`.
//!
//! A column family of their own would isolate these keys better, but older releases could not open
//! a directory that has one.
//!
//! A block that also held other keys could not be dropped. So each memtable gets a *fence*: an
//! entry above the expendable keys that is as large as a block, and therefore ends one.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use rocksdb::LiveFile;

use super::RocksShared;
use super::damage::DamagedFile;
use crate::{Cf, Damage, WriteBatch};

/// The range of the expendable keys and the fence. It includes `%`, which an index may use as the
/// bound of the fence's block.
const START: &[u8] = b"#";
const END: &[u8] = b"&";
const FENCE_KEY: &[u8] = b"$";
static FENCE_VALUE: [u8; 4 << 10] = [0; 4 << 10];

/// Declares that the keys of [`Cf::Meta`] that start with `#` can be rebuilt. If a file is damaged
/// where it holds no others, the engine replaces all of them with this entry. Until then, reads of
/// them may fail with [`EngineError::Corrupt`](crate::EngineError::Corrupt), which is then not a
/// reason to stop. The engine reserves the keys that start with `$` or `%`.
#[derive(Clone, Debug)]
pub struct ExpendableKeys {
    /// The key that shows that the others were dropped. It must start with `#`.
    pub marker_key: Bytes,
    /// Its value.
    pub marker_value: Bytes,
}

/// Adds the fence to a batch, unless the current memtable has it.
pub(super) fn add_fence(shared: &RocksShared, batch: &mut rocksdb::WriteBatch) {
    let is_fenced = &shared.damage.suspects.is_memtable_fenced;
    if shared.damage.expendable.is_some() && !is_fenced.swap(true, Ordering::Relaxed) {
        batch.put_cf(shared.family(Cf::Meta), FENCE_KEY, FENCE_VALUE);
    }
}

/// Returns the batch that drops the expendable keys, if the damage may affect them.
pub(super) fn replacement(shared: &RocksShared, damaged: &DamagedFile) -> Option<WriteBatch> {
    let keys = shared.damage.expendable.as_ref()?;
    let overlaps = |it: &Damage| it.cf == Cf::Meta && *it.start < *END && *START < *it.end;
    damaged.ranges().iter().any(overlaps).then(|| {
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Meta, START, END);
        batch.put(Cf::Meta, keys.marker_key.clone(), keys.marker_value.clone());
        batch.put(Cf::Meta, FENCE_KEY, &FENCE_VALUE[..]);
        batch
    })
}

/// Returns true if the damage affects no other keys.
pub(super) fn covers(damaged: &DamagedFile) -> bool {
    damaged.ranges().iter().all(|it| it.cf == Cf::Meta && *START <= *it.start && *it.end <= *END)
}

/// Returns true if a file has no other keys, so that the database may open without it.
pub(super) fn fills(file: &LiveFile) -> bool {
    let is_inside =
        |key: &Option<Vec<u8>>| key.as_deref().is_some_and(|it| (START..END).contains(&it));
    file.column_family_name == Cf::Meta.name()
        && is_inside(&file.start_key)
        && is_inside(&file.end_key)
}
