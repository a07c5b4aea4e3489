//! Reads, writes, transactions and a change feed, and the checks of their histories.
//!
//! Each key has one writer, so that no gap is caused by conflicts, and several readers. Raw writes
//! are compare-and-swaps of unique values, because client-go may apply a plain put twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt as _;
use parking_lot::Mutex;
use quorate_client::change_feed::{ChangeFeed, FeedError, FeedOptions};
use quorate_client::{Client, KeyRange};
use quorate_test_support::eventually;
use quorate_tests::change_feed::FeedLog;
use quorate_tests::linearize::history::Recorder;
use quorate_tests::linearize::kv::{KeyedInput, KvVerdict, check_kv};
use quorate_tests::linearize::register::{KvInput, KvOutput};
use quorate_tests::snapshot_isolation::{self, Outcome, Step, Transaction, Version};

use crate::clients::{GoClient, Reply, Request, call_sdk};
use crate::layout::FEED_END;
use crate::progress::{Caller, Kind, Probe, Probes, SETTLE_TIMEOUT};

const CALLERS: [Caller; 2] = [Caller::Sdk, Caller::Go];

/// Returns a value that needs a full-size packet.
pub(crate) fn padded(name: &str) -> String {
    name.to_owned() + &" ".repeat(1600)
}

/// Returns a value as the histories hold it.
fn unpadded(value: &str) -> Option<Vec<u8>> {
    let name = value.split(' ').next().unwrap();
    assert!(value.is_empty() || value == padded(name), "a value is corrupt: {value:?}");
    (!value.is_empty()).then(|| name.into())
}

/// A change feed and what it has delivered.
struct Subscription {
    feed: ChangeFeed,
    log: FeedLog,
    /// Whether the feed has reported that the history has forked.
    has_forked: bool,
}

impl Subscription {
    async fn start(sdk: &Client) -> Self {
        let range = KeyRange::new("", FEED_END);
        let options = FeedOptions::default().previous_values(true);
        let feed = sdk.change_feed(range.clone(), options).await.unwrap();
        let log = FeedLog::new(range, feed.position().as_u64());
        Self { feed, log, has_forked: false }
    }
}

pub(crate) struct Workload {
    sdk: Client,
    go: GoClient,
    origin: Instant,
    registers: Recorder<KeyedInput, KvOutput>,
    transactions: Mutex<Vec<Transaction>>,
    txn_keys: Mutex<Vec<String>>,
    subscription: tokio::sync::Mutex<Subscription>,
    /// The logs of the feeds that a recovery has ended.
    ended_feeds: Mutex<Vec<FeedLog>>,
}

impl Workload {
    /// Starts each kind of probe on each key prefix.
    pub(crate) async fn start(
        sdk: Client,
        go: GoClient,
        prefixes: &[String],
        probes: &mut Probes,
    ) -> Arc<Self> {
        let subscription = Subscription::start(&sdk).await;
        let origin = Instant::now();
        let load = Arc::new(Self {
            sdk,
            go,
            origin,
            registers: Recorder::new(move || micros_since(origin)),
            transactions: Mutex::default(),
            txn_keys: Mutex::default(),
            subscription: tokio::sync::Mutex::new(subscription),
            ended_feeds: Mutex::default(),
        });
        let this = || Arc::clone(&load);
        for (prefix, next) in prefixes.iter().zip(prefixes.iter().cycle().skip(1)) {
            let register = |writer: Caller| format!("{prefix}/{writer:?}");
            for caller in CALLERS {
                let (own, all) = (register(caller), CALLERS.map(register));
                let reads = [format!("{own}/x"), format!("{own}/y")];
                let writes = [format!("{own}/x"), format!("{next}/{caller:?}/y")];
                load.txn_keys.lock().extend(writes.clone());
                probes.spawn(Kind::Read(caller), prefix, |it| this().read(it, caller, all));
                probes.spawn(Kind::Write(caller), prefix, |it| this().write(it, caller, own));
                let transact = |it| this().transact(it, caller, reads, writes);
                probes.spawn(Kind::Txn(caller), prefix, transact);
            }
        }
        probes.spawn(Kind::Feed, "of all transactions", |it| this().follow(it));
        load
    }

    /// Requires that the feed ends with a fork, as it must after a recovery, and starts a new one.
    pub(crate) async fn renew_feed(&self) {
        eventually("the feed reports the fork", SETTLE_TIMEOUT, || async {
            let progress = self.catch_up().await;
            let has_forked = self.subscription.lock().await.has_forked;
            has_forked.then_some(()).ok_or_else(|| format!("{progress:?}"))
        })
        .await;
        let new = Subscription::start(&self.sdk).await;
        let mut ended = std::mem::replace(&mut *self.subscription.lock().await, new);
        ended.log.discard_partial_commit();
        self.ended_feeds.lock().push(ended.log);
    }

    /// Checks all histories, and prints their sizes. The probes must have stopped.
    pub(crate) async fn check(&self) {
        let history = self.registers.history();
        let verdict = check_kv(&history);
        assert!(verdict == KvVerdict::Linearizable, "{verdict}");

        // The feed passes a timestamp only once all earlier transactions are decided.
        eventually("the feed catches up", SETTLE_TIMEOUT, || self.catch_up()).await;
        let keys = self.txn_keys.lock().clone();
        let versions = futures::future::join_all(keys.iter().map(|key| self.versions(key))).await;
        let versions: BTreeSet<Version> = versions.into_iter().flatten().collect();
        self.subscription.lock().await.log.check(&versions).unwrap();
        for log in self.ended_feeds.lock().iter() {
            log.check(&versions).unwrap();
        }

        let shorten = |version: Version| {
            let value = unpadded(str::from_utf8(version.value.as_ref().unwrap()).unwrap());
            Version { value, ..version }
        };
        let versions: BTreeSet<Version> = versions.into_iter().map(shorten).collect();
        let mut transactions = self.transactions.lock();
        snapshot_isolation::resolve_unknown(&mut transactions, &versions).unwrap();
        snapshot_isolation::check(&transactions).unwrap();
        println!(
            "{} raw operations are linearizable, {} transactions satisfy snapshot isolation, and \
             the feed delivered all {} versions.",
            history.len(),
            transactions.len(),
            versions.len()
        );
    }

