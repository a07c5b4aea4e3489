//! Runs the tasks of one client process in virtual time, and executes their IO.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, mpsc};

use futures::channel::oneshot;
use futures::executor::LocalPool;
use futures::future::BoxFuture;
use futures::task::LocalSpawnExt;
use parking_lot::{Mutex, MutexGuard};
use quorate_proto::wire::change_feed::{ReadRequest, WaitRequest};
use quorate_proto::wire::placement::LocateRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{NodeId, StoreId};
use quorate_tests::change_feed::FeedLog;
use quorate_tests::snapshot_isolation::Transaction;
use rand::rngs::SmallRng;

use crate::api_mutants;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest, SimEvent};
use crate::placement::MEMBER_ID_BASE;
use crate::random::{LinkLane, happens, random_in};
use crate::transactor::EtcdRun;

/// The usual timeout of one request.
pub(crate) const REQUEST_TIMEOUT: u64 = 700 * MS;
/// The trace omits the content of larger requests.
const MAX_TRACED_BYTES: usize = 4 << 10;

/// An IO request from a task to the simulator.
pub(crate) enum IoRequest {
    Placement(Box<PdRequest>),
    Store(StoreId, Box<RequestCmd>),
    Feed(Box<ReadRequest>),
    FeedWait(StoreId, Box<WaitRequest>),
    Locate(StoreId, Box<LocateRequest>),
    Sleep,
}

/// What happens to some requests to stores during the fault phase, besides the network's faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LateRequests {
    None,
    /// A write arrives seconds late, possibly after its retry.
    Delayed,
    /// In addition, any request arrives a second time. Only for clients that do not take a refusal
    /// as proof that a write will never be applied.
    Duplicated,
}

/// The state shared between a client's tasks and the simulator.
pub(crate) struct SharedState {
    rng: SmallRng,
    now: u64,
    /// New requests, each with its timeout and the receiver of its response.
    io_requests: Vec<(IoRequest, u64, oneshot::Sender<Body>)>,
    spawner: mpsc::Sender<BoxFuture<'static, ()>>,
    events: Vec<&'static str>,
    violation: Option<String>,
    /// Whether the workload should start no further transaction or write.
    pub(crate) stopped: bool,
    pub(crate) history: Vec<Transaction>,
    pub(crate) feeds: Vec<FeedLog>,
    pub(crate) etcd: Option<EtcdRun>,
    pub(crate) committed: u64,
    /// Transactions aborted by deadlock detection.
    pub(crate) deadlocks: u64,
    /// One-phase commits that used the commit timestamp proposed by the client.
    pub(crate) client_commit_ts_used: u64,
}

/// A task's only access to the simulator.
#[derive(Clone)]
pub(crate) struct SimHandle(Arc<Mutex<SharedState>>);

