//! Finds the keys of a lease. Its index entries name all of them and may name others, so only a
//! key's own record shows whether it is attached.

use bytes::Bytes;
use quorate_client::{KeyRange, PageOptions, Snapshot, VersionedPage};
use quorate_proto::RangeSet;

use super::Leases;
use crate::core::error::Result;
use crate::core::headers::{RUN_KEYS, headers, leases_of};
use crate::core::layout::{self, StoredKey};

/// Entries that a check of a caller's role reads at first. Most leases have no more.
const FIRST_ENTRIES: usize = 4;

/// Returns the client keys that a page of the index names.
pub(super) fn keys_of(page: &VersionedPage) -> Vec<Bytes> {
    page.rows.iter().filter_map(|(entry, _)| key_of(entry)).collect()
}

fn key_of(entry: &Bytes) -> Option<Bytes> {
    match layout::parse(entry) {
        Some(StoredKey::Index(_, key)) => Some(key),
        _ => None,
    }
}

impl Leases {
    /// Returns the first key of a lease on which a caller lacks its role. `granted` takes a key, and
    /// returns the end of the granted range around it, if there is one. Such a range costs at most
    /// one read, however many keys it has.
    pub async fn first_key_outside(
        &self,
        id: i64,
        granted: &(dyn Fn(&[u8]) -> Option<Bytes> + Sync),
    ) -> Result<Option<Bytes>> {
        let (snapshot, all) = (self.context.snapshot().await?, layout::index_range(id));
        let (mut rest, mut limit) = (Some(all.clone()), FIRST_ENTRIES);
        while let Some(range) = rest.filter(|range| range.start < range.end) {
            let page = headers(&snapshot, range, limit).await?;
            let mut keys = keys_of(&page);
            let granted_until = keys.last().and_then(|key| granted(key));
            keys.retain(|key| granted(key).is_none());
            let leases = leases_of(&snapshot, &keys).await?;
            if let Some(at) = leases.iter().position(|lease| *lease == Some(id)) {
                return Ok(Some(keys.swap_remove(at)));
            }
            // Outdated entries come in runs.
            limit = if keys.is_empty() { FIRST_ENTRIES } else { RUN_KEYS };
            rest = match granted_until {
                Some(end) if end.is_empty() || page.rest.is_none() => None,
                Some(end) => Some(KeyRange::new(layout::index_key(id, &end), all.end.clone())),
                None => page.rest,
            };
        }
        Ok(None)
    }

    /// Returns true if the index of a lease names a key in `ranges`.
    pub(super) async fn has_entry_in(&self, id: i64, ranges: &[KeyRange]) -> Result<bool> {
        let keys = RangeSet::from_iter(ranges.iter().cloned());
        let mut next = keys.first();
        while let Some(first) = next {
            let rest =
                KeyRange::new(layout::index_key(id, &first.start), layout::index_range(id).end);
            let entries = self.context.snapshot().await?.scan(rest.start, rest.end, 1).await?;
            let Some(key) = entries.first().and_then(|(entry, _)| key_of(entry)) else { break };
            if keys.contains(&key) {
                return Ok(true);
            }
            next = keys.iter_from(&key).next();
        }
        Ok(false)
    }

    /// Returns the keys that are attached to a lease.
    pub(super) async fn keys(&self, snapshot: &Snapshot, id: i64) -> Result<Vec<Bytes>> {
        let (mut attached, mut memory) = (Vec::new(), self.context.responses.reservation());
        let mut rest = Some(layout::index_range(id));
        while let Some(range) = rest {
            let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
            let keys = keys_of(&page);
            for (lease, key) in leases_of(snapshot, &keys).await?.into_iter().zip(keys) {
                if lease == Some(id) {
                    memory.grow(key.len() + 96)?;
                    attached.push(key);
                }
            }
            rest = page.rest;
        }
        Ok(attached)
    }
}
