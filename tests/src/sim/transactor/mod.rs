//! Simulated transactional clients that speak TiKV's protocol. They run a bank workload, whose
//! total must stay constant, and a list workload ([`lists`]).
//!
//! A transaction has many fallible steps, so each client is a future ([`client`], [`lock`],
//! [`commit`], [`resolve`]). The simulator polls it when a request completes, and supplies its time
//! and randomness. Single-writer raw clients ([`single_writer`]) and the consumer of the
//! [`change_feed`] run in the same way.

mod change_feed;
mod client;
mod commit;
mod lists;
mod lock;
mod resolve;
mod routes;
mod single_writer;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use quorate_proto::wire::change_feed::{ReadRequest, read_response::Result as ReadResult};
use quorate_proto::{NodeId, StoreId};
use quorate_wire::kvrpcpb::LockInfo;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rand::rngs::SmallRng;

use self::client::TxnClient;
pub(crate) use self::single_writer::SINGLE_WRITER_MARKER;
use self::single_writer::SingleWriter;
use super::api_mutants;
use super::cx::SimContext;
use super::event_queue::MS;
use super::feed_checker::FeedLog;
use super::messages::{Body, PdReply, PdRequest, SimEvent};
use super::mutant::Mutant;
use super::placement::MEMBER_ID_BASE;
use super::random::{LinkLane, happens, random_in, stream};
use super::settings::SimSettings;
use crate::snapshot_isolation::Transaction;

/// First node id of transactional clients.
pub(crate) const FIRST_TXN_CLIENT: u64 = 350_000;

/// Timeout of one request.
const REQUEST_TIMEOUT: u64 = 700 * MS;

/// An IO request from a client's future to the simulator.
enum IoRequest {
    Placement(Box<PdRequest>),
    Store(StoreId, Box<RequestCmd>),
    Feed(Box<ReadRequest>),
    Sleep(u64),
}

/// The completion of an [`IoRequest`].
enum IoResult {
    PlacementReply(PdReply),
    StoreResponse(Box<ResponseCmd>),
    Feed(Box<ReadResult>),
    /// A timeout, or the end of a sleep.
    Elapsed,
}

/// The state shared between a client's future and the simulator.
struct SharedState {
    rng: SmallRng,
    now: u64,
    io_requests: Vec<(u64, IoRequest)>,
    /// The numbers of the IO requests that have not completed.
    waits: BTreeSet<u64>,
    completed: BTreeMap<u64, IoResult>,
    next: u64,
    /// Whether the client should start no further transaction.
    stopped: bool,
    history: Vec<Transaction>,
    feeds: Vec<FeedLog>,
    committed: u64,
    /// Transactions aborted by deadlock detection.
    deadlocks: u64,
    /// One-phase commits that used the commit timestamp proposed by the client.
    client_commit_ts_used: u64,
    /// A violation that the client detected, such as a wrong total.
    violation: Option<String>,
}

/// Drives the future of one client and executes its IO.
pub(crate) struct TxnClientDriver {
    number: u64,
    placement: NodeId,
    /// The last call sent to placement.
    last_placement_call: u64,
    shared: Rc<RefCell<SharedState>>,
    /// Delayed or duplicated requests that have yet to be sent.
    delayed_requests: BTreeMap<u64, (NodeId, Body)>,
    task: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The future's handle on [`SharedState`], and its only access to the simulator.
#[derive(Clone)]
struct SimHandle(Rc<RefCell<SharedState>>);

impl SimHandle {
    async fn io(&self, io: IoRequest) -> IoResult {
        let number = {
            let mut shared = self.0.borrow_mut();
            shared.next += 1;
            let number = shared.next;
            shared.io_requests.push((number, io));
            shared.waits.insert(number);
            number
        };
        std::future::poll_fn(|_| match self.0.borrow_mut().completed.remove(&number) {
            Some(completed) => Poll::Ready(completed),
            None => Poll::Pending,
        })
        .await
    }

    async fn sleep(&self, ms: u64) {
        self.io(IoRequest::Sleep(ms * MS)).await;
    }

    /// Fetches a timestamp from placement, retrying indefinitely.
    async fn timestamp(&self) -> u64 {
        self.timestamps(1).await
    }

