//! The calls of the SDK's client. The Python classes document them.

use std::time::Duration;

use futures::TryFutureExt as _;
use pyo3::prelude::*;
use quorate_client::change_feed::FeedOptions;
use quorate_client::{
    self as sdk, ClientOptions, Dialer, Isolation, OperationStatus, Swap, Timestamp, TlsFiles, Ttl,
    TxnError,
};

use crate::failure::Failure;
use crate::runtime::{Owned, Runtime};
use crate::source::Effect::{Read, Write};
use crate::source::{Producer, Source};
use crate::streams::Rows;
use crate::transaction::{self, AtomicWrite, CommitTracker};
use crate::value::{Bounds, Data, Value, all_bytes, count, duration, key_range, row_limit, tuple};

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Client(Owned<sdk::Client>);

/// Awaits a write on the client, or on its operation of that name.
macro_rules! named {
    ($name:ident, $client:ident.$method:ident($($argument:expr),*)) => {
        match $name {
            Some(name) => $client.operation(name).$method($($argument),*).await,
            None => $client.$method($($argument),*).await,
        }
    };
}

#[pymethods]
impl Client {
    #[staticmethod]
    fn connect(
        placement: Vec<String>,
        timeout: f64,
        tls: Option<(String, Option<String>, Option<String>)>,
    ) -> PyResult<Source> {
        let options =
            ClientOptions { deadline: duration("timeout", timeout)?, ..Default::default() };
        let files = match tls {
            None => None,
            Some((ca, None, None)) => Some(TlsFiles::new(ca)),
            Some((ca, Some(cert), Some(key))) => Some(TlsFiles::new(ca).with_identity(cert, key)),
            Some(_) => return Err(Failure::invalid("pass both cert and key, or neither").into()),
        };
        Owned::new((), &Runtime::start()?).call(Read, |()| async move {
            let dialer = files.map(Dialer::tls).transpose().map_err(Failure::invalid)?;
            let dialer = dialer.unwrap_or_default();
            let client = sdk::Client::connect_with(dialer, &placement, options).await?;
            // A script often exits right after a commit, and must leave no locks behind.
            let client = client.awaiting_lock_release();
            Ok::<_, Failure>(Value::object(|runtime| Self(Owned::new(client, runtime))))
        })
    }

    fn close(&self) {
        if let Ok((_, runtime)) = self.0.get() {
            runtime.close();
        }
    }

    fn with_timeout(&self, timeout: f64) -> PyResult<Self> {
        let (client, runtime) = self.0.open()?;
        Ok(Self(Owned::new(client.with_deadline(duration("timeout", timeout)?), runtime)))
    }

    fn get(&self, key: Data) -> PyResult<Source> {
        self.0.call(Read, |db| async move { db.get(key.0).await })
    }

    fn ttl(&self, key: Data) -> PyResult<Source> {
        let seconds = |ttl| match ttl {
            Ttl::Forever => f64::INFINITY,
            Ttl::Left(time) => time.as_secs_f64(),
        };
        self.0.call(Read, |db| async move { db.ttl(key.0).await.map(|ttl| ttl.map(seconds)) })
    }

    fn put(
        &self,
        key: Data,
        value: Data,
        ttl: Option<f64>,
        name: Option<String>,
    ) -> PyResult<Source> {
        let ttl = time_to_live(ttl)?;
        self.0.call(Write, |db| async move {
            match ttl {
                Some(ttl) => named!(name, db.put_with_ttl(key.0, value.0, ttl)),
                None => named!(name, db.put(key.0, value.0)),
            }
        })
    }

    fn delete(&self, key: Data, name: Option<String>) -> PyResult<Source> {
        self.0.call(Write, |db| async move { named!(name, db.delete(key.0)) })
    }

    fn increment(&self, key: Data, by: i64, name: Option<String>) -> PyResult<Source> {
        self.0.call(Write, |db| async move { named!(name, db.increment(key.0, by)) })
    }

    fn compare_and_swap(
        &self,
        key: Data,
        expected: Option<Data>,
        value: Data,
        ttl: Option<f64>,
        name: Option<String>,
    ) -> PyResult<Source> {
        let (ttl, old) = (time_to_live(ttl)?, expected.map(|it| it.0));
        self.0.call(Write, |db| async move {
            let expected = old.clone();
            let swap = match ttl {
                Some(ttl) => named!(name, db.compare_and_swap_with_ttl(key.0, old, value.0, ttl)),
                None => named!(name, db.compare_and_swap(key.0, old, value.0)),
            };
            swap.map(|swap| match swap {
                Swap::Swapped => tuple![true, expected],
                Swap::Found(found) => tuple![false, found],
            })
        })
    }

    fn operation_status(&self, name: String, key: Option<Data>) -> PyResult<Source> {
        self.0.call(Read, |db| async move {
            let status = match key {
                Some(key) => db.operation(name).status_at(key.0).await,
                None => db.operation(name).status().await,
            };
            status.map(|status| match status {
                OperationStatus::Unknown => "unknown",
                OperationStatus::Pending => "pending",
                OperationStatus::Replicated => "replicated",
                OperationStatus::Failed => "failed",
                OperationStatus::Committed => "committed",
            })
        })
    }

