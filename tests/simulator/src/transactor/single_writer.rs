//! A single-writer client of the full raw API. As the only writer of its keys, it can predict every
//! response and watch event, even though its writes are retried and duplicates arrive late.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join, try_join_all};
use quorate_client::idempotency::WriteSession;
use quorate_client::watch::{Cursors, WatchEvent};
use quorate_client::{Client, Swap, simulation};
use quorate_proto::KeyRange;
use quorate_proto::wire::raw::{Cursor, WatchResponse};

use crate::client::environment::SdkEnvironment;
use crate::client::host::{REQUEST_TIMEOUT, SimHandle};

/// A byte that marks the keys of single-writer clients, which interleave with those of other
/// clients.
pub(crate) const SINGLE_WRITER_MARKER: u8 = b'~';

pub(super) struct SingleWriter {
    sim: SimHandle,
    sdk: Client,
    /// Has a longer timeout, because a store holds a watch poll for a second.
    watch_sdk: Client,
    counters: Vec<Bytes>,
    /// The key that is written with a TTL.
    ttl_key: Bytes,
    /// For each key, the written values that the watch has yet to deliver.
    undelivered: RefCell<BTreeMap<Bytes, VecDeque<Option<Bytes>>>>,
    is_done: Cell<bool>,
}

fn expect<T: PartialEq + std::fmt::Debug>(
    what: &str,
    key: &Bytes,
    found: T,
    wanted: T,
) -> Result<(), String> {
    if found == wanted {
        Ok(())
    } else {
        Err(format!("{what} of {key:?} returned {found:?}, not {wanted:?}"))
    }
}

fn text(number: i64) -> Bytes {
    number.to_string().into()
}

impl SingleWriter {
    pub(super) async fn run(number: u64, sim: SimHandle) {
        let key =
            |at: u64| Bytes::from(format!("k{at:03}{}{number}", SINGLE_WRITER_MARKER as char));
        let (counters, ttl_key) = ([0, 1, 3, 9].map(key).to_vec(), key(2));
        let writer = Self {
            sdk: SdkEnvironment::new(&sim).client(),
            watch_sdk: SdkEnvironment::new(&sim).client_with_timeout(3 * REQUEST_TIMEOUT),
            sim,
            counters,
            ttl_key,
            undelivered: RefCell::default(),
            is_done: Cell::new(false),
        };
        // The ranges have gaps in which other clients write.
        let ttl_range = quorate_client::only(&writer.ttl_key);
        let mut watches = Vec::new();
        for keys in [KeyRange::new("k", "k002"), ttl_range, KeyRange::new("k003", "k010")] {
            let mut cursors = Cursors::new(keys.clone());
            while let Some(rest) = { cursors.positions().find(|it| it.revision == 0).cloned() } {
                cursors.handle_response(&rest, writer.poll(&rest).await);
                cursors.next_event();
            }
            watches.push(writer.watch(keys, cursors));
        }
        if let Err(message) = try_join(writer.write(number), try_join_all(watches)).await {
            writer.sim.fail(message);
        }
    }

    /// Repeats a call until it succeeds.
    async fn call<T>(&self, call: impl AsyncFn() -> quorate_client::Result<T>) -> T {
        loop {
            match call().await {
                Ok(result) => return result,
                Err(_) => self.sim.sleep(20).await,
            }
        }
    }

    /// Runs an idempotent write, and sometimes repeats it as if the response had been lost.
    async fn write_once<T: PartialEq + std::fmt::Debug>(
        &self,
        key: &Bytes,
        write: impl AsyncFn() -> quorate_client::Result<T>,
    ) -> Result<T, String> {
        let first = self.call(&write).await;
        if self.sim.once_in(3) {
            self.sim.sleep(self.sim.random_below(800)).await;
            expect("a repeated write", key, &self.call(&write).await, &first)?;
        }
        Ok(first)
    }

    async fn get(&self, key: &Bytes) -> Option<Bytes> {
        self.call(|| self.sdk.get(key.clone())).await
    }

    fn expect_event(&self, key: &Bytes, value: Option<i64>) {
        self.undelivered.borrow_mut().entry(key.clone()).or_default().push_back(value.map(text));
    }

