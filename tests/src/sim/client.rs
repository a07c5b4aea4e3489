//! Simulated raw KV clients. They write unique values to a few keys, and route requests through a
//! region cache that may be stale.
//!
//! An operation is retried only after an error that guarantees it was not applied. A write with an
//! undetermined outcome is recorded as unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_proto::{NodeId, Peer, Region, RegionId, StoreId};
use quorate_wire::kvrpcpb::Context;

use super::cx::SimContext;
use super::event_queue::MS;
use super::messages::{Body, ClientOp, ClientWake, OpOutput, PdRequest, SimEvent, StoreRequest};
use super::placement::MEMBER_ID_BASE;
use super::random::{LinkLane, StreamId};
use crate::linearize;
use crate::linearize::history::{PendingOp, Recorder};
use crate::linearize::kv::{self, KeyedInput, KvOperation};
use crate::linearize::register::{KvInput, KvOutput};

mod responses;

/// The history shared by all clients.
pub(crate) type ClientHistory = Recorder<KeyedInput, KvOutput>;

/// First node id of clients.
pub(crate) const CLIENTS: u64 = 200_000;
/// Staleness bounds in milliseconds. Most are close to a follower's typical lag.
const STALE_MS: [u64; 5] = [20, 50, 120, 300, 2_000];

/// A raw KV client that runs one operation at a time.
pub(crate) struct SimClient {
    number: u64,
    routes: BTreeMap<RegionId, SimRoute>,
    current: Option<CurrentOp>,
    operations: u64,
    /// Number of requests sent, which is also the id of the latest one.
    calls: u64,
    /// The placement member that requests go to.
    placement: NodeId,
    /// Sends requests only to this store, regardless of the leader, so that a deposed leader still
    /// gets traffic.
    pinned_to: Option<StoreId>,
    pub(crate) completed: u64,
    pub(crate) written: u64,
    /// Number of gets served as stale reads, without a lease or ReadIndex.
    pub(crate) stale_reads: u64,
    /// Attempts that found the store unreachable.
    unreachable_attempts: u64,
    /// Whether the client has stopped generating random operations.
    pub(crate) stopped: bool,
    /// Scripted operations, which run before random ones.
    pub(crate) scripted_ops: Vec<ClientOp>,
    /// Extra history entries: the per-key parts of scans, and stale gets.
    pub(crate) extra_history: Vec<KvOperation>,
}

struct SimRoute {
    region: Arc<Region>,
    leader: Option<Peer>,
}

struct CurrentOp {
    operation: ClientOp,
    number: u64,
    started_at: u64,
    pending: Option<PendingOp<KeyedInput, KvOutput>>,
    /// The attempt in flight.
    in_flight: Option<SimAttempt>,
    /// Whether a read may be served by any replica, as a follower read or a stale read.
    follower: bool,
    /// The staleness bound of a get, or zero if it is linearizable.
    stale_ms: u64,
    /// Whether the first attempt goes to a random replica, as if the leader were unknown.
    ignores_leader: bool,
}

struct SimAttempt {
    call: u64,
    region: Arc<Region>,
    peer: Peer,
}

impl SimClient {
    pub(crate) fn new(number: u64, pinned_to: Option<StoreId>) -> Self {
        Self {
            number,
            pinned_to,
            routes: BTreeMap::new(),
            current: None,
            operations: 0,
            calls: 0,
            placement: NodeId(MEMBER_ID_BASE + 1),
            completed: 0,
            written: 0,
            stale_reads: 0,
            unreachable_attempts: 0,
            stopped: false,
            scripted_ops: Vec::new(),
            extra_history: Vec::new(),
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId(CLIENTS + self.number)
    }

    /// Returns false if the client is pinned to one store and so may never make progress.
    pub(crate) fn follows_leader(&self) -> bool {
        self.pinned_to.is_none()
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
            ClientWake::Retry(number) if self.is_current_op(number) => self.attempt(cx),
            ClientWake::Deadline(number) if self.is_current_op(number) => self.give_up(cx),
            ClientWake::Next | ClientWake::Retry(_) | ClientWake::Deadline(_) => {}
        }
    }