impl SimHandle {
    pub(crate) fn state(&self) -> MutexGuard<'_, SharedState> {
        self.0.lock()
    }

    /// Returns the response, or `None` after `timeout` nanoseconds.
    pub(crate) async fn io(&self, request: IoRequest, timeout: u64) -> Option<Body> {
        let (sender, response) = oneshot::channel();
        self.state().io_requests.push((request, timeout, sender));
        response.await.ok()
    }

    pub(crate) async fn sleep(&self, ms: u64) {
        self.io(IoRequest::Sleep, ms * MS).await;
    }

    /// Repeats a request to placement until `parse` accepts a reply or the time `until` has passed.
    pub(crate) async fn ask_placement<T>(
        &self,
        request: PdRequest,
        until: u64,
        parse: fn(PdReply) -> Option<T>,
    ) -> Option<T> {
        while self.now() < until {
            let timeout = REQUEST_TIMEOUT.min(until - self.now());
            let response = self.io(IoRequest::Placement(request.clone().into()), timeout).await;
            if let Some(Body::PdResponse { reply, .. }) = response
                && let Some(parsed) = parse(reply)
            {
                return Some(parsed);
            }
            self.sleep(20).await;
        }
        None
    }

    /// Fetches `count` consecutive timestamps and returns the first.
    pub(crate) async fn timestamps(&self, count: u32, until: u64) -> Option<u64> {
        Some(self.timestamps_and_block(PdRequest::Timestamps(count), until).await?.0)
    }

    /// Like [`Self::timestamps`], but also returns the end of the last block.
    pub(crate) async fn timestamps_and_block(
        &self,
        request: PdRequest,
        until: u64,
    ) -> Option<(u64, u64)> {
        let parse = |reply| match reply {
            PdReply::Timestamp(first, last_block) => Some((first, last_block)),
            _ => None,
        };
        self.ask_placement(request, until, parse).await
    }

    /// Fetches a timestamp, retrying indefinitely.
    pub(crate) async fn timestamp(&self) -> u64 {
        self.timestamps(1, u64::MAX).await.expect("the request has no deadline")
    }

    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) {
        let spawner = self.state().spawner.clone();
        // The host is gone if a task spawns another while it is dropped at the end of a run.
        let _ = spawner.send(task);
    }

    pub(crate) fn now(&self) -> u64 {
        self.state().now
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.state().stopped
    }

    /// Returns a random number below `end`.
    pub(crate) fn random_below(&self, end: u64) -> u64 {
        random_in(&mut self.state().rng, (0, end - 1))
    }

    pub(crate) fn happens(&self, probability: f64) -> bool {
        happens(&mut self.state().rng, probability)
    }

    /// Returns true with probability 1 / `times`.
    pub(crate) fn once_in(&self, times: u32) -> bool {
        self.happens(1.0 / f64::from(times))
    }

    /// Counts an event for the coverage checks.
    pub(crate) fn count(&self, event: &'static str) {
        self.state().events.push(event);
    }

    /// Fails the run.
    pub(crate) fn fail(&self, violation: String) {
        self.state().violation.get_or_insert(violation);
    }
}

/// The executor and network endpoint of one client.
pub(crate) struct ClientHost {
    pub(crate) sim: SimHandle,
    node: NodeId,
    /// Builds the event that calls [`Self::wake`].
    timer: Box<dyn Fn(u64) -> SimEvent>,
    late_requests: LateRequests,
    tasks: LocalPool,
    spawned: mpsc::Receiver<BoxFuture<'static, ()>>,
    /// The placement member that requests go to.
    placement: NodeId,
    last_call: u64,
    waits: BTreeMap<u64, Wait>,
    /// Delayed or duplicated requests that have yet to be sent.
    delayed_requests: BTreeMap<u64, (NodeId, Body)>,
}

/// An IO request that has not completed.
struct Wait {
    response: oneshot::Sender<Body>,
    /// The placement member that was asked, if any.
    member: Option<NodeId>,
}

impl ClientHost {
    pub(crate) fn new(
        node: NodeId,
        rng: SmallRng,
        late_requests: LateRequests,
        timer: impl Fn(u64) -> SimEvent + 'static,
    ) -> Self {
        let (spawner, spawned) = mpsc::channel();
        let shared = SharedState {
            rng,
            now: 0,
            io_requests: Vec::new(),
            spawner,
            events: Vec::new(),
            violation: None,
            stopped: false,
            history: Vec::new(),
            feeds: Vec::new(),
            etcd: None,
            committed: 0,
            deadlocks: 0,
            client_commit_ts_used: 0,
        };
        Self {
            sim: SimHandle(Arc::new(Mutex::new(shared))),
            node,
            timer: Box::new(timer),
            late_requests,
            tasks: LocalPool::new(),
            spawned,
            placement: NodeId(MEMBER_ID_BASE + 1),
            last_call: 0,
            waits: BTreeMap::new(),
            delayed_requests: BTreeMap::new(),
        }
    }

