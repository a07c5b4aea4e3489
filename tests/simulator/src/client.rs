//! Raw KV clients. Each calls the SDK to write unique values to a few keys and read them, and
//! records what the SDK returns for the linearizability check.
//!
//! A write that the SDK reports as not applied is left out of the history, so any read of its
//! value is a violation.

pub(crate) mod api_v2;
pub(crate) mod environment;
pub(crate) mod host;
pub(crate) mod load;
pub(crate) mod validation;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use quorate_client::{Client, Error, KvPair, ReadFrom, Result};
use quorate_proto::{KeyRange, NodeId, StoreId};
use quorate_tests::linearize;
use quorate_tests::linearize::history::{PendingOp, Recorder};
use quorate_tests::linearize::kv::{self, KeyedInput, KvOperation};
use quorate_tests::linearize::register::{KvInput, KvOutput};

use self::environment::SdkEnvironment;
use self::host::{ClientHost, LateRequests};
use super::cx::SimContext;
use super::event_queue::MS;
use super::messages::{Body, ClientOp, ClientWake, SimEvent};
use super::random::{StreamId, stream};
use super::transactor::SINGLE_WRITER_MARKER;

/// The history shared by all clients.
pub(crate) type ClientHistory = Recorder<KeyedInput, KvOutput>;

/// First node id of clients.
pub(crate) const CLIENTS: u64 = 200_000;
/// Staleness bounds in milliseconds. Most are close to a follower's typical lag.
const STALE_MS: [u64; 5] = [20, 50, 120, 300, 2_000];
/// The timeout of a scripted operation. Packets queued during a partition can delay an election for
/// seconds after it heals.
const SCRIPTED_TIMEOUT: u64 = 10_000 * MS;
/// The timeout of one attempt. A response from a paused process should usually still count.
const ATTEMPT_TIMEOUT: u64 = 2_000 * MS;

/// A raw KV client that runs one operation at a time.
pub(crate) struct SimClient {
    number: u64,
    host: ClientHost,
    environment: Arc<SdkEnvironment>,
    sdk: Client,
    current: Option<CurrentOp>,
    operations: u64,
    pub(crate) completed: u64,
    pub(crate) written: u64,
    /// Number of gets served as stale reads, without a lease or ReadIndex.
    pub(crate) stale_reads: u64,
    /// Whether the client has stopped generating random operations.
    pub(crate) stopped: bool,
    /// Scripted operations, which run before random ones.
    pub(crate) scripted_ops: Vec<ClientOp>,
    /// The history of completed reads, with one entry per key.
    pub(crate) extra_history: Vec<KvOperation>,
}

struct CurrentOp {
    operation: ClientOp,
    started_at: u64,
    /// The history entry of each written key.
    writes: Vec<PendingOp<KeyedInput, KvOutput>>,
    result: oneshot::Receiver<Result<Vec<KvPair>>>,
}

impl SimClient {
    /// Creates a client. If it is pinned, it can reach only that store, so that a deposed leader
    /// still gets traffic.
    pub(crate) fn new(number: u64, seed: u64, pinned_to: Option<StoreId>) -> Self {
        let rng = stream(seed, &format!("SDK {number}"));
        let timer = move |call| SimEvent::Client { client: number, wake: ClientWake::Timer(call) };
        let host = ClientHost::new(NodeId(CLIENTS + number), rng, LateRequests::None, timer);
        let environment = SdkEnvironment::new(&host.sim);
        environment.faults.lock().pinned_to = pinned_to;
        let sdk = environment.client_with_timeout(ATTEMPT_TIMEOUT);
        // Operation ids would hide a write that a store applies after refusing it.
        let sdk = if number == 2 { sdk } else { sdk.without_operation_ids() };
        Self {
            number,
            host,
            environment,
            sdk,
            current: None,
            operations: 0,
            completed: 0,
            written: 0,
            stale_reads: 0,
            stopped: false,
            scripted_ops: Vec::new(),
            extra_history: Vec::new(),
        }
    }

    /// Returns false if the client is pinned to one store and so may never make progress.
    pub(crate) fn follows_leader(&self) -> bool {
        self.environment.faults.lock().pinned_to.is_none()
    }

    fn stream_id(&self) -> StreamId {
        StreamId::Client(self.number)
    }

    /// Returns whether no operation is running or queued.
    pub(crate) fn is_idle(&self) -> bool {
        self.current.is_none() && self.scripted_ops.is_empty()
    }

    pub(crate) fn wake(&mut self, wake: ClientWake, history: &ClientHistory, cx: &mut SimContext) {
        match wake {
            ClientWake::Next if self.current.is_none() => self.begin(history, cx),
            ClientWake::Next => {}
            ClientWake::Timer(call) => self.host.wake(call, cx),
        }
        self.collect_result(cx);
    }