    async fn write(&self, number: u64) -> Result<(), String> {
        let (mut session, mut values) = (WriteSession::new(number), BTreeMap::<Bytes, i64>::new());
        while !self.sim.is_stopped() {
            // The SDK sets the issue time anew in each call. That is safe here: placement's time
            // jumps by up to 17 minutes, enough for stores to reject an id but not to forget it.
            let id = session.begin(0);
            let sdk = simulation::with_operation_id(&self.sdk, id.clone());
            let key = &self.counters[self.sim.random_below(self.counters.len() as u64) as usize];
            let (before, fresh) = (values.get(key).copied(), 1_000 * id.sequence as i64);
            let mut set = |key: &Bytes, value: Option<i64>| {
                self.expect_event(key, value);
                values.remove(key);
                values.extend(value.map(|value| (key.clone(), value)));
            };
            match self.sim.random_below(8) {
                0 => expect("a get", key, self.get(key).await, before.map(text))?,
                1 => {
                    set(key, None);
                    self.write_once(key, || sdk.delete(key.clone())).await?;
                }
                2 => {
                    let expected =
                        if self.sim.once_in(3) { Some(before.unwrap_or(0) + 1) } else { before };
                    if expected == before {
                        set(key, Some(fresh));
                    }
                    let swap =
                        || sdk.compare_and_swap(key.clone(), expected.map(text), text(fresh));
                    let swapped = self.write_once(key, swap).await? == Swap::Swapped;
                    expect("a compare-and-swap", key, swapped, expected == before)?;
                }
                3 => {
                    self.counters.iter().for_each(|key| set(key, Some(fresh)));
                    let pairs =
                        || self.counters.iter().map(|key| (key.clone(), text(fresh))).collect();
                    self.write_once(key, || sdk.batch_put(pairs())).await?;
                }
                // Once a read has seen the key as expired, no later leader may return it.
                4 | 5 if self.get(&self.ttl_key).await.is_none() => {
                    self.expect_event(&self.ttl_key, Some(fresh));
                    let (key, ttl) = (&self.ttl_key, Duration::from_secs(1));
                    if id.sequence.is_multiple_of(2) {
                        let add = || sdk.increment_with_ttl(key.clone(), fresh, ttl);
                        expect("an increment", key, self.write_once(key, add).await?, fresh)?;
                    } else {
                        let swap =
                            || sdk.compare_and_swap_with_ttl(key.clone(), None, text(fresh), ttl);
                        let swapped = self.write_once(key, swap).await? == Swap::Swapped;
                        expect("a put-if-absent", key, swapped, true)?;
                    }
                }
                _ => {
                    let value = before.unwrap_or(0) + 1;
                    set(key, Some(value));
                    let sum = self.write_once(key, || sdk.increment(key.clone(), 1)).await?;
                    expect("an increment", key, sum, value)?;
                }
            }
            session.end(&id);
            self.sim.sleep(self.sim.random_below(100)).await;
        }
        self.is_done.set(true);
        Ok(())
    }

    async fn poll(&self, cursor: &Cursor) -> WatchResponse {
        let limit_bytes = if self.sim.once_in(4) { 100 } else { 1 << 20 };
        self.call(|| simulation::poll_changes(&self.watch_sdk, cursor, limit_bytes)).await
    }

    /// Watches `keys` until all writes are delivered and the last TTL key has expired.
    async fn watch(&self, keys: KeyRange, mut cursors: Cursors) -> Result<(), String> {
        let mut awaits_expiry = false;
        while !self.is_done.get()
            || awaits_expiry
            || self
                .undelivered
                .borrow()
                .iter()
                .any(|(key, it)| keys.contains(key) && !it.is_empty())
        {
            let due = cursors.due();
            assert!(!due.is_empty(), "deadlock: no watch cursor can be polled: {cursors:?}");
            for (cursor, response) in
                due.iter().zip(join_all(due.iter().map(|cursor| self.poll(cursor))).await)
            {
                cursors.handle_response(cursor, response);
                while let Some(event) = cursors.next_event() {
                    let (key, value) = match event {
                        WatchEvent::Put { key, value } => (key, Some(value)),
                        WatchEvent::Delete { key } => (key, None),
                        WatchEvent::Expire { key } if key == self.ttl_key && awaits_expiry => {
                            awaits_expiry = false;
                            continue;
                        }
                        WatchEvent::Expire { key }
                            if !self.undelivered.borrow().contains_key(&key) =>
                        {
                            continue;
                        }
                        WatchEvent::Expire { .. }
                        | WatchEvent::DeleteRange { .. }
                        | WatchEvent::Missed { .. } => {
                            return Err(format!("unexpected watch event {event:?}"));
                        }
                    };
                    let Some(wanted) =
                        self.undelivered.borrow_mut().get_mut(&key).map(VecDeque::pop_front)
                    else {
                        continue;
                    };
                    expect("a watch", &key, Some(value), wanted)?;
                    awaits_expiry |= key == self.ttl_key;
                    if self.sim.once_in(20) {
                        // Simulate a client restart in the middle of a response.
                        cursors = Cursors::resume(cursors.positions().cloned().collect::<Vec<_>>());
                    }
                }
            }
            self.sim.sleep(self.sim.random_below(200)).await;
        }
        Ok(())
    }
}
