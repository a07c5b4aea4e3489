//! Reduces a segment (one file of the change log) to its net effect on a restore, and writes that
//! to the cluster.
//!
//! No change depends on a key's previous value, so a replay can restart from any earlier segment.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, KeyRange, bulk::BulkRecord};
use quorate_proto::limits::{MAX_BATCH_ITEMS, MAX_KEY_BYTES};

use crate::error::{BackupError, BackupResult};
use crate::restore::CHECKPOINT_KEY;
use crate::segment::{LoggedChange, Segment};
use crate::timeline::ReplayPlan;

/// The net effect of one segment. A value of `None` deletes its key.
#[derive(Debug, Default)]
pub(crate) struct ReplayBatch {
    pub(crate) transactional: BTreeMap<Bytes, Option<Bytes>>,
    /// Raw ranges, which are deleted before `raw` is written.
    pub(crate) deleted_ranges: Vec<KeyRange>,
    pub(crate) raw: BTreeMap<Bytes, Option<BulkRecord>>,
}

impl ReplayBatch {
    /// Selects the changes that `plan` needs, and prepends `prefix` to their keys. Does no IO.
    pub(crate) fn new(segment: Segment, plan: &ReplayPlan, prefix: &[u8]) -> Self {
        let prefixed = |key: &[u8]| Bytes::from([prefix, key].concat());
        // A range bound that is truncated to `MAX_KEY_BYTES + 1` selects the same valid keys.
        let bound = |key: Bytes| key.slice(..key.len().min(MAX_KEY_BYTES + 1));
        let mut batch = Self::default();
        for LoggedChange { at, key, value, .. } in segment.transactional {
            if plan.base.snapshot_ts.0 < at && at <= plan.target_ts.0 {
                batch.transactional.insert(prefixed(&key), value);
            }
        }
        // The times of raw changes are approximate, so a change that seems older than the full
        // backup (`plan.base`) may be missing from it. Replay such changes too.
        for change in segment.raw.into_iter().filter(|change| change.at <= plan.target_ts.0) {
            let (key, expires_ms) = (prefixed(&change.key), change.expires_ms);
            if let Some(end) = change.range_end {
                let end =
                    if end.is_empty() { KeyRange::with_prefix(prefix).end } else { prefixed(&end) };
                batch.delete_range(
                    &KeyRange::new(bound(key), bound(end)),
                    &prefixed(CHECKPOINT_KEY),
                );
            } else if !key.ends_with(CHECKPOINT_KEY) {
                batch.raw.insert(
                    key.clone(),
                    change.value.map(|value| BulkRecord { key, value, expires_ms }),
                );
            }
        }
        batch
    }

    /// Records the deletion of all raw keys of `range` except `spared`, the key of the restore's
    /// checkpoint.
    fn delete_range(&mut self, range: &KeyRange, spared: &Bytes) {
        while let Some((key, _)) = self.raw.range::<Bytes, _>(&range.start..).next()
            && range.contains(key)
        {
            self.raw.remove(&key.clone());
        }
        let sides = [
            KeyRange::new("", spared.clone()),
            KeyRange::new(quorate_client::only(spared).end, ""),
        ];
        self.deleted_ranges.extend(sides.iter().filter_map(|side| side.intersection(range)));
    }

    /// Fails if `prefix`, which the keys already have, makes one of them too long.
    pub(crate) fn check_key_lengths(&self, prefix: &[u8]) -> BackupResult {
        let longest = self.raw.keys().chain(self.transactional.keys()).map(Bytes::len).max();
        let Some(longest) = longest.filter(|bytes| *bytes > MAX_KEY_BYTES) else { return Ok(()) };
        Err(BackupError::new(format!(
            "the prefix makes a key in the change log too long (the key leaves {} bytes for a \
             prefix), so this restore cannot finish: delete the raw and transactional keys under \
             the prefix, then restore with a shorter --into-prefix or into an empty cluster",
            MAX_KEY_BYTES.saturating_sub(longest - prefix.len())
        )))
    }

    /// Returns the number of keys and the size of the keys and values.
    pub(crate) fn size(&self) -> (u64, u64) {
        let raw =
            self.raw.iter().map(|(key, put)| put.as_ref().map_or(key.len(), BulkRecord::size));
        let transactional = self
            .transactional
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        raw.chain(transactional).fold((0, 0), |(keys, bytes), size| (keys + 1, bytes + size as u64))
    }

    pub(crate) async fn write(self, client: &Client) -> BackupResult {
        client.load_transactional_changes(&Vec::from_iter(self.transactional)).await?;
        for range in self.deleted_ranges {
            client.delete_key_range(range).await?;
        }
        // `load_raw` skips an expired value, which would leave the key's previous value in place.
        // So keys with a TTL are deleted first.
        let deleted = self
            .raw
            .iter()
            .filter(|(_, put)| put.as_ref().is_none_or(|put| put.expires_ms.is_some()));
        for keys in Vec::from_iter(deleted.map(|(key, _)| key.clone())).chunks(MAX_BATCH_ITEMS) {
            client.batch_delete(keys.to_vec()).await?;
        }
        let records: Vec<_> = self.raw.into_values().flatten().collect();
        if !records.is_empty() {
            client.load_raw(records).await?;
        }
        Ok(())
    }
}
