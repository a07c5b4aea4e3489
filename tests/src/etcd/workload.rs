//! Clients that read, write, compact, renew leases and compete for a lock. Each changes its gateway
//! after an error, and sometimes without one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc::UnboundedReceiver;
use futures::future::{BoxFuture, Either, join_all, select};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use quorate_etcd::core::layout;
use quorate_etcd::pb::{WatchRequest, WatchResponse};
use quorate_proto::memcomparable;

use super::history::{
    Call, Failure, History, LOCK_NAME, Reply, Request, Step, Txn, all_keys, only,
};
use super::watcher::Watcher;

/// The keys that all clients write.
const SHARED_KEYS: u64 = 6;
/// These also include the keys that are only written with leases, and so survive until expiry.
const KEYS: u64 = 10;
const CALL_TIMEOUT_MS: u64 = 4_000;
const KEEP_ALIVE_MS: u64 = 600;
const WATCHERS: usize = 3;

/// The responses on one watch stream.
pub type WatchResponses = BoxStream<'static, Result<WatchResponse, Failure>>;

/// The gateways, the clock and the randomness of a workload.
pub trait Endpoints: Send + Sync {
    /// Returns the number of gateways.
    fn count(&self) -> usize;
    /// Returns the time since the start.
    fn now(&self) -> Duration;
    /// Returns a random number in `0..end`.
    fn random_below(&self, end: u64) -> u64;
    /// Waits for `ms` milliseconds.
    fn sleep(&self, ms: u64) -> BoxFuture<'_, ()>;
    /// Sends a request to a gateway.
    fn call(&self, gateway: usize, request: Request) -> BoxFuture<'_, Result<Reply, Failure>>;
    /// Opens a watch stream to a gateway.
    fn watch(&self, gateway: usize, requests: UnboundedReceiver<WatchRequest>) -> WatchResponses;
}

/// A kind of operation whose progress is tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// A range request.
    Read,
    /// A put.
    Write,
    /// The delivery of an event to a watcher.
    Watch,
    /// The renewal of a lease.
    KeepAlive,
    /// The acquisition of the lock.
    Lock,
}

impl Activity {
    /// All activities.
    pub const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Watch, Self::KeepAlive, Self::Lock];
}

/// All clients, and their history.
pub struct Workload {
    pub(super) endpoints: Box<dyn Endpoints>,
    /// What the clients have sent and received.
    pub history: Mutex<History>,
    successes: Mutex<BTreeMap<Activity, u64>>,
    /// The revision that each watcher has reached.
    pub(super) positions: [AtomicI64; WATCHERS],
    /// The last number that was used as a value or lease id.
    last_id: AtomicI64,
    is_stopped: AtomicBool,
}

/// Returns region boundaries between the workload's keys, and between the gateways' own records.
pub fn region_boundaries() -> Vec<Bytes> {
    let data = (0..KEYS).map(key).chain([LOCK_NAME.into(), format!("{LOCK_NAME}/4").into()]);
    let records = [layout::grants(), layout::renewals(), layout::indexes()].map(|it| it.start);
    let stored = data.map(|key| layout::data_key(&key)).chain(records);
    stored.map(|key| memcomparable::encode(&key).into()).collect()
}

fn key(number: u64) -> Bytes {
    format!("key/{number:02}").into()
}

impl Workload {
    /// Creates the clients, which start in [`Self::run`].
    pub fn new(endpoints: impl Endpoints + 'static) -> Self {
        let (history, successes, positions, last_id, is_stopped) = Default::default();
        Self { endpoints: Box::new(endpoints), history, successes, positions, last_id, is_stopped }
    }

    /// Runs the clients on an empty key space until [`Self::stop`]. Then waits until all leases have
    /// expired and all watchers have caught up, and returns the last revision that was read.
    pub async fn run(&self) -> i64 {
        let first = self.client().list_without_leases().await;
        let watchers: Vec<_> =
            (0..WATCHERS).map(|it| Watcher::new(self, it, first).run()).collect();
        let clients = async {
            futures::join!(
                join_all((0..4).map(|_| self.client().use_keys())),
                join_all((0..2).map(|_| self.client().use_leases())),
                join_all((0..3).map(|_| self.client().use_lock())),
            );
            let last = self.client().list_without_leases().await;
            while self.positions.iter().any(|position| position.load(Relaxed) < last) {
                self.endpoints.sleep(20).await;
            }
            last
        };
        match select(pin!(clients), join_all(watchers)).await {
            Either::Left((last, _)) => last,
            Either::Right(_) => unreachable!("watchers never stop"),
        }
    }

    /// Makes the clients finish.
    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    /// Waits until each of these activities succeeds again.
    pub async fn progress(&self, activities: &[Activity]) {
        let before = self.successes.lock().clone();
        while activities.iter().any(|it| self.successes.lock().get(it) == before.get(it)) {
            self.endpoints.sleep(20).await;
        }
    }

