//! The load's reads and writes, for either kind of key.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, ReadFrom, TxnError, TxnResult};

use super::KvKind;

/// Number of transactional keys of one batch that are read concurrently.
const CONCURRENCY: usize = 32;

/// Writes a key. A transactional key gets a transaction of its own.
pub(super) async fn put(client: &Client, kind: KvKind, key: Bytes, value: Bytes) -> TxnResult<()> {
    match kind {
        KvKind::Raw => Ok(client.put(key, value).await?),
        KvKind::Transactional => client.write_blind_within_deadline(&[(key, Some(value))]).await,
    }
}

/// Reads the newest value of a key. `options` apply to raw keys.
pub(super) async fn get(
    client: &Client,
    kind: KvKind,
    key: Bytes,
    from: ReadFrom,
) -> TxnResult<Option<Bytes>> {
    match kind {
        KvKind::Raw => Ok(client.with_consistency(from).get(key).await?),
        KvKind::Transactional => {
            client.snapshot(client.placement().timestamp().await?).get(key).await
        }
    }
}

/// Reads the newest values of `keys`, in their order.
pub(super) async fn batch_get(
    client: &Client,
    kind: KvKind,
    keys: Vec<Bytes>,
) -> TxnResult<Vec<Option<Bytes>>> {
    match kind {
        KvKind::Raw => Ok(client.batch_get(keys).await?.into_iter().map(|it| it.1).collect()),
        KvKind::Transactional => {
            let snapshot = client.snapshot(client.placement().timestamp().await?);
            stream::iter(keys)
                .map(|key| snapshot.get(key))
                .buffered(CONCURRENCY)
                .try_collect()
                .await
        }
    }
}

/// Returns true if a failed [`put`] may have been applied. A raw write reports that within
/// [`TxnError::Failed`].
pub(super) fn is_undetermined(error: &TxnError) -> bool {
    error.is_undetermined() || matches!(error, TxnError::Failed(error) if error.is_undetermined())
}

/// Returns the name under which a failure is counted.
pub(super) fn failure_kind(error: &TxnError) -> &'static str {
    match error {
        TxnError::Failed(error) => error.kind(),
        TxnError::Undetermined { .. } => "undetermined",
        _ => "aborted",
    }
}