    pub(crate) fn on_response(&mut self, body: Body, cx: &mut SimContext) {
        self.host.on_response(body, cx);
        self.collect_result(cx);
    }

    fn begin(&mut self, history: &ClientHistory, cx: &mut SimContext) {
        self.operations += 1;
        let (operation, from, timeout) = match self.scripted_ops.pop() {
            Some(operation) => (operation, ReadFrom::Leader, SCRIPTED_TIMEOUT),
            None if self.stopped => return,
            None => {
                self.environment.faults.lock().fails_to_connect =
                    cx.random_bool(self.stream_id(), cx.settings.random_replica_fraction);
                let operation = self.draw(cx);
                let from = self.draw_replica(&operation, cx);
                (operation, from, cx.settings.deadline)
            }
        };
        let started_at = cx.now();
        let invoke = |key: &[u8], input| {
            history.invoke_at(self.number, KeyedInput::new(key, input), started_at)
        };
        let writes = match &operation {
            ClientOp::Put { key, value } => vec![invoke(key, KvInput::Put(value.to_vec()))],
            ClientOp::Delete { key } => vec![invoke(key, KvInput::Delete)],
            ClientOp::DeleteRange { range } => {
                keys_in(range, cx).iter().map(|key| invoke(key, KvInput::Delete)).collect()
            }
            ClientOp::Get { .. } | ClientOp::BatchGet { .. } | ClientOp::Scan { .. } => Vec::new(),
        };
        let (done, result) = oneshot::channel();
        self.current = Some(CurrentOp { operation: operation.clone(), started_at, writes, result });
        let (sim, sdk) = (self.host.sim.clone(), self.sdk.with_consistency(from));
        self.host.spawn(async move {
            let time_left =
                || Duration::from_nanos((started_at + timeout).saturating_sub(sim.now()));
            // The SDK gives up at once on a full disk or a lost quorum.
            let result = loop {
                match call(&sdk.with_deadline(time_left()), operation.clone()).await {
                    Err(error) if !error.may_have_written() && time_left().as_millis() > 250 => {
                        if !is_expected(&error) {
                            sim.fail(format!("{operation:?} got an unexpected error: {error}"));
                        }
                        sim.sleep(25).await;
                    }
                    result => break result,
                }
            };
            done.send(result).expect("the client should wait for its operation");
        });
        self.host.poll(cx);
    }

    fn draw(&self, cx: &mut SimContext) -> ClientOp {
        let stream = self.stream_id();
        if let Some(busy_keys) = cx.settings.busy_keys {
            let number = cx.random_in(stream, busy_keys);
            let (key, value) =
                (cx.settings.key(number), format!("{}.{}", self.number, self.operations));
            return match cx.random_bool(stream, cx.settings.writes) {
                true => ClientOp::Put { key, value: value.into() },
                false => ClientOp::Get { key },
            };
        }
        let hot = cx.random_bool(stream, cx.settings.hot);
        let last = if hot { 0 } else { cx.settings.keys - 1 };
        let number = cx.random_in(stream, (0, last));
        let key = cx.settings.key(number);
        let (percentile, width) = (cx.random_in(stream, (0, 99)), cx.random_in(stream, (1, 4)));
        if cx.random_bool(stream, cx.settings.writes) {
            return match percentile {
                // A range would include keys of the single writers.
                0..2 if cx.settings.single_writers == 0 => {
                    ClientOp::DeleteRange { range: cx.settings.key_range(number, width) }
                }
                0..10 => ClientOp::Delete { key },
                _ => ClientOp::Put {
                    key,
                    value: format!("{}.{}", self.number, self.operations).into(),
                },
            };
        }
        match percentile {
            0..10 => {
                let mut range = cx.settings.key_range(number, 3 * width);
                if percentile < 2 {
                    range.end = Bytes::new();
                }
                let limit = cx.random_in(stream, (1, 12)) as usize;
                ClientOp::Scan { range, limit, reverse: percentile % 2 == 1 }
            }
            10..13 => ClientOp::BatchGet {
                keys: (number..=number + width).map(|it| cx.settings.key(it)).collect(),
            },
            _ => ClientOp::Get { key },
        }
    }

    fn draw_replica(&self, operation: &ClientOp, cx: &mut SimContext) -> ReadFrom {
        let stream = self.stream_id();
        if matches!(operation, ClientOp::Get { .. }) && cx.random_bool(stream, cx.settings.stale) {
            ReadFrom::Stale(Duration::from_millis(
                STALE_MS[cx.random_index(stream, STALE_MS.len())],
            ))
        } else if !cx.random_bool(stream, cx.settings.followers) {
            ReadFrom::Leader
        } else if cx.random_bool(stream, 0.2) {
            ReadFrom::Learner
        } else {
            ReadFrom::Follower
        }
    }

