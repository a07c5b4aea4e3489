//! Writes the source's keys into the cluster, together with the index of their leases.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::KeyRange;
use quorate_proto::{key::display, limits::check_value};

use crate::core::epoch::{Claim, Writes, refusal};
use crate::core::error::Result;
use crate::core::layout::{self, StoredKey};
use crate::core::record::Record;
use crate::pb;

const CONCURRENT_READS: usize = 32;

/// Makes the keys of `range` equal to `wanted`. Returns the number of keys that differed.
pub(super) async fn reconcile(
    claim: &Claim,
    range: &KeyRange,
    wanted: Vec<pb::KeyValue>,
) -> Result<u64> {
    let mut wanted = BTreeMap::from_iter(wanted.into_iter().map(|kv| (kv.key.clone(), kv)));
    let (mut rest, mut differences) = (Some(layout::data_range(range)), 0);
    while let Some(range) = rest {
        let (page, mut writes) = (claim.page(range).await?, Writes::new());
        for (key, row) in page.rows {
            let Some(StoredKey::Data(key)) = layout::parse(&key) else { continue };
            let stored = Record::decode(row.value)?.into_key_value(key.clone(), 0);
            let new = wanted.remove(&key).unwrap_or(pb::KeyValue { key, ..Default::default() });
            if new != stored {
                replace(&mut writes, stored.lease, new)?;
                differences += 1;
            }
        }
        claim.write(&writes).await?;
        rest = page.rest;
    }
    differences += wanted.len() as u64;
    let mut writes = Writes::new();
    wanted.into_values().try_for_each(|new| replace(&mut writes, 0, new))?;
    claim.write(&writes).await.map(|()| differences)
}

/// Applies the latest change of each key. Returns false if expiring leases can explain them all.
pub(super) async fn apply(claim: &Claim, changes: BTreeMap<Bytes, pb::KeyValue>) -> Result<bool> {
    let snapshot = &claim.snapshot().await?;
    let reads = changes.into_values().map(|new| async move {
        let old =
            snapshot.get(layout::data_key(&new.key)).await?.map(Record::decode).transpose()?;
        Result::<_>::Ok((old.map_or(0, |record| record.lease), new))
    });
    let mut reads = stream::iter(reads).buffered(CONCURRENT_READS);
    let (mut writes, mut has_writers) = (Writes::new(), false);
    while let Some((old_lease, new)) = reads.try_next().await? {
        has_writers |= new.version != 0 || old_lease == 0;
        replace(&mut writes, old_lease, new)?;
    }
    claim.write(&writes).await.map(|()| has_writers)
}

/// Returns the numbers of keys and of leases.
pub(super) async fn count(claim: &Claim) -> Result<(u64, u64)> {
    let (snapshot, keys) = (claim.snapshot().await?, layout::data_range(&KeyRange::new("", "")));
    Ok((snapshot.count(keys).await?, snapshot.count(layout::renewals()).await?))
}

/// Adds the writes that set a key to `new`, or delete it if that has version 0.
fn replace(writes: &mut Writes, old_lease: i64, new: pb::KeyValue) -> Result<()> {
    let pb::KeyValue { key, create_revision, mod_revision, version, value, lease } = new;
    let (create_revision, mod_revision) = (Some(create_revision), Some(mod_revision));
    let record = Record { value, version, lease, create_revision, mod_revision }.encode();
    if key.len() > layout::MAX_KEY_BYTES || check_value(&record).is_err() {
        return Err(refusal(format!(
            "the key that starts with {} or its value is too large for Quorate ({} and {} bytes)",
            display(&key[..key.len().min(64)]),
            key.len(),
            record.len()
        )));
    }
    writes.push((layout::data_key(&key), (version != 0).then_some(record)));
    if old_lease != 0 {
        writes.push((layout::index_key(old_lease, &key), None));
    }
    if lease != 0 {
        writes.push((layout::index_key(lease, &key), Some(layout::INDEX_VALUE.into())));
    }
    Ok(())
}
