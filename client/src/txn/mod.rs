//! Distributed transactions, using TiKV's Percolator protocol.
//!
//! A [`Transaction`] reads at its start timestamp and buffers its writes ([`writes`]). Its commit
//! locks all written keys and then makes the writes visible atomically ([`commit`] is the state
//! machine, [`commit_driver`] sends the requests). A client that encounters another transaction's lock
//! checks that transaction's status, and resolves it if it is abandoned ([`lock`] has the rules,
//! [`resolve`] sends the requests). Progress therefore does not depend on any client staying alive.
//! Contended keys can be locked pessimistically ([`pessimistic`]). A live client releases its own
//! locks, even if a future is dropped ([`cleanup`]).
//!
//! That gives snapshot isolation. By default a transaction is serializable: it also records its
//! reads ([`read_set`]), repeats them when it commits ([`validate`]), and reserves its keys if it
//! keeps losing conflicts ([`starvation`]).
//!
//! Requests use the ordinary retry loop ([`call`]). They are idempotent, so they are always retried
//! after a lost response.
//!
//! Transactions deliberately read only from leaders.

use std::{
    fmt,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use quorate_proto::{KeyRange, Tso};
use tracing::{Instrument as _, debug, debug_span};

mod atomic;
mod batch_get;
mod blind;
pub(crate) mod bulk;
mod call;
mod cleanup;
mod commit;
mod commit_driver;
mod destroy;
mod emptied;
mod error;
mod expired_locks;
mod inspect;
mod lock;
mod lock_set;
mod maintenance;
mod own_error;
mod pessimistic;
mod prepared;
mod range;
mod read;
mod read_set;
mod reservation;
mod resolve;
mod sequence;
mod settle;
mod snapshot;
mod starvation;
mod tracker;
mod validate;
mod versioned;
mod writes;

pub(crate) use self::lock::TxnOutcome;
pub use self::{
    atomic::{AtomicOutcome, AtomicWrite},
    error::{TxnError, TxnResult},
    inspect::{KeyVersion, TxnLock},
    maintenance::ResolvedTransaction,
    prepared::{PreparedTxn, Secondary},
    range::TxnScan,
    sequence::SequenceOutcome,
    settle::CommitOutcome,
    snapshot::Snapshot,
    tracker::CommitTracker,
    versioned::{PageOptions, Versioned, VersionedPage},
};

use self::{
    cleanup::RollbackGuard,
    commit_driver::CommitDriver,
    lock_set::LockSet,
    pessimistic::TxnStart,
    read::TxnSnapshot,
    read_set::{Fingerprint, ReadSet},
    resolve::ResolvedLocks,
    starvation::Contention,
    writes::WriteBuffer,
};
use crate::{
    base::{
        backoff::{BackoffKind, RetryDelays},
        bytes::IntoBytes,
        error::Error,
        limits::{check_key, check_pair},
        options::{Isolation, MAX_TIMEOUT},
    },
    dispatch::client::{Client, KvPair},
    placement::Timestamp,
    transport::io::AsyncMutex,
};

/// The time limit, in multiples of the operation deadline, for determining the outcome of a commit
/// whose response was lost, and for retrying a failed transaction.
const DEADLINE_MULTIPLIER: u32 = 3;
/// The minimum time for another attempt of a transaction with a deadline, and the time that the
/// last attempt has to return its own error.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);
/// Number of extra timestamps reserved after the start timestamp. The last can be proposed as the
/// commit timestamp. `start + 1` cannot be proposed: the proposal is sent in `min_commit_ts`, where
/// stores ignore that value because other clients send it without having reserved it.
const RESERVED_TIMESTAMPS: u32 = 2;
/// Maximum bytes of keys and values that one transaction may write.
const MAX_BYTES: usize = 64 * 1024 * 1024;

/// A transaction. It sees the data committed before it began, and its own writes. It commits only
/// if no other transaction has changed a key that it writes, or a key or range that it reads. One
/// that only reads never conflicts. With [`Isolation::Snapshot`], only the keys that it writes or
/// reads for update count.
///
/// Cheap to clone; all clones are the same transaction, so reads can run concurrently. Writes are
/// buffered in the client until [`Transaction::commit`]. Dropping the transaction earlier discards
/// them and releases its locks.
///
/// Transactional keys are separate from raw keys ([`Client::put`] and so on): neither API sees the
/// other's data.
#[derive(Clone)]
pub struct Transaction {
    shared: Arc<TxnShared>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("start", &self.start())
            .field("isolation", &self.shared.client.inner.isolation)
            .field("has_ended", &self.shared.with_pending(|_| ()).is_err())
            .finish_non_exhaustive()
    }
}