    /// Records the current operation if it has ended, and schedules the next one.
    fn collect_result(&mut self, cx: &mut SimContext) {
        let Some(Ok(Some(result))) = self.current.as_mut().map(|it| it.result.try_recv()) else {
            return;
        };
        let Some(CurrentOp { operation, started_at, writes, .. }) = self.current.take() else {
            return;
        };
        cx.note(format_args!("client {} ended {operation:?}: {result:?}", self.number));
        match result {
            Ok(found) => {
                self.completed += 1;
                self.written += u64::from(!writes.is_empty());
                writes.into_iter().for_each(|write| write.ok_at(KvOutput::Done, cx.now()));
                self.record_result(&operation, started_at, &found, cx);
            }
            Err(error) if error.may_have_written() => {
                writes.into_iter().for_each(PendingOp::unknown)
            }
            Err(_) => writes.into_iter().for_each(PendingOp::fail),
        }
        let think_time = cx.random_in(self.stream_id(), cx.settings.think_time);
        cx.schedule_after(
            think_time,
            SimEvent::Client { client: self.number, wake: ClientWake::Next },
        );
    }

    /// Records a read as one get for each key that it found or implies to be absent.
    fn record_result(
        &mut self,
        operation: &ClientOp,
        mut invoke: u64,
        found: &[KvPair],
        cx: &mut SimContext,
    ) {
        let covered = match operation {
            ClientOp::Put { .. } | ClientOp::Delete { .. } => return,
            ClientOp::DeleteRange { .. } => return cx.count_client_event("range deletes"),
            ClientOp::Get { key } => BTreeSet::from([key.to_vec()]),
            ClientOp::BatchGet { keys } => keys.iter().map(|key| key.to_vec()).collect(),
            ClientOp::Scan { range, limit, reverse } => {
                let precedes = |a: &[u8], b: &[u8]| if *reverse { a > b } else { a < b };
                if found.len() > *limit
                    || !found.is_sorted_by(|a, b| precedes(&a.0, &b.0))
                    || !found.iter().all(|(key, _)| range.contains(key))
                {
                    cx.checks.fail(|| format!("{operation:?} returned {found:?}"));
                }
                if *reverse {
                    cx.count_client_event("raw reverse scans");
                }
                let mut covered = keys_in(range, cx);
                if let Some((last, _)) = found.get(limit - 1) {
                    covered.retain(|key| precedes(key, last));
                }
                covered
            }
        };
        // Check a stale read as a linearizable one that was invoked at its freshness bound.
        if let Some(fresh_as_of) = self.environment.observed.lock().fresh_as_of.take() {
            invoke = invoke.min(fresh_as_of);
            self.stale_reads += 1;
        }
        let own = found.iter().filter(|(key, _)| !key.contains(&SINGLE_WRITER_MARKER));
        let pairs: Vec<_> = own.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        let (input, output) = kv::scan_to_gets(&covered, &pairs);
        let (client, output, ret) = (self.number, Some(output), cx.now());
        self.extra_history.extend(kv::split_batch(linearize::Operation {
            client,
            input,
            output,
            invoke,
            ret,
        }));
    }
}

/// Runs an operation, and returns the pairs that it has read.
async fn call(sdk: &Client, operation: ClientOp) -> Result<Vec<KvPair>> {
    let present = |(key, value): (Bytes, Option<Bytes>)| Some((key, value?));
    match operation {
        ClientOp::Get { key } => Ok(Vec::from_iter(present((key.clone(), sdk.get(key).await?)))),
        ClientOp::BatchGet { keys } => {
            Ok(sdk.batch_get(keys).await?.into_iter().filter_map(present).collect())
        }
        ClientOp::Scan { range, limit, reverse: false } => {
            sdk.scan(range.start, range.end, limit).await
        }
        ClientOp::Scan { range, limit, reverse: true } => {
            sdk.reverse_scan(range.start, range.end, limit).await
        }
        ClientOp::Put { key, value } => sdk.put(key, value).await.map(|()| Vec::new()),
        ClientOp::Delete { key } => sdk.delete(key).await.map(|()| Vec::new()),
        ClientOp::DeleteRange { range } => sdk.delete_key_range(range).await.map(|()| Vec::new()),
    }
}

/// Returns whether faults can explain an error of the SDK.
pub(crate) fn is_expected(error: &Error) -> bool {
    error.is_retryable()
        || error.is_undetermined()
        || error.to_string().contains("disk full")
        || error.category() == quorate_client::ErrorCategory::QuotaExceeded
}

/// Returns the workload's keys within `range`.
fn keys_in(range: &KeyRange, cx: &SimContext) -> BTreeSet<Vec<u8>> {
    let keys = (0..cx.settings.keys).map(|number| cx.settings.key(number).to_vec());
    keys.filter(|key| range.contains(key)).collect()
}
