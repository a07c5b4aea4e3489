//! Transactions, atomic writes and their outcomes.
//!
//! The SDK's retry loop runs as a task, whose closure hands each attempt to Python and waits for
//! [`Transaction::finish`]. Each *step* that Python receives is another attempt, `True` after the
//! commit, `False` if the function's exception is final, or an error.

use std::sync::{Arc, Mutex};

use futures::{StreamExt as _, stream};
use pyo3::prelude::*;
use quorate_client::{self as sdk, AtomicOutcome, CommitOutcome, Timestamp, TxnError};
use tokio::sync::oneshot;

use crate::connection::Connecting;
use crate::failure::Failure;
use crate::runtime::{Owned, Runtime, lock};
use crate::source::Effect::{Read, Write};
use crate::source::{Outcome, Reply, Source};
use crate::streams::Rows;
use crate::value::{Bounds, Data, Value, all_bytes, count, key_range, row_limit, tuple};
use crate::view::View;

/// One attempt.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Transaction {
    txn: Owned<sdk::Transaction>,
    finished: Owned<Mutex<Option<oneshot::Sender<Finished>>>>,
}

struct Finished {
    has_succeeded: bool,
    next_step: oneshot::Sender<Outcome>,
}

/// Starts the retry loop, and returns its first step. Closing that source cancels the loop.
pub(crate) fn start(client: Connecting, runtime: &Arc<Runtime>) -> Source {
    let (first_step, result) = oneshot::channel();
    let task = Some(runtime.spawn(run(client, first_step)));
    Source::new(Box::new(Reply { result, effect: Read, task }), runtime)
}

async fn run(client: Connecting, first_step: oneshot::Sender<Outcome>) {
    let step = &Mutex::new(Some(first_step));
    let send = &|outcome| drop(lock(step).take().map(|step| step.send(outcome)));
    let client = match client.await {
        Ok(client) => client,
        Err(failure) => return send(Err(failure)),
    };
    // The error `None` stands for the function's exception, which stays in Python.
    let attempt = |txn| async move {
        let (sender, finished) = oneshot::channel();
        send(Ok(Value::object(|runtime| Transaction {
            txn: Owned::new(txn, runtime),
            finished: Owned::new(Mutex::new(Some(sender)), runtime),
        })));
        // The SDK assumes that a closure that never suspends has not waited for another commit.
        tokio::task::yield_now().await;
        let Finished { has_succeeded, next_step } = finished.await.map_err(|_| None)?;
        *lock(step) = Some(next_step);
        if has_succeeded { Ok(()) } else { Err(None::<TxnError>) }
    };
    send(match client.try_transaction(attempt).await {
        Ok(()) => Ok(true.into()),
        Err(None) => Ok(false.into()),
        Err(Some(error)) => Err(error.into()),
    });
}

#[pymethods]
impl Transaction {
    /// Reports the end of the function, and returns the next step.
    fn finish(&self, has_succeeded: bool) -> PyResult<Source> {
        let (finished, runtime) = self.finished.open()?;
        let finished = lock(finished).take().ok_or_else(|| Failure::from(TxnError::Ended));
        let (next_step, result) = oneshot::channel();
        // If the task has ended, the next step reports that.
        let _ = finished?.send(Finished { has_succeeded, next_step });
        let effect = if has_succeeded { Write } else { Read };
        Ok(Source::new(Box::new(Reply { result, effect, task: None }), runtime))
    }

    fn start_ts(&self) -> PyResult<u64> {
        Ok(self.txn.get()?.0.start().as_u64())
    }

    fn get(&self, key: Data) -> PyResult<Source> {
        self.txn.call(Read, |txn| async move { txn.get(key.0).await })
    }

    fn batch_get(&self, keys: Vec<Data>) -> PyResult<Source> {
        self.txn.call(Read, |txn| async move { txn.batch_get(all_bytes(keys)).await })
    }

    fn batch_get_for_update(&self, keys: Vec<Data>) -> PyResult<Source> {
        self.txn.call(Read, |txn| async move { txn.batch_get_for_update(all_bytes(keys)).await })
    }

