//! Transactions over any keys of any regions, by TiKV's protocol.
//!
//! A [`Transaction`] reads at the moment of its begin and keeps its writes to itself ([`writes`]).
//! Its commit locks all their keys and then makes them visible at once ([`commit`] decides, [`finish`]
//! sends). Whoever meets the lock of another one asks what became of it, and finishes it where its
//! client is gone ([`lock`] decides, [`resolve`] sends); so nothing depends on clients that live.
//! A key that many want to change is better locked before it is read ([`hold`]).
//!
//! Requests go the way of all others ([`call`]), with one difference: stores tell a repeated one from the
//! first, so one that was lost is sent again.
//!
//! Absent on purpose: reads of other replicas than the leader.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::Tso;

pub(crate) mod bulk;
mod call;
mod commit;
mod end;
mod error;
mod finish;
mod hold;
mod inspect;
mod lock;
mod read;
mod resolve;
mod run;
mod writes;

pub use self::{
    end::ResolvedTransaction,
    error::{TxnError, TxnResult},
    inspect::{KeyVersion, TxnLock},
};

use self::{
    finish::Finish,
    hold::{Beginning, HeldLocks},
    read::TxnSnapshot,
    resolve::ResolvedLocks,
    writes::WriteBuffer,
};
use crate::{
    Client, Error, KvPair, Timestamp,
    client::{check_key, check_pair},
    scan::check_range,
};

/// A commit whose outcome was lost is asked about for so many deadlines of one operation before it is
/// called undetermined; a transaction that fails is run again for as long.
const PATIENCE: u32 = 3;
/// A transaction takes so many timestamps behind its start, too. The last one can be offered for its commit,
/// like any later one: the first would not, since other clients send that without having it.
const RESERVED: u8 = 2;
/// Most bytes of keys and values that one transaction may write.
const MAX_BYTES: usize = 64 * 1024 * 1024;

/// A transaction under snapshot isolation: it sees what was committed before it began and its own writes,
/// and commits only if nobody else has changed a key that it writes, inserts, deletes or reads for update.
///
/// Cheap to clone; all clones are the same transaction, so several reads may run at once. Its writes stay
/// with the client until [`Transaction::commit`]; dropped before that, it leaves nothing behind, and its
/// locks are released.
///
/// Transactional keys and those of [`Client::put`] and its like are apart: neither sees the other.
#[derive(Clone)]
pub struct Transaction {
    shared: Arc<TxnShared>,
}

struct TxnShared {
    client: Client,
    beginning: Mutex<Beginning>,
    passed: ResolvedLocks,
    /// Taken by whoever asks for a lock.
    holding: tokio::sync::Mutex<()>,
    /// None once it has ended.
    open: Mutex<Option<PendingTxn>>,
}

#[derive(Default)]
struct PendingTxn {
    writes: WriteBuffer,
    /// Of all that was ever written, replaced values too.
    bytes: usize,
    held: HeldLocks,
}

impl Client {
    /// Begins a transaction at this moment. [`Client::transaction`] runs one as often as it takes.
    ///
    /// # Errors
    /// [`TxnError::Failed`] where placement gives no timestamp within the deadline.
    pub async fn begin(&self) -> TxnResult<Transaction> {
        // Taken before the timestamp is: locks may live a little longer, never shorter.
        let at = Instant::now();
        let start = self.placement().timestamps(1 + RESERVED, self.inner.options.deadline).await?;
        let start = Tso(start.as_u64());
        let shared = TxnShared {
            client: self.clone(),
            beginning: Mutex::new(Beginning { start, at, is_fixed: false }),
            passed: ResolvedLocks::default(),
            holding: tokio::sync::Mutex::default(),
            open: Mutex::new(Some(PendingTxn::default())),
        };
        Ok(Transaction { shared: Arc::new(shared) })
    }
}

impl Transaction {
    /// The moment at which it reads. It also names the transaction, in `quorate txn locks` for one. As long
    /// as nothing was read, [`Transaction::get_for_update`] may move it on.
    pub fn start(&self) -> Timestamp {
        Timestamp::from_u64(self.shared.beginning.lock().start.0)
    }

    /// The value of `key`, none where there is none.
    ///
    /// # Errors
    /// [`TxnError::Blocked`] where another transaction holds the key until the deadline;
    /// [`TxnError::Failed`] as any read.
    pub async fn get(&self, key: impl Into<Bytes>) -> TxnResult<Option<Bytes>> {
        let key = key.into();
        check_key(&key)?;
        if let Some(own) = self.shared.with(|pending| pending.writes.get(&key))? {
            return Ok(own);
        }
        self.snapshot().get(&key).await
    }

    /// As [`Self::get`], and locks `key`: until the transaction ends nobody else can change it. Waits for
    /// whoever has it locked. For keys that many want to change, which costs fewer attempts so, and against
    /// write skew, where two transactions each read what the other one writes.
    ///
    /// Best called before anything else is read: then waiting for others is no conflict with them.
    ///
    /// # Errors
    /// As [`Self::get`]; [`TxnError::Conflict`] where `key` was changed since the transaction began, and
    /// [`TxnError::Deadlock`]. Then the transaction cannot commit any more.
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> TxnResult<Option<Bytes>> {
        let key = key.into();
        check_key(&key)?;
        let committed = self.shared.hold(&key).await?;
        Ok(self.shared.with(|pending| pending.writes.get(&key))?.unwrap_or(committed))
    }