    async fn versions(&self, key: &str) -> Vec<Version> {
        // Each of the key's hundreds of versions takes a round trip.
        let sdk = self.sdk.with_deadline(SETTLE_TIMEOUT);
        let found = sdk.key_versions(key.to_owned(), usize::MAX).await.unwrap();
        let versions = found.into_iter().map(|it| Version {
            key: key.into(),
            commit_ts: it.committed.as_u64(),
            value: Some(it.value.to_vec()),
        });
        versions.collect()
    }

    async fn call(&self, caller: Caller, request: Request<'_>) -> Reply {
        match caller {
            Caller::Sdk => call_sdk(&self.sdk, request).await,
            Caller::Go => self.go.call(request).await,
        }
    }

    async fn read(self: Arc<Self>, probe: Arc<Probe>, caller: Caller, keys: [String; 2]) {
        let mut successes = 0;
        while probe.is_running() {
            let (key, follower) = (keys[successes % 2].as_str(), successes % 3 == 2);
            let read = async {
                let input = KeyedInput::new(key, KvInput::Get);
                let pending = self.registers.invoke(caller as u64, input);
                let reply = self.call(caller, Request::Get { key, follower }).await;
                reply.result()?;
                pending.ok(KvOutput::Value(unpadded(&reply.values[0])));
                successes += 1;
                Ok(())
            };
            probe.attempt(read).await;
        }
    }

    async fn write(self: Arc<Self>, probe: Arc<Probe>, caller: Caller, key: String) {
        let (mut current, mut serial) = (String::new(), 0_u64);
        while probe.is_running() {
            serial += 1;
            probe.attempt(self.swap(caller, &key, &mut current, serial.to_string())).await;
        }
    }

    /// Replaces the value `current`, and updates it from the reply.
    async fn swap(
        &self,
        caller: Caller,
        key: &str,
        current: &mut String,
        name: String,
    ) -> Result<(), String> {
        let value = padded(&name);
        let input = KvInput::Cas { expected: unpadded(current), to: name.into() };
        let pending = self.registers.invoke(caller as u64, KeyedInput::new(key, input));
        let request = Request::Swap { key, expected: current, value: &value };
        let mut reply = self.call(caller, request).await;
        if let Some(error) = reply.error {
            if !reply.undetermined {
                pending.fail();
            }
            return Err(error);
        }
        let found = reply.values.remove(0);
        let swapped = found == *current;
        pending.ok(KvOutput::Cas { swapped, previous: unpadded(&found) });
        *current = if swapped { value } else { found };
        if swapped { Ok(()) } else { Err("the comparison failed".to_owned()) }
    }

    async fn transact(
        self: Arc<Self>,
        probe: Arc<Probe>,
        caller: Caller,
        reads: [String; 2],
        writes: [String; 2],
    ) {
        while probe.is_running() {
            probe.attempt(self.transaction(caller, &reads, &writes)).await;
        }
    }

    async fn transaction(
        &self,
        caller: Caller,
        reads: &[String],
        writes: &[String],
    ) -> Result<(), String> {
        let started_at = micros_since(self.origin);
        let name = format!("{}@{started_at}", writes[0]);
        let value = padded(&name);
        let reply = self.call(caller, Request::Txn { reads, writes, value: &value }).await;
        let start_ts = reply.start_ts;
        let outcome = match reply.error {
            Some(error) if start_ts == 0 => return Err(error),
            Some(_) if reply.undetermined => Outcome::Unknown,
            Some(_) => Outcome::Aborted,
            None => Outcome::Committed(reply.commit_ts),
        };
        let ended = (outcome != Outcome::Unknown).then(|| micros_since(self.origin));
        let mut steps = Vec::new();
        for (key, found) in reads.iter().zip(&reply.values) {
            steps.push(Step::Read {
                key: key.clone().into(),
                at: start_ts,
                value: unpadded(found),
            });
        }
        for key in writes {
            let (key, value) = (key.clone().into(), unpadded(&value));
            steps.push(Step::Write { key, since: start_ts, value });
        }
        let transaction = Transaction { name, started_at, ended, start_ts, steps, outcome };
        self.transactions.lock().push(transaction);
        reply.result()
    }

    async fn follow(self: Arc<Self>, probe: Arc<Probe>) {
        while probe.is_running() {
            probe.attempt(self.catch_up()).await;
        }
    }

    /// Reads the feed up to a fresh timestamp.
    async fn catch_up(&self) -> Result<(), String> {
        let now = self.sdk.placement().timestamp().await.map_err(|error| error.to_string())?;
        let Subscription { feed, log, has_forked } = &mut *self.subscription.lock().await;
        while feed.position() < now {
            let event = feed.next().await.ok_or("the feed has ended")?;
            *has_forked |= matches!(event, Err(FeedError::Forked));
            log.record(event.map_err(|error| error.to_string())?).unwrap();
        }
        Ok(())
    }
}

fn micros_since(origin: Instant) -> u64 {
    origin.elapsed().as_micros() as u64
}