    /// Waits until each gateway has accepted a write.
    pub async fn write_through_each_gateway(&self) {
        for gateway in 0..self.endpoints.count() {
            let client = || Client { load: self, gateway };
            while client().call(Request::Kv(self.put(0, 0).into())).await.is_err() {
                self.endpoints.sleep(50).await;
            }
        }
    }

    /// Describes the state of the clients, to explain a timeout.
    pub fn describe(&self) -> String {
        let last: Vec<Call> = self.history.lock().calls.iter().rev().take(4).cloned().collect();
        let (successes, positions) = (self.successes.lock(), &self.positions);
        format!("successes: {successes:?}; watchers are at {positions:?}; last calls: {last:?}")
    }

    pub(super) fn count_success(&self, activity: Activity) {
        *self.successes.lock().entry(activity).or_default() += 1;
    }

    pub(super) fn random_below(&self, end: u64) -> u64 {
        self.endpoints.random_below(end)
    }

    pub(super) fn once_in(&self, times: u64) -> bool {
        self.random_below(times) == 0
    }

    pub(super) fn random_gateway(&self) -> usize {
        self.random_below(self.endpoints.count() as u64) as usize
    }

    pub(super) fn random_range(&self) -> Range<Bytes> {
        let first = self.random_below(SHARED_KEYS);
        match self.random_below(3) {
            0 => all_keys(),
            1 => only(&key(first)),
            _ => key(first)..key(first + 4),
        }
    }

    /// Returns the revision of a recent reply, or the one before it.
    pub(super) fn recent_revision(&self) -> i64 {
        let history = self.history.lock();
        let replies = history.calls.iter().rev().filter_map(|call| call.result.as_ref().ok());
        let revisions = replies.map(|reply| reply.revision).filter(|revision| *revision > 1);
        let revision = revisions.take(1 + self.random_below(60) as usize).last();
        revision.map_or(1, |revision| revision - self.random_below(2) as i64)
    }

    fn next_id(&self) -> i64 {
        self.last_id.fetch_add(1, Relaxed) + 1
    }

    fn put(&self, number: u64, lease: i64) -> Step {
        // Gateways remember only the start of a long value, unless puts ask for previous values.
        let id = self.next_id();
        let value = format!("{id:0width$}", width = if id % 3 == 0 { 1 } else { 60 });
        Step::Put { key: key(number), value: value.into(), lease, prev_kv: id % 2 == 0 }
    }

    fn client(&self) -> Client<'_> {
        Client { load: self, gateway: self.random_gateway() }
    }
}

struct Client<'a> {
    load: &'a Workload,
    gateway: usize,
}