struct TxnShared {
    client: Client,
    txn_start: Mutex<TxnStart>,
    resolved_locks: ResolvedLocks,
    /// True for a [`blind`] write. It is never set for an application's closure, which may read
    /// state outside the transaction and rely on being run again.
    is_blind: AtomicBool,
    /// Serializes pessimistic lock requests.
    lock_requests: AsyncMutex<()>,
    /// The buffered writes and pessimistic locks, or `None` after the transaction has ended.
    open: Mutex<Option<PendingTxn>>,
    /// A copy of `open` if the body of a serializable retry has called `commit` itself, so that the
    /// next attempt can reserve its keys.
    submitted: OnceLock<Box<PendingTxn>>,
    /// The error of a call after which another attempt is safe and may succeed ([`own_error`]).
    retry_cause: Mutex<Option<TxnError>>,
}

#[derive(Clone, Default)]
struct PendingTxn {
    writes: WriteBuffer,
    /// Total bytes written, including overwritten values.
    bytes: usize,
    locks: LockSet,
    /// Empty under snapshot isolation.
    reads: ReadSet,
}

impl Client {
    /// Begins a transaction. Use [`Client::transaction`] for automatic retries.
    ///
    /// # Errors
    /// [`TxnError::Failed`] if placement returns no timestamp within the deadline.
    pub async fn begin(&self) -> TxnResult<Transaction> {
        // Lock TTLs include the time elapsed since `at`. Read the clock before fetching the start
        // timestamp, so that they err on the long side.
        let at = self.inner.io.now();
        let start =
            self.inner.io.timestamps(1 + RESERVED_TIMESTAMPS, self.inner.options.deadline).await?;
        let shared = TxnShared {
            client: self.clone(),
            txn_start: Mutex::new(TxnStart {
                start,
                first_start: None,
                instant: at,
                is_fixed: false,
                has_retry: false,
            }),
            resolved_locks: ResolvedLocks::default(),
            is_blind: AtomicBool::new(false),
            lock_requests: AsyncMutex::default(),
            open: Mutex::new(Some(PendingTxn::default())),
            submitted: OnceLock::new(),
            retry_cause: Mutex::new(None),
        };
        Ok(Transaction { shared: Arc::new(shared) })
    }

    /// Runs `body` in a transaction and commits it. After a conflict or another retryable error
    /// ([`TxnError::is_retryable`]), it runs `body` again in a new transaction, for up to three
    /// times the operation deadline ([`ClientOptions::deadline`](crate::ClientOptions::deadline)).
    /// `body` should therefore have no side effects outside its transaction. The commit takes
    /// effect at some point during this call: if `body` never suspends, as when it only writes, the
    /// commit timestamp may be one that was reserved before `body` ran, which saves a round trip to
    /// placement. A closure that only writes conflicts like any other; [`Client::write_blind`] is
    /// faster for fixed values on a contended key.
    ///
    /// If a [serializable](Isolation::Serializable) transaction keeps conflicting, its next
    /// attempts first reserve the keys and ranges that it used, so that younger writers wait. For a
    /// slow transaction, the time limit is extended until four such attempts have been made.
    ///
    /// [`Self::with_max_attempts`] limits the attempts, and [`Self::try_transaction`] takes a `body`
    /// with the application's own error type.
    ///
    /// ```no_run
    /// # async fn example(client: &quorate_client::Client) -> quorate_client::TxnResult<()> {
    /// use quorate_client::TxnError;
    ///
    /// let seat = "hall/row 7/seat 12";
    /// client
    ///     .transaction(|txn| async move {
    ///         if txn.get(seat).await?.is_some() {
    ///             return Err(TxnError::stop("the seat is taken"));
    ///         }
    ///         txn.put(seat, "Ada")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body` or of the commit. If [`TxnError::is_undetermined`] is true, the
    /// transaction may have committed and was not retried: [`Self::settle`] finds out. Otherwise
    /// none of its writes are applied.
    pub async fn transaction<T, F>(&self, body: impl Fn(Transaction) -> F) -> TxnResult<T>
    where
        F: Future<Output = TxnResult<T>>,
    {
        Ok(self.transaction_with_commit_ts(body).await?.0)
    }