    fn batch_get(&self, keys: Vec<Data>) -> PyResult<Source> {
        self.0.call(Read, |db| async move { db.batch_get(all_bytes(keys)).await })
    }

    fn batch_put(&self, pairs: Vec<(Data, Data)>, ttl: Option<f64>) -> PyResult<Source> {
        let ttl = time_to_live(ttl)?;
        let pairs = pairs.into_iter().map(|(key, value)| (key.0, value.0)).collect();
        self.0.call(Write, |db| async move {
            match ttl {
                Some(ttl) => db.batch_put_with_ttl(pairs, ttl).await,
                None => db.batch_put(pairs).await,
            }
        })
    }

    fn batch_delete(&self, keys: Vec<Data>) -> PyResult<Source> {
        self.0.call(Write, |db| async move { db.batch_delete(all_bytes(keys)).await })
    }

    fn delete_range(&self, bounds: Bounds) -> PyResult<Source> {
        if matches!(bounds, (None, None, None)) {
            return Err(Failure::invalid("pass a range; prefix='' deletes all raw keys").into());
        }
        let range = key_range(bounds)?;
        self.0.call(Write, |db| async move { db.delete_range(range.start, range.end).await })
    }

    fn range(
        &self,
        bounds: Bounds,
        limit: Option<i128>,
        reverse: bool,
        keys: bool,
    ) -> PyResult<Source> {
        let (client, runtime) = self.0.open()?;
        let scan = client.range(key_range(bounds)?).limit(row_limit(limit)?);
        let scan = if reverse { scan.rev() } else { scan };
        Ok(Source::new(
            if keys { Box::new(Rows(scan.keys())) } else { Box::new(Rows(scan)) },
            runtime,
        ))
    }

    fn watch(&self, key: Option<Data>, bounds: Bounds) -> PyResult<Source> {
        let range = match (key, bounds) {
            (None, bounds) => key_range(bounds)?,
            (Some(key), (None, None, None)) => sdk::only(key.0),
            (Some(_), _) => return Err(Failure::invalid("pass either a key or a range").into()),
        };
        self.0.call(Read, |db| async move { db.watch(range).map_ok(stream).await })
    }

    fn resume_watch(&self, revision: &str) -> PyResult<Source> {
        let revision = revision.parse().map_err(Failure::from)?;
        self.0.call(Read, |db| async move { Ok::<_, Failure>(stream(db.resume_watch(&revision))) })
    }

    fn change_feed(&self, bounds: Bounds, after: Option<i128>, previous: bool) -> PyResult<Source> {
        let range = key_range(bounds)?;
        let mut options = FeedOptions::default().previous_values(previous);
        if let Some(after) = after {
            options = options.after(Timestamp::from_u64(count("after", after, 0)?));
        }
        self.0.call(Read, |db| async move { db.change_feed(range, options).map_ok(stream).await })
    }

    fn transaction(&self, isolation: &str, max_attempts: Option<i128>) -> PyResult<Source> {
        let (client, runtime) = self.0.open()?;
        let mut client = client.with_isolation(match isolation {
            "snapshot" => Isolation::Snapshot,
            "serializable" => Isolation::Serializable,
            other => {
                let reason =
                    format!("isolation must be 'snapshot' or 'serializable', not '{other}'");
                return Err(Failure::invalid(reason).into());
            }
        });
        if let Some(attempts) = max_attempts {
            let attempts = count("max_attempts", attempts, 1)?;
            client = client.with_max_attempts(attempts.try_into().unwrap_or(u32::MAX));
        }
        Ok(transaction::start(client, runtime))
    }

    fn write_atomic(&self, write: &AtomicWrite) -> PyResult<Source> {
        let write = write.0.clone();
        self.0.call(Write, |db| async move { db.write_atomic(write).await })
    }

    fn track_commit(&self) -> PyResult<(Self, CommitTracker)> {
        let (client, runtime) = self.0.open()?;
        let (client, tracker) = client.track_commit();
        Ok((Self(Owned::new(client, runtime)), CommitTracker(Owned::new(tracker, runtime))))
    }

    fn settle(&self, start_ts: u64) -> PyResult<Source> {
        let start = Timestamp::from_u64(start_ts);
        let error = TxnError::Undetermined { start, cause: String::new() };
        self.0.call(Read, |db| async move { db.settle(&error).await })
    }
}

fn time_to_live(seconds: Option<f64>) -> Result<Option<Duration>, Failure> {
    // `ttl` returns infinity for a key that does not expire.
    seconds.filter(|it| *it != f64::INFINITY).map(|it| duration("ttl", it)).transpose()
}

fn stream(producer: impl Producer + 'static) -> Value {
    Value::object(|runtime| Source::new(Box::new(producer), runtime))
}