    /// Fetches `count` consecutive timestamps and returns the first.
    async fn timestamps(&self, count: u8) -> u64 {
        loop {
            match self.io(IoRequest::Placement(PdRequest::Timestamps(count).into())).await {
                IoResult::PlacementReply(PdReply::Timestamp(timestamp)) => return timestamp,
                _ => self.sleep(20).await,
            }
        }
    }

    fn now(&self) -> u64 {
        self.0.borrow().now
    }

    /// Returns a random number below `end`.
    fn random_below(&self, end: u64) -> u64 {
        random_in(&mut self.0.borrow_mut().rng, (0, end - 1))
    }

    /// Returns true with probability 1 / `times`.
    fn once_in(&self, times: u32) -> bool {
        happens(&mut self.0.borrow_mut().rng, 1.0 / f64::from(times))
    }
}

impl TxnClientDriver {
    pub(crate) fn new(
        number: u64,
        seed: u64,
        settings: &SimSettings,
        mutant: Option<Mutant>,
    ) -> Self {
        let shared = SharedState {
            rng: stream(seed, &format!("transactor {number}")),
            now: 0,
            io_requests: Vec::new(),
            waits: BTreeSet::new(),
            completed: BTreeMap::new(),
            next: 0,
            stopped: false,
            history: Vec::new(),
            feeds: Vec::new(),
            committed: 0,
            deadlocks: 0,
            client_commit_ts_used: 0,
            violation: None,
        };
        let shared = Rc::new(RefCell::new(shared));
        let client = TxnClient::new(number, settings.accounts, SimHandle(Rc::clone(&shared)));
        let mut task: Option<Pin<Box<dyn Future<Output = ()>>>> = None;
        if number <= settings.txn_clients {
            task = Some(Box::pin(client.run()));
        } else if settings.change_feed && number == settings.txn_clients + 1 {
            task = Some(Box::pin(client.follow_feed(mutant)));
        } else if number <= settings.single_writers {
            task = Some(Box::pin(SingleWriter::run(number, SimHandle(Rc::clone(&shared)))));
        }
        Self {
            number,
            placement: NodeId(MEMBER_ID_BASE + 1),
            last_placement_call: 0,
            shared,
            task,
            delayed_requests: BTreeMap::new(),
        }
    }

    fn node(&self) -> NodeId {
        NodeId(FIRST_TXN_CLIENT + self.number)
    }

    /// Stops the client after its current transaction.
    pub(crate) fn stop(&self) {
        self.shared.borrow_mut().stopped = true;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.task.is_none()
    }

    pub(crate) fn committed(&self) -> u64 {
        self.shared.borrow().committed
    }

    pub(crate) fn client_commit_ts_used(&self) -> u64 {
        self.shared.borrow().client_commit_ts_used
    }

    pub(crate) fn deadlocks(&self) -> u64 {
        self.shared.borrow().deadlocks
    }

    pub(crate) fn feed_changes(&self) -> u64 {
        self.shared.borrow().feeds.iter().map(|feed| feed.changes.len() as u64).sum()
    }

    pub(crate) fn take_feeds(&self) -> Vec<FeedLog> {
        std::mem::take(&mut self.shared.borrow_mut().feeds)
    }

    pub(crate) fn history(&self) -> Vec<Transaction> {
        std::mem::take(&mut self.shared.borrow_mut().history)
    }

    /// Reads all accounts once more, resolving any locks that other clients left.
    pub(crate) fn sweep(&mut self, accounts: u64, cx: &mut SimContext) {
        let client = TxnClient::new(self.number, accounts, SimHandle(Rc::clone(&self.shared)));
        self.task = Some(Box::pin(client.sweep()));
        self.poll(cx);
    }

    /// Resolves the transactions of these locks, unless the client is busy.
    pub(crate) fn end_transactions(&mut self, locks: Vec<LockInfo>, cx: &mut SimContext) {
        if self.task.is_none() {
            let client = TxnClient::new(self.number, 0, SimHandle(Rc::clone(&self.shared)));
            self.task = Some(Box::pin(client.end_all(locks)));
            self.poll(cx);
        }
    }