    fn range(
        &self,
        bounds: Bounds,
        limit: Option<i128>,
        reverse: bool,
        keys: bool,
    ) -> PyResult<Source> {
        let (txn, runtime) = self.txn.open()?;
        let scan = txn.range(key_range(bounds)?).limit(row_limit(limit)?);
        let scan = if reverse { scan.rev() } else { scan };
        Ok(Source::new(
            if keys { Box::new(Rows::new(scan.keys())) } else { Box::new(Rows::new(scan)) },
            runtime,
        ))
    }

    /// Streams the keys that a deletion of the range removes. The keys that it spares are not read,
    /// because the gateways' writes would then conflict with the transaction.
    fn keys_to_delete(&self, bounds: Bounds) -> PyResult<Source> {
        let (txn, runtime) = self.txn.open()?;
        let parts = sdk::sparing_etcd(key_range(bounds)?);
        let scans: Vec<_> = parts.into_iter().map(|part| txn.range(part).keys()).collect();
        Ok(Source::new(Box::new(Rows::new(stream::iter(scans).flatten())), runtime))
    }

    fn put(&self, key: Data, value: Data) -> Result<(), Failure> {
        Ok(self.txn.open()?.0.put(key.0, value.0)?)
    }

    fn insert(&self, key: Data, value: Data) -> Result<(), Failure> {
        Ok(self.txn.open()?.0.insert(key.0, value.0)?)
    }

    fn delete(&self, key: Data) -> Result<(), Failure> {
        Ok(self.txn.open()?.0.delete(key.0)?)
    }
}

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct CommitTracker(pub(crate) View);

#[pymethods]
impl CommitTracker {
    fn settle(&self) -> PyResult<Source> {
        self.0.settle()
    }
}

/// A change of one transactional key for `Client.write_atomic`, which refuses several conditions.
#[pyclass(frozen, module = "quorate")]
pub(crate) struct AtomicWrite(pub(crate) sdk::AtomicWrite);

#[pymethods]
impl AtomicWrite {
    /// Sets `key` to `value`.
    #[staticmethod]
    fn put(key: Data, value: Data) -> Self {
        Self(sdk::AtomicWrite::put(key.0, value.0))
    }

    /// Deletes `key`.
    #[staticmethod]
    fn delete(key: Data) -> Self {
        Self(sdk::AtomicWrite::delete(key.0))
    }

    /// Adds `by` to the decimal 64-bit integer at `key`. An absent key counts as 0.
    #[staticmethod]
    #[pyo3(signature = (key, by = 1))]
    fn increment(key: Data, by: i64) -> Self {
        Self(sdk::AtomicWrite::increment(key.0, by))
    }

    /// Returns a copy that writes only if the key has the value `expected`.
    fn if_value(&self, expected: Data) -> Self {
        Self(self.0.clone().if_value(expected.0))
    }

    /// Returns a copy that writes only if the key has no value.
    fn if_absent(&self) -> Self {
        Self(self.0.clone().if_absent())
    }

    /// Returns a copy that writes only if the key's value was committed at `commit_ts`.
    fn if_committed_at(&self, commit_ts: i128) -> PyResult<Self> {
        let at = Timestamp::from_u64(count("commit_ts", commit_ts, 0)?);
        Ok(Self(self.0.clone().if_committed_at(at)))
    }
}

impl From<AtomicOutcome> for Value {
    fn from(outcome: AtomicOutcome) -> Self {
        match outcome {
            AtomicOutcome::Committed { at, sum, .. } => tuple![true, at, sum, ()],
            AtomicOutcome::Mismatch { found, .. } => {
                let (value, at) = found.unzip();
                tuple![false, at, (), value]
            }
        }
    }
}

impl From<CommitOutcome> for Value {
    fn from(outcome: CommitOutcome) -> Self {
        match outcome {
            CommitOutcome::Committed(at) => tuple!["committed", at, ()],
            CommitOutcome::RolledBack => tuple!["rolled_back", (), ()],
            CommitOutcome::Unknown { reason } => tuple!["unknown", (), reason.as_str()],
        }
    }
}
