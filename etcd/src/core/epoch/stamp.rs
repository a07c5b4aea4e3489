//! Writes a key's revisions into its record, for a copy that will have another commit timestamp.

use bytes::Bytes;
use quorate_client::{Client, Timestamp, TxnResult};

use super::state::Epoch;
use crate::core::layout::{self, StoredKey};
use crate::core::record::Record;
use crate::core::revision::Revisions;

/// Adds the revisions to the records that a backup saves, so that a restore keeps them.
pub struct Stamper(Option<Revisions>);

impl Stamper {
    /// Creates the stamper for the data at `at`.
    pub async fn at(client: &Client, at: Timestamp) -> TxnResult<Self> {
        let (snapshot, key) = (client.snapshot(at), layout::epoch_key());
        // A cluster without gateways may be too old to return commit timestamps.
        if snapshot.get(key.clone()).await?.is_none() {
            return Ok(Self(None));
        }
        let row = snapshot.get_versioned(key).await?;
        // A backup of data in an unknown format would silently lack the revisions.
        row.as_ref().map(|row| Epoch::parse(row, None, client.cluster_id())).transpose()?;
        Ok(Self(row.and_then(|row| Epoch::numbering_from(&row.value, row.commit_ts))))
    }

    /// Returns true if [`Self::stamp`] may change the value of `key`.
    pub fn concerns(&self, key: &Bytes) -> bool {
        self.0.is_some() && matches!(layout::parse(key), Some(StoredKey::Data(_)))
    }

    /// Returns the value to save for a version of any transactional key.
    pub fn stamp(&self, key: &Bytes, value: Bytes, commit_ts: Timestamp) -> Bytes {
        let record = self.concerns(key).then(|| Record::decode(value.clone()).ok()).flatten();
        let stamped =
            record.zip(self.0).and_then(|(it, revisions)| stamped(it, commit_ts, revisions));
        stamped.map_or(value, |record| record.encode())
    }

    /// Like [`Self::stamp`], for each change of a feed in turn.
    pub fn follow(&mut self, key: &Bytes, value: Option<Bytes>, at: Timestamp) -> Option<Bytes> {
        if *key == layout::epoch_key() {
            self.0 = value.as_ref().and_then(|value| Epoch::numbering_from(value, at));
        }
        value.map(|value| self.stamp(key, value, at))
    }
}

/// Returns the record with the revisions that it derives from `commit_ts`. Returns `None` if it has
/// them already, or if a restore has replaced its commit timestamp.
pub(super) fn stamped(
    record: Record,
    commit_ts: Timestamp,
    revisions: Revisions,
) -> Option<Record> {
    let is_original = revisions.spacing.is_aligned(commit_ts) || commit_ts < revisions.origin;
    let mod_revision = Some(revisions.revision(commit_ts));
    let create_revision = record.create_revision.or(mod_revision);
    (record.mod_revision.is_none() && is_original).then_some(Record {
        create_revision,
        mod_revision,
        ..record
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::core::revision::Spacing;

    #[test]
    fn a_change_keeps_the_revision_of_its_own_epoch() {
        let at = |slot: u64| Timestamp::from_u64(slot << Spacing::Default.shift());
        let (key, mut stamper) = (layout::data_key(b"k"), Stamper(None));
        let (value, create_revision, mod_revision) = Default::default();
        let record = Record { value, version: 1, lease: 7, create_revision, mod_revision };
        let mut saved = |base, commit_ts| {
            let epoch = Epoch::new(1).successor(base, at(9), at(9)).encode_to_vec();
            stamper.follow(&layout::epoch_key(), Some(epoch.into()), at(10));
            assert_eq!(
                stamper.follow(&"k".into(), Some(record.encode()), at(15)),
                Some(record.encode())
            );
            let saved = stamper.follow(&key, Some(record.encode()), commit_ts).unwrap();
            let kv = Record::decode(saved).unwrap().into_key_value(Bytes::new(), 0);
            (kv.create_revision, kv.mod_revision)
        };
        assert_eq!([saved(1, at(15)), saved(100, at(15))], [(6, 6), (105, 105)]);
        assert_eq!(saved(1, Timestamp::from_u64(at(15).as_u64() + 1)), (0, 0));
    }
}