    /// The first `limit` pairs of `[start, end)`, in order. An empty `end` has no bound.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn scan(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
        limit: usize,
    ) -> TxnResult<Vec<KvPair>> {
        let (start, end) = (start.into(), end.into());
        check_range(&start, &end)?;
        let mut found = Vec::new();
        let mut cursor = Some(start).filter(|start| end.is_empty() || *start < end);
        while let Some(from) = cursor.filter(|_| found.len() < limit) {
            let (pairs, next) = self.snapshot().page(&from, &end, limit - found.len()).await?;
            let to = next.as_ref().unwrap_or(&end);
            found.extend(self.shared.with(|pending| pending.writes.over(pairs, &from, to))?);
            cursor = next;
        }
        found.truncate(limit);
        Ok(found)
    }

    /// Sets `key` to `value`. Nobody else sees it before the commit.
    ///
    /// # Errors
    /// [`TxnError::Failed`] for a key or a value that no store takes, or more than 64 MiB in all;
    /// [`TxnError::Ended`].
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> TxnResult<()> {
        let (key, value) = (key.into(), value.into());
        check_pair(&key, &value)?;
        self.write(key.len() + value.len(), |writes| writes.put(key, value))
    }

    /// Sets `key`, which must have no value. Whether it has one is found out by the commit, which then
    /// fails with [`TxnError::AlreadyExists`].
    ///
    /// # Errors
    /// As [`Self::put`]; [`TxnError::AlreadyExists`] where the transaction itself has given it one.
    pub fn insert(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> TxnResult<()> {
        let (key, value) = (key.into(), value.into());
        check_pair(&key, &value)?;
        let bytes = key.len() + value.len();
        match self.write(bytes, |writes| writes.insert(key.clone(), value))? {
            true => Ok(()),
            false => Err(TxnError::AlreadyExists { key }),
        }
    }

    /// Removes `key`, whether it is there or not.
    ///
    /// # Errors
    /// As [`Self::put`].
    pub fn delete(&self, key: impl Into<Bytes>) -> TxnResult<()> {
        let key = key.into();
        check_key(&key)?;
        self.write(key.len(), |writes| writes.delete(key))
    }

    /// Makes all writes visible at once, and durable. Returns when, or the start where it wrote nothing.
    ///
    /// Where stores fall silent on the way it finds out what became of the transaction, for up to three
    /// more deadlines ([`ClientOptions::deadline`](crate::ClientOptions::deadline)), before it says that
    /// nobody knows.
    ///
    /// # Errors
    /// [`TxnError::Conflict`], [`TxnError::Blocked`], [`TxnError::RolledBack`], [`TxnError::AlreadyExists`],
    /// [`TxnError::Failed`]: nothing is applied. [`TxnError::Undetermined`]: all or nothing is.
    pub async fn commit(self) -> TxnResult<Timestamp> {
        self.commit_offering(None).await
    }

    /// See [`Finish::offer`].
    async fn commit_offering(self, offer: Option<Tso>) -> TxnResult<Timestamp> {
        let pending = self.shared.open.lock().take().ok_or(TxnError::Ended)?;
        let mutations = pending.writes.into_mutations();
        let Some(first) = mutations.first().map(|one| one.key.clone()) else {
            return Ok(self.start());
        };
        let (client, beginning) = (self.shared.client.clone(), *self.shared.beginning.lock());
        let HeldLocks { primary, keys: held, .. } = pending.held;
        let primary = primary.unwrap_or(first);
        let at = Finish { client, beginning, primary, held, mutations, offer }.run().await?;
        Ok(Timestamp::from_u64(at.0))
    }

    /// Forgets all writes, and releases all locks.
    ///
    /// # Errors
    /// [`TxnError::Ended`]; it may have been committed.
    pub fn rollback(self) -> TxnResult<()> {
        let pending = self.shared.open.lock().take().ok_or(TxnError::Ended)?;
        self.shared.let_go(self.shared.beginning.lock().start, pending.held.keys);
        Ok(())
    }

    fn snapshot(&self) -> TxnSnapshot<'_> {
        let TxnShared { client, beginning, passed, .. } = &*self.shared;
        let mut beginning = beginning.lock();
        beginning.is_fixed = true;
        TxnSnapshot { client, at: beginning.start, passed }
    }

    fn write<T>(&self, bytes: usize, what: impl FnOnce(&mut WriteBuffer) -> T) -> TxnResult<T> {
        self.shared
            .with(|pending| {
                if pending.bytes + bytes > MAX_BYTES {
                    let limit = MAX_BYTES / 1024 / 1024;
                    return Err(Error::InvalidArgument(format!(
                        "a transaction writes {limit} MiB at the most; commit a part of it first"
                    )));
                }
                pending.bytes += bytes;
                Ok(what(&mut pending.writes))
            })?
            .map_err(TxnError::from)
    }
}

impl TxnShared {
    fn with<T>(&self, what: impl FnOnce(&mut PendingTxn) -> T) -> TxnResult<T> {
        self.open.lock().as_mut().map(what).ok_or(TxnError::Ended)
    }
}
