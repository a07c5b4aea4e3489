//! Keeps a restore from replacing the target's epoch record.
//!
//! Only that record has the revisions of the keys that the restore leaves alone, and a bound on those
//! that the target's clients have seen. So the backup's record is merged into it instead.

use bytes::Bytes;
use quorate_client::{Client, Timestamp, TxnResult, Versioned};

use super::claim::{self, Claim};
use super::state::Epoch;
use crate::core::layout::{self, StoredKey};
use crate::core::record::Record;

/// Prepares the target for a restore of some transactional `pairs`, which closes its epoch if they
/// have an epoch record. Returns the keys that the restore must leave out. `overwrites` says whether
/// the target may have keys of its own.
pub async fn admit_restored(
    client: &Client,
    pairs: impl IntoIterator<Item = (&Bytes, &Bytes)>,
    overwrites: bool,
) -> TxnResult<Vec<Bytes>> {
    let (mut omitted, mut saved, mut lacks_revisions) = (Vec::new(), None, false);
    for (key, value) in pairs {
        let parsed = layout::parse(key);
        if parsed == Some(StoredKey::Epoch) {
            omitted.push(key.clone());
            saved = saved.or((*key == layout::epoch_key()).then(|| value.clone()));
        } else if overwrites && matches!(parsed, Some(StoredKey::Data(_))) {
            lacks_revisions |=
                Record::decode(value.clone()).is_ok_and(|it| it.mod_revision.is_none());
        }
    }
    if (omitted.is_empty() && !lacks_revisions)
        || client.begin().await?.get(layout::epoch_key()).await?.is_none()
    {
        return Ok(Vec::new());
    }
    let (claim, cluster_id) = (Claim::new(client), client.cluster_id());
    let saved = saved.map(|value| Versioned { value, commit_ts: Timestamp::from_u64(0) });
    let saved = &saved.map(|row| Epoch::parse(&row, None, cluster_id)).transpose()?;
    let merged = claim.context().client.transaction(|txn| async move {
        let stored = claim::read(&txn, cluster_id).await?.unwrap_or_else(|| Epoch::new(cluster_id));
        let mut epoch = stored.restored(saved.as_ref(), overwrites);
        if lacks_revisions {
            epoch.end_numbering(txn.start());
        }
        claim::write(&txn, &epoch)
    });
    merged.await.map(|()| omitted)
}
