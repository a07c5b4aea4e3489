//! The data that a command reads: the current raw keys, or one snapshot of the transactional keys.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{
    Client, Error, KvPair, ReadOptions, Snapshot, Timestamp, TxnError, TxnResult,
};
use quorate_proto::KeyRange;

use super::as_of::{AsOf, check_retained};
use super::kind::{KindArgs, KvKind};
use crate::exit::CliResult;

/// Number of transactional keys of one batch that are read concurrently.
const CONCURRENCY: usize = 32;

/// The `--txn` and `--at` flags of a read.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ViewArgs {
    #[command(flatten)]
    keys: KindArgs,
    /// With --txn, read as of a past time: a duration ago (5m), an RFC 3339 time, or a timestamp
    #[arg(long, value_name = "TIME", requires = "txn", allow_hyphen_values = true)]
    pub(super) at: Option<AsOf>,
}

impl ViewArgs {
    pub(super) fn kind(self) -> KvKind {
        self.keys.kind()
    }

    /// Opens the view. `options` apply to raw keys.
    pub(super) async fn open(self, client: &Client, options: ReadOptions) -> CliResult<ReadView> {
        match self.at {
            Some(at) => {
                ReadView::at(client, at.resolve(client.placement().timestamp().await?)?).await
            }
            None => ReadView::newest(&client.with_consistency(options.from), self.kind()).await,
        }
    }
}

/// Reads raw or transactional keys.
pub(super) struct ReadView {
    pub(super) client: Client,
    /// `None` for raw keys.
    snapshot: Option<Snapshot>,
}

impl ReadView {
    /// Opens a view that includes every write that was acknowledged before the call.
    pub(super) async fn newest(client: &Client, kind: KvKind) -> CliResult<Self> {
        let snapshot = match kind {
            KvKind::Raw => None,
            KvKind::Transactional => Some(client.snapshot(client.placement().timestamp().await?)),
        };
        Ok(Self { client: client.clone(), snapshot })
    }

    /// Opens a past snapshot. Fails if it is older than the safe point.
    pub(super) async fn at(client: &Client, at: Timestamp) -> CliResult<Self> {
        check_retained(at, client.placement().safe_point().await?)?;
        Ok(Self { client: client.clone(), snapshot: Some(client.snapshot(at)) })
    }

    /// Returns the timestamp of the snapshot, or `None` for raw keys.
    pub(super) fn timestamp(&self) -> Option<Timestamp> {
        self.snapshot.as_ref().map(Snapshot::timestamp)
    }

    pub(super) async fn get(&self, key: Bytes) -> CliResult<Option<Bytes>> {
        match &self.snapshot {
            None => Ok(self.client.get(key).await?),
            Some(snapshot) => self.explain_error(snapshot.get(key).await).await,
        }
    }

    /// Returns each key with its value, in the order of `keys`.
    pub(super) async fn batch_get(
        &self,
        keys: Vec<Bytes>,
    ) -> CliResult<Vec<(Bytes, Option<Bytes>)>> {
        if self.snapshot.is_none() {
            return Ok(self.client.batch_get(keys).await?);
        }
        let read =
            |key: Bytes| async move { self.get(key.clone()).await.map(|value| (key, value)) };
        stream::iter(keys).map(read).buffered(CONCURRENCY).try_collect().await
    }

    /// Returns the first `limit` pairs of a range, or the last ones in descending order.
    pub(super) async fn scan(
        &self,
        KeyRange { start, end }: KeyRange,
        limit: usize,
        reverse: bool,
    ) -> CliResult<Vec<KvPair>> {
        let read = match &self.snapshot {
            None if reverse => Ok(self.client.reverse_scan(start, end, limit).await?),
            None => Ok(self.client.scan(start, end, limit).await?),
            Some(snapshot) if reverse => snapshot.reverse_scan(start, end, limit).await,
            Some(snapshot) => snapshot.scan(start, end, limit).await,
        };
        self.explain_error(read).await
    }

    /// Returns the first key of a range.
    pub(super) async fn first_key(&self, range: KeyRange) -> CliResult<Option<Bytes>> {
        Ok(match &self.snapshot {
            None => self.client.scan_keys(range.start, range.end, 1).await?.pop(),
            Some(_) => self.scan(range, 1, false).await?.pop().map(|(key, _)| key),
        })
    }

    /// Converts the error of a read, and names the cause if the safe point has passed the snapshot.
    async fn explain_error<T>(&self, read: TxnResult<T>) -> CliResult<T> {
        if let Err(TxnError::Failed(Error::Refused { .. })) = &read
            && let Some(at) = self.timestamp()
            && let Ok(safe_point) = self.client.placement().safe_point().await
        {
            check_retained(at, safe_point)?;
        }
        Ok(read?)
    }
}