    /// Like [`Self::transaction`], but also returns the commit timestamp. That is the start timestamp
    /// if there were no writes, or if `body` ended the transaction itself.
    ///
    /// # Errors
    /// As [`Self::transaction`].
    pub async fn transaction_with_commit_ts<T, F>(
        &self,
        body: impl Fn(Transaction) -> F,
    ) -> TxnResult<(T, Timestamp)>
    where
        F: Future<Output = TxnResult<T>>,
    {
        self.run_attempts(body, || ()).await
    }

    /// Runs and commits `body` until that succeeds or must stop. Calls `on_retry` between attempts.
    async fn run_attempts<T, F>(
        &self,
        body: impl Fn(Transaction) -> F,
        on_retry: impl Fn(),
    ) -> TxnResult<(T, Timestamp)>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let started_at = self.inner.io.now();
        let time_limit = self.inner.options.deadline.saturating_mul(DEADLINE_MULTIPLIER);
        // Leave room for many attempts within a short time limit.
        let max_backoff = self.inner.max_conflict_backoff.min(time_limit / 16);
        let mut backoff = RetryDelays::new(self.inner.io.random());
        let mut contention = Contention::new(self);
        let (span, mut number) = (debug_span!("transaction", isolation = ?self.inner.isolation), 0);
        loop {
            number += 1;
            let attempted_at = self.inner.io.now();
            let attempt = debug_span!(parent: &span, "attempt", number);
            let mut error = match self.run_once(&body, &mut contention).instrument(attempt).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let now = self.inner.io.now();
            let (elapsed, duration) = (now - started_at, now - attempted_at);
            let wait = match matches!(error, TxnError::Conflict { .. }) {
                true => backoff.after_conflict(duration).min(max_backoff),
                false => backoff.next(BackoffKind::Ordinary, Duration::ZERO),
            };
            let has_extra_time = contention.on_failure(&error, duration);
            let is_late = elapsed + wait >= time_limit && !has_extra_time;
            if !error.is_retryable() || is_late || number >= self.inner.max_attempts {
                if is_late && let TxnError::Failed(Error::Timeout { after, .. }) = &mut error {
                    *after = time_limit.max(*after);
                }
                // The application's own error may quote a value.
                let shown = (!matches!(error, TxnError::Stopped(_))).then_some(&error);
                debug!(parent: &span, attempts = number, error = shown.map(display), "giving up");
                return Err(error);
            }
            debug!(parent: &span, attempts = number, %error, ?wait, "retrying");
            on_retry();
            self.inner.io.sleep(wait).await;
        }
    }

    /// Like [`Self::transaction`], but all attempts together take about one operation deadline. A
    /// commit that is still running then is reported as undetermined. This is not a stable API.
    #[doc(hidden)]
    pub async fn transaction_within_deadline<T, F>(
        &self,
        body: impl Fn(Transaction) -> F,
    ) -> TxnResult<T>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let (io, time_limit) = (&self.inner.io, self.inner.options.deadline.min(MAX_TIMEOUT));
        let (end, mut backoff) = (io.now() + time_limit, RetryDelays::new(io.random()));
        let end = self.inner.end.map_or(end, |limit| limit.min(end));
        let mut contention = Contention::new(self);
        let (span, mut number) = (debug_span!("transaction", isolation = ?self.inner.isolation), 0);
        loop {
            number += 1;
            let attempted_at = io.now();
            let client = self.with_deadline(end.saturating_duration_since(io.now()));
            let attempt = debug_span!(parent: &span, "attempt", number);
            let attempt = client.run_once(&body, &mut contention).instrument(attempt);
            let Some(result) = io.timeout_at(end + DEADLINE_MARGIN, attempt).await else {
                let cause = format!("no result within {time_limit:?}");
                return Err(
                    crate::base::error::Error::Undetermined { operation: "commit", cause }.into()
                );
            };
            let wait = backoff.next(BackoffKind::Ordinary, Duration::ZERO);
            let is_last =
                number >= self.inner.max_attempts || io.now() + wait + DEADLINE_MARGIN >= end;
            match result {
                Err(error) if error.is_retryable() && !is_last => {
                    debug!(parent: &span, attempts = number, %error, ?wait, "retrying");
                    contention.on_failure(&error, io.now() - attempted_at);
                }
                result => return result.map(|(value, _)| value),
            }
            io.sleep(wait).await;
        }
    }

    /// Makes one attempt, under a reservation if the transaction is starving.
    async fn run_once<T, F>(
        &self,
        body: &impl Fn(Transaction) -> F,
        contention: &mut Contention,
    ) -> TxnResult<(T, Timestamp)>
    where
        F: Future<Output = TxnResult<T>>,
    {
        if contention.lacks_first_start() {
            contention.first_start = Some(self.inner.io.timestamp().await?);
        }
        let reservation = match contention.next_reservation() {
            Some(plan) => {
                debug!(ranges = plan.keys.len(), "reserving");
                Some(self.reserve(plan).await?)
            }
            None => None,
        };
        let result = self.run_and_commit(body, contention).await;
        if let Some(reservation) = reservation {
            reservation.release(self).await;
        }
        result
    }

    async fn run_and_commit<T, F>(
        &self,
        body: &impl Fn(Transaction) -> F,
        contention: &mut Contention,
    ) -> TxnResult<(T, Timestamp)>
    where
        F: Future<Output = TxnResult<T>>,
    {
        let transaction = self.begin().await?;
        // The body may have passed a handle to a task that outlives this attempt.
        let _rollback = RollbackGuard(&transaction);
        let start = transaction.shared.txn_start.lock().start;
        debug!(start_ts = start.0, "began");
        transaction.shared.txn_start.lock().first_start = contention.first_start;
        transaction.shared.txn_start.lock().has_retry = contention.begin_attempt();
        contention.first_start.get_or_insert(start);
        let reserved = Some(Tso(start.0 + u64::from(RESERVED_TIMESTAMPS)));
        let mut body = pin!(body(transaction.clone()));
        // A body that suspends may be waiting for another transaction and must commit after it, so
        // it cannot use the reserved timestamp, which may be below that transaction's commit
        // timestamp.
        let (value, offer) = match futures::poll!(&mut body) {
            Poll::Ready(value) => (value, reserved),
            Poll::Pending => (body.await, None),
        };
        let submitted = transaction.shared.submitted.get().map(|pending| &**pending);
        if let Some(pending) = transaction.shared.open.lock().as_ref().or(submitted) {
            contention.record_keys(pending);
        }
        let value = value?;
        match transaction.commit_with_proposed_ts(offer).await {
            Ok(at) => Ok((value, at)),
            // `Ended` means that the body itself committed or rolled back.
            Err(TxnError::Ended) => Ok((value, transaction.start())),
            Err(error) => Err(error),
        }
    }
}

