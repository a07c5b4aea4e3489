//! A single-writer client of the full raw API. As the only writer of its keys, it can predict every
//! response and watch event, even though its writes are retried and duplicates arrive late.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures::future::{join_all, try_join, try_join_all};
use quorate_client::idempotency::{self, WriteSession};
use quorate_client::watch::{Cursors, WatchEvent};
use quorate_proto::{KeyRange, Tso};
use quorate_wire::kvrpcpb::{
    Context, KvPair, RawBatchPutRequest, RawCasRequest, RawDeleteRequest, RawGetRequest,
};
use quorate_wire::raw::{Cursor, IncrementRequest, OperationId, WatchRequest, WatchResponse};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::SimHandle;
use super::routes::RegionCache;

/// A byte that marks the keys of single-writer clients, which interleave with those of other
/// clients.
pub(crate) const SINGLE_WRITER_MARKER: u8 = b'~';

pub(super) struct SingleWriter {
    sim: SimHandle,
    routes: RegionCache,
    counters: Vec<Bytes>,
    /// The key that is written with a TTL.
    ttl_key: Bytes,
    /// For each key, the written values that the watch has yet to deliver.
    undelivered: RefCell<BTreeMap<Bytes, VecDeque<Option<Bytes>>>>,
    is_done: Cell<bool>,
    /// The last known placement time. In the simulator it can jump by up to 17 minutes. That is
    /// enough for stores to reject an operation id (a write's idempotency key) as too old, but not
    /// for them to forget it, so this client can safely retry the same id with a newer `issued_ms`.
    /// The SDK would have to give up.
    time_ms: Cell<u64>,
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
            sim,
            routes: RegionCache::raw(),
            counters,
            ttl_key,
            undelivered: RefCell::default(),
            is_done: Cell::new(false),
            time_ms: Cell::new(0),
        };
        // The ranges have gaps in which other clients write.
        let ttl_range = quorate_client::only(&writer.ttl_key);
        let mut watches = Vec::new();
        for keys in [KeyRange::new("k", "k002"), ttl_range, KeyRange::new("k003", "k010")] {
            let mut cursors = Cursors::new(keys.clone());
            while let Some(rest) = { cursors.positions().find(|it| it.revision == 0).cloned() } {
                cursors.handle_response(&rest, convert(&writer.poll(&rest).await));
                cursors.next_event();
            }
            watches.push(writer.watch(keys, cursors));
        }
        if let Err(message) = try_join(writer.write(number), try_join_all(watches)).await {
            writer.sim.0.borrow_mut().violation = Some(message);
        }
    }

    /// Sends a request, retrying until it gets a response.
    async fn call(
        &self,
        key: &[u8],
        make: impl Fn(&KeyRange, Option<Context>) -> RequestCmd,
    ) -> ResponseCmd {
        loop {
            let request = self.routes.call(&self.sim, key, |route, it| {
                let (region_id, region_epoch, peer) = (it.region_id, it.region_epoch, it.peer);
                make(
                    &route.region.range,
                    Some(Context { region_id, region_epoch, peer, ..Context::default() }),
                )
            });
            if let Ok(response) = request.await {
                return response;
            }
            self.refresh_time().await;
        }
    }

    async fn refresh_time(&self) {
        self.time_ms.set(Tso(self.sim.timestamp().await).physical_ms());
    }

    /// Sends an idempotent write, and sometimes repeats it as if the response had been lost.
    async fn write_once(
        &self,
        id: &OperationId,
        key: &Bytes,
        make: impl Fn(&KeyRange, Option<Context>) -> RequestCmd,
    ) -> Result<ResponseCmd, String> {
        let id = || OperationId { issued_ms: self.time_ms.get(), ..id.clone() };
        let send = || self.call(key, |region, context| wrap(&id(), make(region, context)));
        let first = send().await;
        if self.sim.once_in(3) {
            self.sim.sleep(self.sim.random_below(800)).await;
            expect("a repeated write", key, &send().await, &first)?;
        }
        Ok(first)
    }

    async fn get(&self, key: &Bytes) -> Option<Bytes> {
        let get = |_: &KeyRange, context| {
            RequestCmd::RawGet(RawGetRequest { context, key: key.clone(), cf: String::new() })
        };
        let ResponseCmd::RawGet(found) = self.call(key, get).await else {
            panic!("expected a RawGet response")
        };
        (!found.not_found).then_some(found.value)
    }

    async fn swap(
        &self,
        id: &OperationId,
        key: &Bytes,
        (from, to): (Option<Bytes>, Bytes),
        ttl: u64,
    ) -> Result<bool, String> {
        let (previous_not_exist, previous_value) = (from.is_none(), from.unwrap_or_default());
        let req = RawCasRequest {
            key: key.clone(),
            value: to,
            previous_not_exist,
            previous_value,
            ttl,
            ..Default::default()
        };
        let response = self.write_once(id, key, |_, context| {
            RequestCmd::RawCas(Box::new(RawCasRequest { context, ..req.clone() }))
        });
        Ok(matches!(response.await?, ResponseCmd::RawCas(response) if response.succeed))
    }

    fn expect_event(&self, key: &Bytes, value: Option<i64>) {
        self.undelivered.borrow_mut().entry(key.clone()).or_default().push_back(value.map(text));
    }

    async fn write(&self, number: u64) -> Result<(), String> {
        let (mut session, mut values) = (WriteSession::new(number), BTreeMap::<Bytes, i64>::new());
        self.refresh_time().await;
        while !self.sim.0.borrow().stopped {
            let id = session.begin(self.time_ms.get());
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
                    self.write_once(&id, key, |_, context| {
                        RequestCmd::RawDelete(RawDeleteRequest {
                            context,
                            key: key.clone(),
                            ..Default::default()
                        })
                    })
                    .await?;
                }
                2 => {
                    let expected =
                        if self.sim.once_in(3) { Some(before.unwrap_or(0) + 1) } else { before };
                    if expected == before {
                        set(key, Some(fresh));
                    }
                    let swapped = self.swap(&id, key, (expected.map(text), text(fresh)), 0).await?;
                    expect("a compare-and-swap", key, swapped, expected == before)?;
                }
                3 => {
                    self.counters.iter().for_each(|key| set(key, Some(fresh)));
                    // For each key, send the part of the batch that lies in its current region.
                    for key in &self.counters {
                        self.write_once(&id, key, |region, context| {
                            let inside = self.counters.iter().filter(|key| region.contains(key));
                            let pairs = inside.map(|key| KvPair {
                                commit_ts: 0,
                                error: None,
                                key: key.clone(),
                                value: text(fresh),
                            });
                            RequestCmd::RawBatchPut(RawBatchPutRequest {
                                context,
                                pairs: pairs.collect(),
                                ..Default::default()
                            })
                        })
                        .await?;
                    }
                }
                // Once a read has seen the key as expired, no later leader may return it.
                4 | 5 if self.get(&self.ttl_key).await.is_none() => {
                    self.expect_event(&self.ttl_key, Some(fresh));
                    let swapped = self.swap(&id, &self.ttl_key, (None, text(fresh)), 1).await?;
                    expect("a put-if-absent", &self.ttl_key, swapped, true)?;
                }
                _ => {
                    let value = before.unwrap_or(0) + 1;
                    set(key, Some(value));
                    let response = self.write_once(&id, key, |_, context| {
                        RequestCmd::Increment(IncrementRequest { context, key: key.clone(), by: 1 })
                    });
                    let ResponseCmd::Increment(sum) = response.await? else {
                        panic!("expected an Increment response")
                    };
                    expect("an increment", key, sum.value, value)?;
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
        let req = |_: &KeyRange, context| {
            RequestCmd::Watch(Box::new(WatchRequest {
                context,
                cursor: Some(cursor.clone()),
                limit_bytes,
            }))
        };
        let ResponseCmd::Watch(response) = self.call(&cursor.feed_start, req).await else {
            panic!("expected a Watch response")
        };
        *response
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
                cursors.handle_response(cursor, convert(&response));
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

/// Converts a message between the SDK's type and the server's, as the network would.
fn convert<To: prost::Message + Default>(message: &impl prost::Message) -> To {
    quorate_wire::transcode(message).expect("both types must have the same wire format")
}

/// Wraps a write with an operation id, using the SDK's code.
fn wrap(id: &OperationId, write: RequestCmd) -> RequestCmd {
    quorate_wire::map_as_public(write, |write| idempotency::wrap(id, write))
}