    /// Polls the client's future and executes the IO that it requested.
    pub(crate) fn poll(&mut self, cx: &mut SimContext) {
        self.shared.borrow_mut().now = cx.now();
        if let Some(task) = &mut self.task
            && task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            self.task = None;
        }
        if let Some(message) = self.shared.borrow_mut().violation.take() {
            cx.checks.fail(|| message);
        }
        let io_requests = std::mem::take(&mut self.shared.borrow_mut().io_requests);
        for (call, io) in io_requests {
            let (to, body, timeout) = match io {
                IoRequest::Placement(req) => {
                    self.last_placement_call = call;
                    (self.placement, Body::PdRequest { call, request: req }, REQUEST_TIMEOUT)
                }
                IoRequest::Store(store, mut request) => {
                    api_mutants::mutate_request(&mut request, cx);
                    if self.duplicate_later(store, call, &request, cx) {
                        cx.schedule_after(
                            REQUEST_TIMEOUT,
                            SimEvent::TxnClient { client: self.number, call },
                        );
                        continue;
                    }
                    // A store holds a watch poll for a second, so the poll needs a longer timeout.
                    let times = if matches!(*request, RequestCmd::Watch(_)) { 3 } else { 1 };
                    (store.into(), Body::KvRequest { call, request }, times * REQUEST_TIMEOUT)
                }
                IoRequest::Feed(request) => {
                    (NodeId(request.store_id), Body::FeedRequest { call, request }, REQUEST_TIMEOUT)
                }
                IoRequest::Sleep(time) => {
                    cx.schedule_after(time, SimEvent::TxnClient { client: self.number, call });
                    continue;
                }
            };
            cx.send(self.node(), to, LinkLane::Services, body);
            cx.schedule_after(timeout, SimEvent::TxnClient { client: self.number, call });
        }
    }

    /// Sometimes schedules a much later duplicate of a request, which may arrive after commit,
    /// rollback or GC. Returns true if the original is to be dropped.
    fn duplicate_later(
        &mut self,
        store: StoreId,
        call: u64,
        request: &RequestCmd,
        cx: &mut SimContext,
    ) -> bool {
        let sim = SimHandle(Rc::clone(&self.shared));
        if !cx.net.faulty || !sim.once_in(5) {
            return false;
        }
        let max_delay_ms = if sim.once_in(3) { 5_000 } else { 600 };
        let copy = u64::MAX - call;
        self.delayed_requests.insert(
            copy,
            (store.into(), Body::KvRequest { call, request: Box::new(request.clone()) }),
        );
        cx.schedule_after(
            sim.random_below(max_delay_ms) * MS,
            SimEvent::TxnClient { client: self.number, call: copy },
        );
        matches!(request, RequestCmd::Prewrite(_) | RequestCmd::Commit(_) | RequestCmd::Once(_))
            && sim.once_in(3)
    }

    fn complete(&mut self, call: u64, completed: IoResult, cx: &mut SimContext) {
        let waits = self.shared.borrow_mut().waits.remove(&call);
        if waits {
            self.shared.borrow_mut().completed.insert(call, completed);
            self.poll(cx);
        }
    }

    /// Handles a timer: a request timeout, the end of a sleep, or a delayed duplicate.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut SimContext) {
        if call == 0 {
            return self.poll(cx);
        }
        if let Some((to, body)) = self.delayed_requests.remove(&call) {
            if !self.shared.borrow().stopped {
                cx.send(self.node(), to, LinkLane::Services, body);
            }
            return;
        }
        // Switch members only if it was a placement request that timed out.
        if self.last_placement_call == call && self.shared.borrow().waits.contains(&call) {
            self.placement = cx.next_member(self.placement);
        }
        self.complete(call, IoResult::Elapsed, cx);
    }

    pub(crate) fn placement_reply(
        &mut self,
        call: u64,
        placement_reply: PdReply,
        cx: &mut SimContext,
    ) {
        if let PdReply::NotLeader(hint) = &placement_reply {
            self.placement = hint.unwrap_or_else(|| cx.next_member(self.placement));
        }
        self.complete(call, IoResult::PlacementReply(placement_reply), cx);
    }

    pub(crate) fn on_feed_response(
        &mut self,
        call: u64,
        result: Box<ReadResult>,
        cx: &mut SimContext,
    ) {
        self.complete(call, IoResult::Feed(result), cx);
    }

    /// Handles a store's response. `None` means that the store is down.
    pub(crate) fn on_response(
        &mut self,
        call: u64,
        response: Option<Box<ResponseCmd>>,
        cx: &mut SimContext,
    ) {
        self.complete(call, response.map_or(IoResult::Elapsed, IoResult::StoreResponse), cx);
    }
}