impl Transaction {
    /// Returns the start timestamp, which is the read snapshot and identifies the transaction, for
    /// example in `quorate txn locks`. [`Transaction::get_for_update`] may advance it until the
    /// first read.
    pub fn start(&self) -> Timestamp {
        Timestamp::from_u64(self.shared.txn_start.lock().start.0)
    }

    /// Returns the value of `key`, or `None` if it is absent.
    ///
    /// # Errors
    /// [`TxnError::Blocked`] if another transaction holds the key's lock until the deadline, and
    /// [`TxnError::Failed`] as for any read.
    pub async fn get<K>(&self, key: impl IntoBytes<K>) -> TxnResult<Option<Bytes>> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        if let Some(own) = self.shared.with_pending(|pending| pending.writes.get(&key))? {
            return Ok(own);
        }
        let value = self.shared.observe(self.snapshot().get(&key).await)?;
        if self.shared.is_serializable() {
            let found = value.as_deref().map(Fingerprint::of_value);
            self.shared.with_pending(|pending| pending.reads.record_point(&key, found))?;
        }
        Ok(value)
    }

    /// Like [`Self::get`], but also locks `key` pessimistically until the transaction ends, waiting
    /// for the current holder if necessary. Use it to reduce retries on contended keys. Under
    /// snapshot isolation, it also prevents write skew on `key`.
    ///
    /// **For a contended key, make this the transaction's first read.** The start timestamp can
    /// then still advance past the previous holder's commit. Any read fixes it, including this one.
    /// After that, the call conflicts if the key has changed since the start, so on a hot key it can
    /// lose every attempt. For several such keys, see [`Self::batch_get_for_update`].
    ///
    /// To skip a busy key, continue after [`TxnError::Blocked`], or drop the future. The commit then
    /// does not depend on the key, but a dropped call may still lock it until the transaction ends.
    /// List the candidates through [`Client::snapshot`]: a range that a serializable transaction has
    /// read conflicts with changes of the skipped keys.
    ///
    /// # Errors
    /// As [`Self::get`]. Also [`TxnError::Conflict`] if `key` was changed after a start that can no
    /// longer advance, and [`TxnError::Deadlock`]; after these, run the transaction again.
    pub async fn get_for_update<K>(&self, key: impl IntoBytes<K>) -> TxnResult<Option<Bytes>> {
        let key: Bytes = key.into_owned_bytes();
        Ok(self.batch_get_for_update([key]).await?.pop().flatten())
    }

    /// Like [`Self::get_for_update`] for several keys. Returns their values in the order of `keys`.
    ///
    /// It locks them in key order, and up to 64 keys of a region together. That takes one Raft round
    /// trip, and holds none of those keys while it waits for another.
    ///
    /// Only the first of these groups can advance the start timestamp. So if hot keys may lie in
    /// different regions, let all their writers first lock one common key, in a call of its own, and
    /// write it.
    ///
    /// # Errors
    /// As [`Self::get_for_update`].
    pub async fn batch_get_for_update<K>(
        &self,
        keys: impl IntoIterator<Item = impl IntoBytes<K>>,
    ) -> TxnResult<Vec<Option<Bytes>>> {
        let keys: Vec<Bytes> = keys.into_iter().map(IntoBytes::into_owned_bytes).collect();
        keys.iter().try_for_each(|key| check_key(key))?;
        let committed = self.shared.observe(self.shared.lock_pessimistic(keys.clone()).await)?;
        self.shared.with_pending(|pending| {
            let value =
                |key| pending.writes.get(key).unwrap_or_else(|| committed.get(key).cloned());
            keys.iter().map(value).collect()
        })
    }

    /// Returns the first `limit` pairs of `[start, end)` in key order. An empty `end` is unbounded.
    /// In a serializable transaction, a scan that reaches its limit conflicts only with changes up
    /// to its last key. [`Self::range`] also reads backwards, by prefix, or only the keys.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> TxnResult<Vec<KvPair>> {
        let range = KeyRange { start: start.into_owned_bytes(), end: end.into_owned_bytes() };
        self.range(range).limit(limit).try_collect().await
    }

    /// Sets `key` to `value`. Other transactions do not see the write before the commit.
    ///
    /// # Errors
    /// [`TxnError::Failed`] if the key or value is invalid or the writes exceed 64 MiB in total,
    /// and [`TxnError::Ended`].
    pub fn put<K, V>(&self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> TxnResult<()> {
        let (key, value) = (key.into_owned_bytes(), value.into_owned_bytes());
        check_pair(&key, &value)?;
        self.write(key.len() + value.len(), |writes| writes.put(key, value))
    }

    /// Sets `key`, which must not exist. If it does, the commit fails with
    /// [`TxnError::AlreadyExists`].
    ///
    /// # Errors
    /// As [`Self::put`], and [`TxnError::AlreadyExists`] if this transaction has already set the
    /// key.
    pub fn insert<K, V>(&self, key: impl IntoBytes<K>, value: impl IntoBytes<V>) -> TxnResult<()> {
        let (key, value) = (key.into_owned_bytes(), value.into_owned_bytes());
        check_pair(&key, &value)?;
        let bytes = key.len() + value.len();
        match self.write(bytes, |writes| writes.insert(key.clone(), value))? {
            true => Ok(()),
            false => Err(TxnError::AlreadyExists { key }),
        }
    }

    /// Deletes `key`. Deleting an absent key succeeds.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn delete<K>(&self, key: impl IntoBytes<K>) -> TxnResult<()> {
        let key = key.into_owned_bytes();
        check_key(&key)?;
        self.write(key.len(), |writes| writes.delete(key))
    }

    /// Makes the commit conflict like a write of `key`, without changing it. This is not a stable
    /// API.
    #[doc(hidden)]
    pub fn lock(&self, key: Bytes) -> TxnResult<()> {
        check_key(&key)?;
        self.write(key.len(), |writes| writes.lock(key))
    }

    /// Commits all writes atomically and durably. Returns the commit timestamp, or the start
    /// timestamp if there were no writes.
    ///
    /// If responses are lost, it tries to determine the outcome for up to three times the operation
    /// deadline ([`ClientOptions::deadline`](crate::ClientOptions::deadline)) before it reports the
    /// outcome as unknown.
    ///
    /// If the future is dropped, the outcome is unknown too. The client then completes or rolls back
    /// the transaction in the background, and releases its locks. [`Client::track_commit`] tells
    /// which.
    ///
    /// # Errors
    /// After [`TxnError::Conflict`], [`TxnError::Blocked`], [`TxnError::RolledBack`],
    /// [`TxnError::AlreadyExists`] or [`TxnError::Failed`], nothing is applied. After
    /// [`TxnError::Undetermined`], either all writes or none are applied. The error is
    /// [`Error::InvalidArgument`] if the reads exceed the limit of [`Isolation::Serializable`].
    pub async fn commit(self) -> TxnResult<Timestamp> {
        if self.shared.is_serializable() && self.shared.txn_start.lock().first_start.is_some() {
            let copy = self.shared.with_pending(|pending| Box::new(pending.clone()))?;
            self.shared.submitted.get_or_init(|| copy);
        }
        self.shared.observe_commit(self.commit_with_proposed_ts(None).await)
    }

    /// Commits, proposing `offer` as the 1PC commit timestamp (see
    /// [`CommitDriver::proposed_commit_ts`]).
    async fn commit_with_proposed_ts(&self, offer: Option<Tso>) -> TxnResult<Timestamp> {
        let pending = self.shared.open.lock().take().ok_or(TxnError::Ended)?;
        self.shared.retry_cause.lock().take();
        let mutations = pending.writes.into_mutations();
        let (client, txn_start) = (self.shared.client.clone(), *self.shared.txn_start.lock());
        let mut locks = pending.locks;
        let is_unused = |key: &Bytes| mutations.binary_search_by(|it| it.key.cmp(key)).is_err();
        self.shared.release_locks(txn_start.start, &locks.take_in_doubt(is_unused));
        let Some(first) = mutations.first().map(|mutation| mutation.key.clone()) else {
            return Ok(self.start());
        };
        let primary = locks.primary.clone().unwrap_or(first);
        let is_blind = self.shared.is_blind.load(Ordering::Relaxed);
        let unchecked_reads = pending.reads.into_unchecked(&mutations).inspect_err(|_| {
            self.shared.release_locks(txn_start.start, &locks);
        })?;
        let at = CommitDriver {
            client,
            txn_start,
            primary,
            locks,
            mutations,
            unchecked_reads,
            proposed_commit_ts: offer,
            is_blind,
        }
        .run()
        .await?;
        Ok(Timestamp::from_u64(at.0))
    }

    /// Discards all writes and releases all locks.
    ///
    /// # Errors
    /// [`TxnError::Ended`] if the transaction has already ended, possibly by committing.
    pub fn rollback(self) -> TxnResult<()> {
        let pending = self.shared.open.lock().take().ok_or(TxnError::Ended)?;
        let start = self.shared.txn_start.lock().start;
        self.shared.release_locks(start, &pending.locks);
        Ok(())
    }

    fn snapshot(&self) -> TxnSnapshot<'_> {
        let TxnShared { client, txn_start, resolved_locks, .. } = &*self.shared;
        let mut txn_start = txn_start.lock();
        txn_start.is_fixed = true;
        TxnSnapshot { client, read_ts: txn_start.start, resolved_locks }
    }

    fn write<T>(&self, bytes: usize, update: impl FnOnce(&mut WriteBuffer) -> T) -> TxnResult<T> {
        self.shared
            .with_pending(|pending| {
                if pending.bytes + bytes > MAX_BYTES {
                    let limit = MAX_BYTES / 1024 / 1024;
                    return Err(Error::InvalidArgument(format!(
                        "a transaction can write at most {limit} MiB; split it into smaller ones"
                    )));
                }
                pending.bytes += bytes;
                Ok(update(&mut pending.writes))
            })?
            .map_err(TxnError::from)
    }
}

impl TxnShared {
    fn is_serializable(&self) -> bool {
        self.client.inner.isolation == Isolation::Serializable
    }

    /// Runs `update` on the buffered writes and locks. Fails if the transaction has ended.
    fn with_pending<T>(&self, update: impl FnOnce(&mut PendingTxn) -> T) -> TxnResult<T> {
        self.open.lock().as_mut().map(update).ok_or(TxnError::Ended)
    }
}