    fn is_current_op(&self, number: u64) -> bool {
        self.current.as_ref().is_some_and(|current| current.number == number)
    }

    fn retry_after(&self, after: u64, cx: &mut SimContext) {
        let wake = ClientWake::Retry(self.operations);
        cx.schedule_after(after, SimEvent::Client { client: self.number, wake });
    }

    fn begin(&mut self, history: &ClientHistory, cx: &mut SimContext) {
        let scripted_op = self.scripted_ops.pop();
        if scripted_op.is_none() && self.stopped {
            return;
        }
        let started_at = cx.now();
        self.operations += 1;
        let stream = self.stream_id();
        let follower = scripted_op.is_none() && cx.random_bool(stream, cx.settings.followers);
        let ignores_leader =
            scripted_op.is_none() && cx.random_bool(stream, cx.settings.random_replica_fraction);
        // Packets queued during a partition can delay an election for seconds after it heals.
        let timeout = if scripted_op.is_some() { 10_000 * MS } else { cx.settings.deadline };
        let may_be_stale = scripted_op.is_none();
        let operation = scripted_op.unwrap_or_else(|| self.draw(cx));
        let is_get = matches!(operation, ClientOp::Get { .. });
        let is_stale = may_be_stale && is_get && cx.random_bool(stream, cx.settings.stale);
        let stale_ms = if is_stale { STALE_MS[cx.random_index(stream, STALE_MS.len())] } else { 0 };
        let input = match &operation {
            ClientOp::Get { key } => Some((key, KvInput::Get)),
            ClientOp::Put { key, value } => Some((key, KvInput::Put(value.to_vec()))),
            ClientOp::Delete { key } => Some((key, KvInput::Delete)),
            ClientOp::Scan { .. } => None,
        };
        let pending = input.map(|(key, input)| {
            history.invoke_at(self.number, KeyedInput::new(key.to_vec(), input), started_at)
        });
        let number = self.operations;
        self.current = Some(CurrentOp {
            operation,
            number,
            started_at,
            pending,
            in_flight: None,
            follower: follower || is_stale,
            stale_ms,
            ignores_leader,
        });
        let wake = ClientWake::Deadline(number);
        cx.schedule_after(timeout, SimEvent::Client { client: self.number, wake });
        self.attempt(cx);
    }

    fn draw(&mut self, cx: &mut SimContext) -> ClientOp {
        let stream = self.stream_id();
        let hot = cx.random_bool(stream, cx.settings.hot);
        let last = if hot { 0 } else { cx.settings.keys - 1 };
        let number = cx.random_in(stream, (0, last));
        let key = cx.settings.key(number);
        if cx.random_bool(stream, cx.settings.writes) {
            if cx.random_bool(stream, 0.1) {
                return ClientOp::Delete { key };
            }
            let value = format!("{}.{}", self.number, self.operations);
            return ClientOp::Put { key, value: value.into() };
        }
        if cx.random_bool(stream, 0.1) {
            return ClientOp::Scan { start: key };
        }
        ClientOp::Get { key }
    }

