//! Reads the headers of keys' records, which name their leases, without the values.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{KeyRange, PageOptions, Snapshot, VersionedPage, only};

use super::error::Result;
use super::layout;
use super::record::{MAX_HEADER_BYTES, Record};

/// Keys that one scan tries to cover.
pub(super) const RUN_KEYS: usize = 256;
/// Fewer keys are read one by one.
const MIN_RUN_KEYS: usize = 8;
const CONCURRENT_READS: usize = 32;

/// Returns the lease of each of the sorted `keys`: zero if it has none, and `None` if it is absent.
pub(super) async fn leases_of(snapshot: &Snapshot, keys: &[Bytes]) -> Result<Vec<Option<i64>>> {
    let mut leases = Vec::with_capacity(keys.len());
    for run in keys.chunks(RUN_KEYS) {
        let mut rest = Vec::from_iter(run.iter().map(|key| layout::data_key(key)));
        // The keys of a lease are often neighbours.
        if let [first, .., last] = &rest[..]
            && rest.len() >= MIN_RUN_KEYS
        {
            let range = KeyRange::inclusive(first.clone(), last);
            let page = headers(snapshot, range, rest.len() + rest.len() / 4).await?;
            let covered =
                rest.partition_point(|key| page.rest.as_ref().is_none_or(|it| *key < it.start));
            for key in rest.drain(..covered) {
                leases.push(lease_in(&page, &key)?);
            }
        }
        let reads = rest
            .into_iter()
            .map(|key| async move { lease_in(&headers(snapshot, only(&key), 1).await?, &key) });
        let reads = stream::iter(Vec::from_iter(reads)).buffered(CONCURRENT_READS);
        leases.extend(reads.try_collect::<Vec<_>>().await?);
    }
    Ok(leases)
}

/// Returns the first page of the stored `range`, with each value cut after its header.
pub(super) async fn headers(
    snapshot: &Snapshot,
    range: KeyRange,
    limit: usize,
) -> Result<VersionedPage> {
    let options = PageOptions { limit, value_prefix: Some(MAX_HEADER_BYTES), ..Default::default() };
    Ok(snapshot.scan_versioned(range, options).await?)
}

fn lease_in(page: &VersionedPage, stored_key: &Bytes) -> Result<Option<i64>> {
    let found = page.rows.binary_search_by(|(key, _)| key.cmp(stored_key)).ok();
    found.map(|at| Ok(Record::decode(page.rows[at].1.value.clone())?.lease)).transpose()
}
