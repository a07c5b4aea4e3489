//! The records of deletions that take several revisions, from which any gateway can finish them.
//!
//! A record is the value of a key. A full disk accepts no value, so the record is then spelled out
//! in the keys of *markers*, which are deleted without having existed. Only a change feed shows
//! those, and only until GC. Deleting the record's key ends it in both forms.
//!
//! A full disk would also accept a GC hold or a lock, but neither can keep the record. A hold stops
//! GC, so the deletion would free no space. A lock is resolved by GC, which removes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt as _;
use prost::Message;
use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
use quorate_client::{KeyRange, PageOptions, Timestamp};

use crate::core::{
    context::Context,
    error::{Error, Result},
    layout::{self, StoredKey},
};

/// The bytes of a record in one marker. A whole record may exceed the stores' limit for a key.
const MARKER_BYTES: usize = 4 << 10;

/// A stored key with its new value, or `None` if it is deleted.
type Change = (Bytes, Option<Bytes>);

/// The stored record.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Deletion {
    /// The client keys, as in the request.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) range_end: Bytes,
    #[prost(uint64, tag = "3")]
    began: u64,
    /// The cluster that issued that timestamp. A backup may bring the record to another.
    #[prost(fixed64, tag = "4")]
    cluster_id: u64,
    #[prost(fixed64, tag = "5")]
    pub(super) owner: u64,
}

impl Deletion {
    /// Returns the record of a deletion that begins now.
    pub(super) async fn new(context: &Context, key: &Bytes, range_end: &Bytes) -> Result<Self> {
        // Further bytes of a bound do not change which keys it selects.
        let [key, range_end] =
            [key, range_end].map(|it| it.slice(..it.len().min(layout::MAX_KEY_BYTES + 1)));
        let began = context.io().timestamp().await?.as_u64();
        Ok(Self { key, range_end, began, cluster_id: context.identity.cluster_id, owner: 0 })
    }

    /// Returns true if it deletes this version of a stored key.
    pub(crate) fn covers(&self, key: &[u8], commit_ts: Timestamp) -> bool {
        commit_ts <= self.began()
            && self.range().is_some_and(|it| layout::data_range(&it).contains(key))
    }

    pub(super) fn began(&self) -> Timestamp {
        Timestamp::from_u64(self.began)
    }

    pub(super) fn range(&self) -> Option<KeyRange> {
        layout::span(&self.key, &self.range_end)
    }

    /// Writes the record under `id`, and returns the commit timestamp.
    pub(super) async fn store(&self, context: &Context, id: u64) -> Result<Timestamp> {
        let put = (layout::deletion_key(id), Some(self.encode_to_vec().into()));
        match commit(context, vec![put]).await {
            Err(Error::NoSpace(_)) => commit(context, self.markers(id)).await,
            result => result,
        }
    }

    pub(super) async fn remove(context: &Context, id: u64) -> Result<()> {
        commit(context, vec![(layout::deletion_key(id), None)]).await.map(drop)
    }

    fn markers(&self, id: u64) -> Vec<Change> {
        let encoded = self.encode_to_vec();
        let pieces = encoded.chunks(MARKER_BYTES).zip(0..);
        pieces.map(|(piece, index)| (layout::deletion_marker(id, index, piece), None)).collect()
    }
}

/// This cluster's unfinished deletions. One whose end GC has hidden stays listed, but covers no key.
pub(crate) struct Unfinished {
    /// The history has been read up to this timestamp.
    position: Timestamp,
    /// Each record by its id, and when it was last written.
    pub(crate) records: BTreeMap<u64, (Timestamp, Deletion)>,
}

impl Unfinished {
    /// Creates an empty list, which ignores the markers up to `position`.
    pub(crate) fn after(position: Timestamp) -> Self {
        Self { position, records: BTreeMap::new() }
    }

    /// Brings the list up to date.
    pub(crate) async fn refresh(&mut self, context: &Context) -> Result<()> {
        let Self { position, records } = self;
        let apply = |id, written, record| {
            match record {
                Some(record) => records.insert(id, (written, record)),
                None => records.remove(&id),
            };
        };
        replay(context, position, apply).await?;
        let (snapshot, mut rest) = (context.client.snapshot(*position), Some(layout::deletions()));
        while let Some(range) = rest {
            let page = snapshot.scan_versioned(range, PageOptions::default()).await?;
            for (key, row) in page.rows {
                if let Some(StoredKey::Deletion(id)) = layout::parse(&key)
                    && let Ok(record) = Deletion::decode(row.value)
                {
                    records.entry(id).or_insert((row.commit_ts, record));
                }
            }
            rest = page.rest;
        }
        records.retain(|_, (_, record)| record.cluster_id == context.identity.cluster_id);
        Ok(())
    }
}