    /// Adds a task, which starts at the next [`Self::poll`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.spawner().spawn_local(task).expect("the executor should be running");
    }

    /// Runs all tasks until they wait, and executes the IO that they requested.
    pub(crate) fn poll(&mut self, cx: &mut SimContext) {
        self.sim.state().now = cx.now();
        self.tasks.run_until_stalled();
        while let Ok(task) = self.spawned.try_recv() {
            self.spawn(task);
            self.tasks.run_until_stalled();
        }
        let io_requests = {
            let mut shared = self.sim.state();
            if let Some(message) = shared.violation.take() {
                cx.checks.fail(|| message);
            }
            shared.events.drain(..).for_each(|event| cx.count_client_event(event));
            std::mem::take(&mut shared.io_requests)
        };
        for (request, timeout, response) in io_requests {
            let call = self.set_timer(timeout, cx);
            let member = matches!(request, IoRequest::Placement(_)).then_some(self.placement);
            self.waits.insert(call, Wait { response, member });
            let (to, body) = match request {
                IoRequest::Placement(request) => {
                    (self.placement, Body::PdRequest { call, request })
                }
                IoRequest::Store(store, mut request) => {
                    api_mutants::mutate_request(&mut request, cx);
                    let shown: &dyn Debug =
                        if request.encoded_len() < MAX_TRACED_BYTES { &request } else { &"..." };
                    cx.note(format_args!("{} sends call {call} to {store}: {shown:?}", self.node));
                    if self.send_later(store, call, &request, cx) {
                        continue;
                    }
                    (store.into(), Body::KvRequest { call, request })
                }
                IoRequest::Feed(request) => {
                    (NodeId(request.store_id), Body::FeedRequest { call, request })
                }
                IoRequest::FeedWait(store, request) => {
                    (store.into(), Body::FeedWait { call, request })
                }
                IoRequest::Locate(store, request) => {
                    (store.into(), Body::LocateRequest { call, request })
                }
                IoRequest::Sleep => continue,
            };
            cx.call(self.node, to, body);
        }
    }

    fn set_timer(&mut self, after: u64, cx: &mut SimContext) -> u64 {
        self.last_call += 1;
        cx.schedule_after(after, (self.timer)(self.last_call));
        self.last_call
    }

    /// Sometimes schedules a much later copy of a request, which may arrive after commit, rollback
    /// or GC. Returns true if the original is to be dropped.
    fn send_later(
        &mut self,
        store: StoreId,
        call: u64,
        request: &RequestCmd,
        cx: &mut SimContext,
    ) -> bool {
        if self.late_requests == LateRequests::None || !cx.net.faulty || !self.sim.once_in(5) {
            return false;
        }
        let drops_original = matches!(
            request,
            RequestCmd::Prewrite(_) | RequestCmd::Commit(_) | RequestCmd::Once(_)
        ) && self.sim.once_in(3);
        if drops_original || self.late_requests == LateRequests::Duplicated {
            let max_delay_ms = if self.sim.once_in(3) { 5_000 } else { 600 };
            let timer = self.set_timer(self.sim.random_below(max_delay_ms) * MS, cx);
            let copy = Body::KvRequest { call, request: Box::new(request.clone()) };
            self.delayed_requests.insert(timer, (store.into(), copy));
        }
        drops_original
    }

    /// Handles a timer: a request timeout, the end of a sleep, or a delayed request.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut SimContext) {
        if let Some((to, body)) = self.delayed_requests.remove(&call) {
            if !self.sim.is_stopped() {
                cx.send(self.node, to, LinkLane::Services, body);
            }
        } else if let Some(Wait { response, member }) = self.waits.remove(&call) {
            if member == Some(self.placement) {
                self.placement = cx.next_member(self.placement);
            }
            drop(response);
            self.poll(cx);
        }
    }

    /// Handles a response from a store or from placement.
    pub(crate) fn on_response(&mut self, body: Body, cx: &mut SimContext) {
        let (Body::PdResponse { call, .. }
        | Body::KvResponse { call, .. }
        | Body::StaleResponse { call, .. }
        | Body::LocateResponse { call, .. }
        | Body::FeedResponse { call, .. }) = body
        else {
            panic!("unexpected packet for a client: {body:?}");
        };
        let Some(Wait { response, member }) = self.waits.remove(&call) else { return };
        cx.note(format_args!("{} receives {body:?}", self.node));
        if let Body::PdResponse { reply, .. } = &body
            && member == Some(self.placement)
        {
            if let PdReply::NotLeader(Some(leader)) = reply {
                self.placement = *leader;
            } else if matches!(reply, PdReply::NotLeader(None) | PdReply::Refused(_)) {
                self.placement = cx.next_member(self.placement);
            }
        }
        // The task may have stopped waiting.
        let _ = response.send(body);
        self.poll(cx);
    }
}
