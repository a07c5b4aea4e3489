//! The data that a command reads: the current raw keys, one snapshot of the transactional keys, or
//! the shell's open transaction.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::bulk::BulkRecord;
use quorate_client::{
    Client, Error, KvPair, ReadFrom, Snapshot, Timestamp, Transaction, TxnError, TxnResult,
};
use quorate_proto::KeyRange;

use super::as_of::{AsOf, check_retained};
use super::kind::{KindArgs, KvKind};
use crate::exit::CliResult;

/// Number of transactional keys of one batch that are read concurrently.
const CONCURRENCY: usize = 32;

/// The flags of a read that select the kind of keys and the time.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ViewArgs {
    #[command(flatten)]
    pub(super) keys: KindArgs,
    /// With --txn, read as of a past time: a duration ago (5m), an RFC 3339 time, or a timestamp
    #[arg(long, value_name = "TIME", requires = "txn", allow_hyphen_values = true)]
    #[arg(conflicts_with = "raw_keys")]
    pub(super) at: Option<AsOf>,
}

impl ViewArgs {
    /// Selects the current keys of a kind.
    pub(super) fn current(keys: KindArgs) -> Self {
        Self { keys, at: None }
    }

    pub(super) fn kind(self) -> KvKind {
        self.keys.kind()
    }

    /// Opens the view. `from` applies to raw keys.
    pub(super) async fn open(self, client: &Client, from: ReadFrom) -> CliResult<ReadView> {
        match self.at {
            Some(at) => {
                ReadView::at(client, at.resolve(client.placement().timestamp().await?)?).await
            }
            None => ReadView::newest(&client.with_consistency(from), self.kind()).await,
        }
    }
}

/// Reads raw or transactional keys.
#[derive(Clone)]
pub(super) struct ReadView {
    pub(super) client: Client,
    source: Source,
    /// Whether scans return empty values.
    keys_only: bool,
}

#[derive(Clone)]
enum Source {
    Raw,
    Snapshot(Snapshot),
    Transaction(Transaction),
}

impl ReadView {
    fn new(client: &Client, source: Source) -> Self {
        Self { client: client.clone(), source, keys_only: false }
    }

    /// Opens a view that includes every write that was acknowledged before the call.
    pub(super) async fn newest(client: &Client, kind: KvKind) -> CliResult<Self> {
        let source = match kind {
            KvKind::Raw => Source::Raw,
            KvKind::Transactional => {
                Source::Snapshot(client.snapshot(client.placement().timestamp().await?))
            }
        };
        Ok(Self::new(client, source))
    }

    /// Opens a past snapshot. Fails if it is older than the safe point.
    pub(super) async fn at(client: &Client, at: Timestamp) -> CliResult<Self> {
        check_retained(at, client.placement().safe_point().await?)?;
        Ok(Self::new(client, Source::Snapshot(client.snapshot(at))))
    }

    /// Returns the view of a transaction, which includes its own writes.
    pub(super) fn of_transaction(client: &Client, transaction: Transaction) -> Self {
        Self::new(client, Source::Transaction(transaction))
    }

    /// Returns a view whose scans leave the values at the stores, and return empty ones.
    pub(super) fn without_values(&self) -> Self {
        Self { keys_only: true, ..self.clone() }
    }

    /// Returns the timestamp of the snapshot, or `None` for raw keys.
    pub(super) fn timestamp(&self) -> Option<Timestamp> {
        match &self.source {
            Source::Raw => None,
            Source::Snapshot(snapshot) => Some(snapshot.timestamp()),
            Source::Transaction(transaction) => Some(transaction.start()),
        }
    }

    pub(super) async fn get(&self, key: Bytes) -> CliResult<Option<Bytes>> {
        let read = match &self.source {
            Source::Raw => Ok(self.client.get(key).await?),
            Source::Snapshot(snapshot) => snapshot.get(key).await,
            Source::Transaction(transaction) => transaction.get(key).await,
        };
        self.explain_error(read).await
    }

    /// Returns each key with its value, in the order of `keys`.
    pub(super) async fn batch_get(
        &self,
        keys: Vec<Bytes>,
    ) -> CliResult<Vec<(Bytes, Option<Bytes>)>> {
        if matches!(self.source, Source::Raw) {
            return Ok(self.client.batch_get(keys).await?);
        }
        let read =
            |key: Bytes| async move { self.get(key.clone()).await.map(|value| (key, value)) };
        stream::iter(keys).map(read).buffered(CONCURRENCY).try_collect().await
    }

    /// Returns the first `limit` pairs of a range, or the last ones in descending order. Leaves out
    /// [etcd's keys](super::etcd_keys).
    pub(super) async fn scan(
        &self,
        range: KeyRange,
        limit: usize,
        reverse: bool,
    ) -> CliResult<Vec<KvPair>> {
        let mut parts = match self.source {
            Source::Raw => vec![range],
            Source::Snapshot(_) | Source::Transaction(_) => quorate_client::sparing_etcd(range),
        };
        if reverse {
            parts.reverse();
        }
        let mut pairs = Vec::new();
        for part in parts {
            if pairs.len() < limit {
                pairs.extend(self.scan_part(part, limit - pairs.len(), reverse).await?);
            }
        }
        Ok(pairs)
    }

    async fn scan_part(
        &self,
        range: KeyRange,
        limit: usize,
        reverse: bool,
    ) -> CliResult<Vec<KvPair>> {
        let scan = match &self.source {
            Source::Raw => return Ok(self.scan_raw(range, limit, reverse).await?),
            Source::Snapshot(snapshot) => snapshot.range(range),
            Source::Transaction(transaction) => transaction.range(range),
        };
        let scan = if reverse { scan.rev() } else { scan }.limit(limit);
        let read = if self.keys_only {
            scan.keys().map_ok(|key| (key, Bytes::new())).try_collect().await
        } else {
            scan.try_collect().await
        };
        self.explain_error(read).await
    }

    /// Returns the first `limit` pairs of a range with their expiry times.
    pub(super) async fn scan_records(
        &self,
        range: KeyRange,
        limit: usize,
    ) -> CliResult<Vec<BulkRecord>> {
        if matches!(self.source, Source::Raw) {
            return Ok(self.client.scan_records(range, limit).await?);
        }
        let pairs = self.scan(range, limit, false).await?.into_iter();
        Ok(pairs.map(|(key, value)| BulkRecord { key, value, expires_ms: None }).collect())
    }

    async fn scan_raw(
        &self,
        range: KeyRange,
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<KvPair>, Error> {
        let keys: Vec<Bytes> = match (self.keys_only, reverse) {
            (false, false) => return self.client.scan(range.start, range.end, limit).await,
            (false, true) => return self.client.reverse_scan(range.start, range.end, limit).await,
            (true, false) => self.client.scan_keys(range.start, range.end, limit).await?,
            (true, true) => {
                self.client.range(range).rev().limit(limit).keys().try_collect().await?
            }
        };
        Ok(keys.into_iter().map(|key| (key, Bytes::new())).collect())
    }

    /// Returns the first key of a range.
    pub(super) async fn first_key(&self, range: KeyRange) -> CliResult<Option<Bytes>> {
        Ok(self.without_values().scan(range, 1, false).await?.pop().map(|(key, _)| key))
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