/// Advances `position` to the present, and calls `visit` with the id, the commit timestamp and the
/// new record of each write. Returns false if GC or a gap has hidden a part of that history.
pub(super) async fn replay(
    context: &Context,
    position: &mut Timestamp,
    mut visit: impl FnMut(u64, Timestamp, Option<Deletion>) + Send,
) -> Result<bool> {
    let (now, mut after, mut is_whole) = (context.io().timestamp().await?, *position, true);
    while after < now {
        let read = async {
            let options = FeedOptions::default().after(after).buffer_bytes(64 << 10);
            let mut feed = context.client.change_feed(layout::deletions(), options).await?;
            let mut changes = Vec::new();
            while feed.position() < now {
                let Some(FeedEvent::Commit(commit)) = feed.try_next().await? else { continue };
                changes.extend(commit.changes.into_iter().map(|it| (it.key, it.value)));
                if !commit.is_partial && commit.commit_ts <= now {
                    for (id, record) in decode(std::mem::take(&mut changes)) {
                        visit(id, commit.commit_ts, record);
                    }
                }
            }
            Ok::<_, FeedError>(())
        };
        let result = read.await;
        match result {
            Ok(()) => break,
            // The start of a millisecond belongs to every history (`docs/design/damage.md#eras`).
            Err(FeedError::TooOld { safe_point: until } | FeedError::HistoryGap { until, .. }) => {
                after = Timestamp { physical_ms: until.physical_ms + 1, logical: 0 };
                is_whole = false;
            }
            Err(error) => return Err(error.into()),
        }
    }
    *position = now;
    Ok(is_whole)
}

/// Returns the records that the sorted changes of one commit write, or `None` for those they end.
fn decode(changes: Vec<Change>) -> Vec<(u64, Option<Deletion>)> {
    let mut encoded = BTreeMap::<u64, Option<Vec<u8>>>::new();
    for (key, value) in changes {
        match layout::parse(&key) {
            Some(StoredKey::Deletion(id)) => {
                encoded.insert(id, value.map(Vec::from));
            }
            Some(StoredKey::DeletionMarker(id, index, piece)) => {
                // A restore may replay only some of a record's markers in one commit.
                if let Some(bytes) = encoded.entry(id).or_insert(Some(Vec::new()))
                    && bytes.len() == usize::from(index) * MARKER_BYTES
                {
                    bytes.extend(piece);
                }
            }
            _ => {}
        }
    }
    let parse = |bytes: Vec<u8>| Deletion::decode(&bytes[..]).ok().filter(|it| it.began != 0);
    encoded.into_iter().map(|(id, bytes)| (id, bytes.and_then(parse))).collect()
}

/// Writes `changes` atomically, and returns the commit timestamp.
async fn commit(context: &Context, changes: Vec<Change>) -> Result<Timestamp> {
    let committed = context.transact(move |txn| {
        let buffered = changes.iter().cloned().try_for_each(|(key, value)| match value {
            Some(value) => txn.put(key, value),
            None => txn.delete(key),
        });
        std::future::ready(buffered.map_err(Error::from))
    });
    Ok(committed.await?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_covers_only_earlier_versions_in_its_range() {
        let record = Deletion::decode(&b"\x0a\x01b\x12\x01d\x18\x07"[..]).unwrap();
        let covered = [(b"a", 7), (b"b", 7), (b"b", 8), (b"d", 1)]
            .map(|(key, at)| record.covers(&layout::data_key(key), Timestamp::from_u64(at)));
        assert_eq!(covered, [false, true, false, false]);
    }

    #[test]
    fn only_all_of_its_markers_yield_a_record() {
        let [key, range_end] = [1, 2].map(|it| Bytes::from(vec![it; layout::MAX_KEY_BYTES + 1]));
        let record = Deletion { key, range_end, began: 7, cluster_id: 8, owner: 9 };
        let markers = record.markers(5);
        assert!(markers.is_sorted());
        assert_eq!(decode(markers.clone()), [(5, Some(record))]);
        for missing in 0..markers.len() {
            let mut others = markers.clone();
            others.remove(missing);
            assert_eq!(decode(others), [(5, None)]);
        }
        assert_eq!(decode(vec![(layout::deletion_key(5), None)]), [(5, None)]);
    }
}
