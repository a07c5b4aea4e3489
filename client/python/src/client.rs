//! The calls of the SDK's client. The Python classes document them.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use pyo3::prelude::*;
use quorate_client::change_feed::FeedOptions;
use quorate_client::{
    self as sdk, Isolation, OperationStatus, Swap, Timestamp, TlsFiles, Ttl, TxnError,
};

use crate::connection::Settings;
use crate::failure::Failure;
use crate::outage::open_stream;
use crate::source::Effect::{Read, Write};
use crate::source::{Producer, Source};
use crate::streams::Rows;
use crate::transaction::{self, AtomicWrite, CommitTracker};
use crate::value::{Bounds, Data, Value, all_bytes, count, duration, key_range, row_limit, tuple};
use crate::view::View;

#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Client(View);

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
    #[new]
    fn new(
        placement: Vec<String>,
        timeout: f64,
        tls: Option<(String, Option<String>, Option<String>)>,
    ) -> PyResult<Self> {
        let timeout = duration("timeout", timeout)?;
        let tls = match tls {
            None => None,
            Some((ca, None, None)) => Some(TlsFiles::new(ca)),
            Some((ca, Some(cert), Some(key))) => Some(TlsFiles::new(ca).with_identity(cert, key)),
            Some(_) => return Err(Failure::invalid("pass both cert and key, or neither").into()),
        };
        Ok(Self(View::new(Settings { placement, timeout, tls })))
    }

    fn connect(&self) -> PyResult<Source> {
        self.0.call(Read, |_| async { Ok::<_, Failure>(()) })
    }

    fn placement(&self) -> Vec<String> {
        self.0.connection.settings.placement.clone()
    }

    fn timeout(&self) -> f64 {
        self.0.timeout.as_secs_f64()
    }

    fn begin_close(&self) -> Option<Source> {
        self.0.connection.begin_close()
    }

    fn close(&self) {
        self.0.connection.close();
    }

    fn with_timeout(&self, timeout: f64) -> PyResult<Self> {
        Ok(Self(self.0.with_timeout(duration("timeout", timeout)?)))
    }

    fn get(&self, key: Data) -> PyResult<Source> {
        self.0.call(Read, move |db| async move { db.get(key.0).await })
    }

    fn ttl(&self, key: Data) -> PyResult<Source> {
        let seconds = |ttl| match ttl {
            Ttl::Forever => f64::INFINITY,
            Ttl::Left(time) => time.as_secs_f64(),
        };
        self.0.call(Read, move |db| async move { db.ttl(key.0).await.map(|ttl| ttl.map(seconds)) })
    }

    fn put(
        &self,
        key: Data,
        value: Data,
        ttl: Option<f64>,
        name: Option<String>,
    ) -> PyResult<Source> {
        let ttl = time_to_live(ttl)?;
        self.0.call(Write, move |db| async move {
            match ttl {
                Some(ttl) => named!(name, db.put_with_ttl(key.0, value.0, ttl)),
                None => named!(name, db.put(key.0, value.0)),
            }
        })
    }

    fn delete(&self, key: Data, name: Option<String>) -> PyResult<Source> {
        self.0.call(Write, move |db| async move { named!(name, db.delete(key.0)) })
    }

    fn increment(
        &self,
        key: Data,
        by: i64,
        ttl: Option<f64>,
        name: Option<String>,
    ) -> PyResult<Source> {
        let ttl = time_to_live(ttl)?;
        self.0.call(Write, move |db| async move {
            match ttl {
                Some(ttl) => named!(name, db.increment_with_ttl(key.0, by, ttl)),
                None => named!(name, db.increment(key.0, by)),
            }
        })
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
        self.0.call(Write, move |db| async move {
            let expected = old.clone();
            let swap = match ttl {
                Some(ttl) => named!(name, db.compare_and_swap_with_ttl(key.0, old, value.0, ttl)),
                None => named!(name, db.compare_and_swap(key.0, old, value.0)),
            };
            swap.map(|swap| swap_fields(swap, expected))
        })
    }

    fn compare_and_delete(
        &self,
        key: Data,
        expected: Data,
        name: Option<String>,
    ) -> PyResult<Source> {
        self.0.call(Write, move |db| async move {
            let swap = named!(name, db.compare_and_delete(key.0, expected.0.clone()));
            swap.map(|swap| swap_fields(swap, Some(expected.0)))
        })
    }

    fn operation_status(&self, name: String, key: Option<Data>) -> PyResult<Source> {
        self.0.call(Read, move |db| async move {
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
        self.0.call(Read, move |db| async move { db.batch_get(all_bytes(keys)).await })
    }

    fn batch_put(&self, pairs: Vec<(Data, Data)>, ttl: Option<f64>) -> PyResult<Source> {
        let ttl = time_to_live(ttl)?;
        let pairs = pairs.into_iter().map(|(key, value)| (key.0, value.0)).collect();
        self.0.call(Write, move |db| async move {
            match ttl {
                Some(ttl) => db.batch_put_with_ttl(pairs, ttl).await,
                None => db.batch_put(pairs).await,
            }
        })
    }

    fn batch_delete(&self, keys: Vec<Data>) -> PyResult<Source> {
        self.0.call(Write, move |db| async move { db.batch_delete(all_bytes(keys)).await })
    }

    fn delete_range(&self, bounds: Bounds) -> PyResult<Source> {
        let range = key_range(bounds)?;
        self.0.call(Write, move |db| async move { db.delete_key_range(range).await })
    }

    fn range(
        &self,
        bounds: Bounds,
        limit: Option<i128>,
        reverse: bool,
        keys: bool,
    ) -> PyResult<Source> {
        let (range, limit) = (key_range(bounds)?, row_limit(limit)?);
        let (client, runtime) = self.0.client()?;
        let rows = client.map_ok(move |db| {
            let scan = db.range(range).limit(limit);
            let scan = if reverse { scan.rev() } else { scan };
            let rows = match keys {
                true => scan.keys().map_ok(Value::from).boxed(),
                false => scan.map_ok(Value::from).boxed(),
            };
            rows.map_err(Failure::from)
        });
        Ok(Source::new(Box::new(Rows::new(rows.try_flatten_stream())), &runtime))
    }

    fn watch(&self, key: Option<Data>, bounds: Bounds, retries: bool) -> PyResult<Source> {
        let range = match (key, bounds) {
            (None, bounds) => key_range(bounds)?,
            (Some(key), (None, None, None)) => sdk::only(key.0),
            (Some(_), _) => return Err(Failure::invalid("pass either a key or a range").into()),
        };
        self.open(retries, range, |db, range| async move { Ok(db.watch(range).await?) })
    }

    fn resume_watch(&self, revision: &str, retries: bool) -> PyResult<Source> {
        let revision: sdk::Revision = revision.parse().map_err(Failure::from)?;
        self.open(retries, revision, |db, revision| async move { Ok(db.resume_watch(&revision)) })
    }

    fn change_feed(
        &self,
        bounds: Bounds,
        after: Option<i128>,
        previous: bool,
        retries: bool,
    ) -> PyResult<Source> {
        let range = key_range(bounds)?;
        let mut options = FeedOptions::default().previous_values(previous);
        if let Some(after) = after {
            options = options.after(Timestamp::from_u64(count("after", after, 0)?));
        }
        self.open(retries, (range, options), |db, (range, options)| async move {
            Ok(db.change_feed(range, options).await?)
        })
    }

    fn transaction(&self, isolation: &str, max_attempts: Option<i128>) -> PyResult<Source> {
        let isolation = match isolation {
            "snapshot" => Isolation::Snapshot,
            "serializable" => Isolation::Serializable,
            other => {
                let reason =
                    format!("isolation must be 'snapshot' or 'serializable', not '{other}'");
                return Err(Failure::invalid(reason).into());
            }
        };
        let attempts = max_attempts.map_or(Ok(u64::MAX), |it| count("max_attempts", it, 1))?;
        let attempts = attempts.try_into().unwrap_or(u32::MAX);
        let (client, runtime) = self.0.client()?;
        let client =
            client.map_ok(move |db| db.with_isolation(isolation).with_max_attempts(attempts));
        Ok(transaction::start(client.boxed(), &runtime))
    }

    fn write_atomic(&self, write: &AtomicWrite) -> PyResult<Source> {
        let write = write.0.clone();
        self.0.call(Write, move |db| async move { db.write_atomic(write).await })
    }

    fn track_commit(&self) -> PyResult<(Self, CommitTracker)> {
        let view = self.0.tracked()?;
        Ok((Self(view.clone()), CommitTracker(view)))
    }

    fn settle(&self, start_ts: u64) -> PyResult<Source> {
        let start = Timestamp::from_u64(start_ts);
        let error = TxnError::Undetermined { start, cause: String::new() };
        self.0.call(Read, move |db| async move { db.settle(&error).await })
    }
}

impl Client {
    /// Starts a call that opens a watch or a feed. If it `retries`, it also waits for a connection.
    fn open<A, F, P>(
        &self,
        retries: bool,
        arguments: A,
        open: fn(sdk::Client, A) -> F,
    ) -> PyResult<Source>
    where
        A: Clone + Send + Sync + 'static,
        F: Future<Output = Result<P, Failure>> + Send + 'static,
        P: Producer + 'static,
    {
        let (connect, runtime) = self.0.connector()?;
        let stream = open_stream(retries, move || {
            let arguments = arguments.clone();
            connect().and_then(move |db| open(db, arguments))
        });
        Ok(Source::spawn(Read, stream.boxed(), &runtime))
    }
}

fn swap_fields(swap: Swap, expected: Option<Bytes>) -> Value {
    match swap {
        Swap::Swapped => tuple![true, expected],
        Swap::Found(found) => tuple![false, found],
    }
}

fn time_to_live(seconds: Option<f64>) -> Result<Option<Duration>, Failure> {
    // `ttl` returns infinity for a key that does not expire.
    seconds.filter(|it| *it != f64::INFINITY).map(|it| duration("ttl", it)).transpose()
}