impl Client<'_> {
    async fn use_keys(mut self) {
        let load = self.load;
        while self.pause(150).await {
            // Low numbers are hot, so that gateways queue and batch their writes.
            let number = load.random_below(SHARED_KEYS).min(load.random_below(SHARED_KEYS));
            match load.random_below(12) {
                0..3 => {
                    let revision = if load.once_in(3) { load.recent_revision() } else { 0 };
                    let (keys, limit) = (load.random_range(), load.random_below(3) as i64);
                    let get = Step::Get { keys, limit, revision };
                    self.attempt(Activity::Read, Request::Kv(get.into())).await;
                }
                3..5 => {
                    _ = self.attempt(Activity::Write, Request::Kv(load.put(number, 0).into())).await
                }
                5 => {
                    // Concurrent calls on one connection.
                    let gateway = self.gateway;
                    let update = |_| async move { Client { load, gateway }.update(number).await };
                    join_all((0..3).map(update)).await;
                }
                6 if load.once_in(2) => {
                    // The first watcher must receive the whole log.
                    let revision = load.recent_revision().min(load.positions[0].load(Relaxed));
                    let _ = self.call(Request::Compact { revision }).await;
                }
                7 => self.share_key(number).await,
                _ => self.update(number).await,
            }
        }
    }

    /// Sends concurrent transactions that each write this key and another.
    async fn share_key(&self, number: u64) {
        let (load, gateway) = (self.load, self.gateway);
        let write = |offset| async move {
            let steps = vec![load.put((number + offset) % SHARED_KEYS, 0), load.put(number, 0)];
            let guard = load.once_in(4).then(|| (key(load.random_below(KEYS)), 0));
            let _ = Client { load, gateway }.call(Request::Kv(Txn { guard, steps })).await;
        };
        join_all((1..SHARED_KEYS).map(write)).await;
    }

    /// Writes a key, often together with another, or on the condition that one of them is unchanged.
    async fn update(&mut self, number: u64) {
        let load = self.load;
        let other = (number + 1 + load.random_below(SHARED_KEYS - 1)) % SHARED_KEYS;
        let mut guard = None;
        if load.once_in(2) {
            let key = key(if load.once_in(2) { number } else { other });
            let Ok(reply) = self.call(Request::Kv(Step::get(only(&key)).into())).await else {
                return;
            };
            guard = Some((key, reply.found[0].0.first().map_or(0, |found| found.mod_revision)));
        }
        let delete = Step::Delete { keys: only(&key(number)) };
        let steps = match load.random_below(8) {
            0 => vec![delete],
            1 => vec![Step::Delete { keys: key(number.min(other))..key(number.max(other)) }],
            2 => vec![Step::get(load.random_range()), delete, load.put(other, 0)],
            3 => vec![load.put(number, 0), Step::get(load.random_range()), load.put(other, 0)],
            _ => vec![load.put(number, 0)],
        };
        let _ = self.call(Request::Kv(Txn { guard, steps })).await;
    }

    /// Attaches keys to a lease while it is renewed, revoked or expiring.
    async fn use_leases(mut self) {
        let load = self.load;
        while self.pause(200).await {
            let Some(lease) = self.grant().await else { continue };
            let attach = async {
                for _ in 0..3 {
                    let put = load.put(KEYS - 1 - load.random_below(6), lease);
                    let mut client = load.client();
                    if client.call(Request::Kv(put.into())).await.is_err()
                        || !client.pause(1_500).await
                    {
                        break;
                    }
                }
            };
            let hold = async {
                let until = load.endpoints.now() + Duration::from_millis(load.random_below(5_000));
                self.keep_alive(lease, || load.endpoints.now() < until).await;
                if load.once_in(3) {
                    let _ = self.call(Request::Revoke { lease }).await;
                } else if load.once_in(2) && self.pause(3_500).await {
                    // This renewal races with the expiry.
                    let _ = self.call(Request::KeepAlive { lease }).await;
                }
            };
            futures::join!(attach, hold);
        }
    }

    /// Takes the lock, and then unlocks it, revokes its lease, or lets the lease expire.
    async fn use_lock(mut self) {
        let load = self.load;
        while self.pause(200).await {
            let Some(lease) = self.grant().await else { continue };
            let (mut session, is_done) = (load.client(), AtomicBool::new(false));
            let hold = async {
                let is_held = self.attempt(Activity::Lock, Request::Lock { lease }).await;
                self.pause(200).await;
                if is_held && !load.once_in(3) {
                    let _ = self.call(Request::Unlock { lease }).await;
                } else if !load.once_in(4) {
                    let _ = self.call(Request::Revoke { lease }).await;
                }
                is_done.store(true, Relaxed);
            };
            futures::join!(hold, session.keep_alive(lease, || !is_done.load(Relaxed)));
        }
    }

    async fn grant(&mut self) -> Option<i64> {
        let (lease, ttl) = (self.load.next_id(), 2 + self.load.random_below(2) as i64);
        self.call(Request::Grant { lease, ttl }).await.ok().map(|_| lease)
    }

    async fn keep_alive(&mut self, lease: i64, is_needed: impl Fn() -> bool) {
        while self.pause(2 * KEEP_ALIVE_MS).await && is_needed() {
            self.attempt(Activity::KeepAlive, Request::KeepAlive { lease }).await;
        }
    }

    /// Reads all keys until none has a lease, and returns that revision.
    async fn list_without_leases(mut self) -> i64 {
        loop {
            if let Ok(reply) = self.call(Request::Kv(Step::get(all_keys()).into())).await
                && reply.found[0].0.iter().all(|key| key.lease == 0)
            {
                return reply.revision;
            }
            self.load.endpoints.sleep(100).await;
        }
    }

    /// Sleeps for a random time, and returns whether the workload continues.
    async fn pause(&self, max_ms: u64) -> bool {
        if !self.load.is_stopped.load(Relaxed) {
            self.load.endpoints.sleep(1 + self.load.random_below(max_ms)).await;
        }
        !self.load.is_stopped.load(Relaxed)
    }

    async fn attempt(&mut self, activity: Activity, request: Request) -> bool {
        self.call(request).await.inspect(|_| self.load.count_success(activity)).is_ok()
    }

    async fn call(&mut self, request: Request) -> Result<Reply, Failure> {
        let endpoints = &self.load.endpoints;
        let start = endpoints.now();
        let call = endpoints.call(self.gateway, request.clone());
        let result = match select(call, endpoints.sleep(CALL_TIMEOUT_MS)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(Failure::Unknown("no response".to_owned())),
        };
        let call = Call { request, time: start..endpoints.now(), result: result.clone() };
        self.load.history.lock().calls.push(call);
        if result.is_err() || self.load.once_in(10) {
            self.gateway = (self.gateway + 1) % endpoints.count();
        }
        result
    }
}