    fn attempt(&mut self, cx: &mut SimContext) {
        let Some(current) = &mut self.current else { return };
        if current.in_flight.is_some() {
            return;
        }
        let key = current.operation.key();
        let route = self.routes.values().find(|route| route.region.range.contains(key));
        let Some(route) = route else {
            let req = Box::new(PdRequest::Region(key.clone()));
            self.calls += 1;
            let body = Body::PdRequest { call: self.calls, request: req };
            cx.send(self.node(), self.placement, LinkLane::Services, body);
            // Retry if placement does not respond.
            self.retry_after(200 * MS, cx);
            return;
        };
        let region = Arc::clone(&route.region);
        let random =
            region.peers[cx.random_index(StreamId::Client(self.number), region.peers.len())];
        let reads_follower = current.follower && !current.operation.is_write();
        let pinned_peer = self.pinned_to.and_then(|store| region.peer_on(store).copied());
        let peer = match pinned_peer.or(route.leader) {
            Some(pinned_peer) if self.pinned_to.is_some() => pinned_peer,
            Some(leader) if !reads_follower && !std::mem::take(&mut current.ignores_leader) => {
                leader
            }
            Some(_) | None => random,
        };
        self.calls += 1;
        let call = self.calls;
        let context = Context {
            region_id: region.id.0,
            region_epoch: Some(region.epoch.into()),
            peer: Some(peer.into()),
            replica_read: current.follower && current.stale_ms == 0,
            stale_read: current.stale_ms > 0,
            stale_ms: current.stale_ms,
            ..Context::default()
        };
        let operation = current.operation.clone();
        current.in_flight = Some(SimAttempt { call, region, peer });
        let request = Box::new(StoreRequest { call, context, operation });
        cx.send(self.node(), peer.store.into(), LinkLane::Services, Body::Request(request));
    }

    fn complete(&mut self, output: OpOutput, cx: &mut SimContext) {
        let Some(current) = &mut self.current else { return };
        let pending = current.pending.take();
        let now = cx.now();
        self.completed += 1;
        self.written += u64::from(current.operation.is_write());
        let kv_output = match output {
            OpOutput::Done => KvOutput::Done,
            OpOutput::Value(value) => KvOutput::Value(value.map(|value| value.to_vec())),
            // The value must be at least as fresh as `since`, so check it as a linearizable get
            // invoked at `since`, or at its real start if that is earlier.
            OpOutput::Stale(value, since) => {
                let input = KeyedInput::new(current.operation.key().to_vec(), KvInput::Get);
                let output = Some(KvOutput::Value(value.map(|value| value.to_vec())));
                let (client, invoke) = (self.number, since.min(current.started_at));
                self.extra_history.push(linearize::Operation {
                    client,
                    input,
                    output,
                    invoke,
                    ret: now,
                });
                pending.into_iter().for_each(PendingOp::fail);
                self.stale_reads += 1;
                return self.end(cx);
            }
            OpOutput::Pairs(range, pairs) => {
                let covered: BTreeSet<Vec<u8>> = (0..cx.settings.keys)
                    .map(|number| cx.settings.key(number).to_vec())
                    .filter(|key| range.contains(key))
                    .collect();
                let pairs: Vec<(Vec<u8>, Vec<u8>)> =
                    pairs.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
                let (input, output) = kv::scan_to_gets(&covered, &pairs);
                let (client, invoke) = (self.number, current.started_at);
                let output = Some(output);
                let scan = linearize::Operation { client, input, output, invoke, ret: now };
                self.extra_history.extend(kv::split_batch(scan));
                return self.end(cx);
            }
        };
        if let Some(pending) = pending {
            pending.ok_at(kv_output, now);
        }
        self.end(cx);
    }

    fn give_up(&mut self, cx: &mut SimContext) {
        let Some(current) = &mut self.current else { return };
        match &current.in_flight {
            // The peer did not respond, so the leader may have changed.
            Some(attempt) => {
                if let Some(route) = self.routes.get_mut(&attempt.region.id) {
                    route.leader = None;
                }
            }
            None => {
                // Every attempt was definitely rejected.
                if let Some(pending) = current.pending.take() {
                    pending.fail();
                }
            }
        }
        self.end(cx);
    }

    /// Finishes the current operation. If it has no response yet, its outcome stays unknown.
    fn end(&mut self, cx: &mut SimContext) {
        if let Some(current) = self.current.take() {
            let operation = &current.operation;
            cx.note(format_args!("client {} ended {operation:?}", self.number));
        }
        let think_time = cx.random_in(self.stream_id(), cx.settings.think_time);
        cx.schedule_after(
            think_time,
            SimEvent::Client { client: self.number, wake: ClientWake::Next },
        );
    }
}
