//! Simulated transactional clients that speak TiKV's protocol. They run a bank workload, whose
//! total must stay constant, and a list workload ([`lists`]).
//!
//! A transaction has many fallible steps, so each client is a future ([`client`], [`lock`],
//! [`commit`], [`resolve`]). The simulator polls it when a request completes, and supplies its time
//! and randomness. Single-writer raw clients ([`owner`]) run in the same way.

mod client;
mod commit;
mod lists;
mod lock;
mod owner;
mod resolve;
mod routes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use quorate_proto::{NodeId, StoreId};
use quorate_wire::kvrpcpb::LockInfo;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use rand::rngs::SmallRng;

use self::client::TransactorClient;
pub(crate) use self::owner::OWNED;
use self::owner::Owner;
use super::agenda::MS;
use super::careless;
use super::chance::{LinkLane, happens, stream, within};
use super::cx::Cx;
use super::messages::{Body, PdReply, PdRequest, SimEvent};
use super::placement::MEMBERS;
use super::settings::SimSettings;
use crate::snapshot_isolation::Transaction;

/// First node id of transactional clients.
pub(crate) const TRANSACTORS: u64 = 350_000;

/// Timeout of one request.
const PATIENCE: u64 = 700 * MS;

/// An IO request from a client's future to the simulator.
enum Wish {
    Placement(Box<PdRequest>),
    Store(StoreId, Box<RequestCmd>),
    Sleep(u64),
}

/// The completion of a [`Wish`].
enum TransactorNews {
    Told(PdReply),
    Answer(Box<ResponseCmd>),
    /// A timeout, or the end of a sleep.
    Nothing,
}

/// The state shared between a client's future and the simulator.
struct Post {
    rng: SmallRng,
    now: u64,
    wishes: Vec<(u64, Wish)>,
    waits: BTreeSet<u64>,
    heard: BTreeMap<u64, TransactorNews>,
    next: u64,
    /// Whether the client should start no further transaction.
    stopped: bool,
    history: Vec<Transaction>,
    committed: u64,
    /// Transactions aborted by deadlock detection.
    deadlocks: u64,
    /// Commits at the timestamp that the client offered.
    offers_taken: u64,
    /// A violation that the client detected, such as a wrong total.
    broken: Option<String>,
}

/// Drives the future of one client and executes its IO.
pub(crate) struct Transactor {
    number: u64,
    placement: NodeId,
    /// The last call sent to placement.
    asked_placement: u64,
    post: Rc<RefCell<Post>>,
    /// Delayed or duplicated requests that have yet to be sent.
    late: BTreeMap<u64, (NodeId, Body)>,
    task: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The future's handle on [`Post`], and its only access to the simulator.
#[derive(Clone)]
struct TransactorPost(Rc<RefCell<Post>>);

impl TransactorPost {
    async fn wish(&self, wish: Wish) -> TransactorNews {
        let number = {
            let mut post = self.0.borrow_mut();
            post.next += 1;
            let number = post.next;
            post.wishes.push((number, wish));
            post.waits.insert(number);
            number
        };
        std::future::poll_fn(|_| match self.0.borrow_mut().heard.remove(&number) {
            Some(heard) => Poll::Ready(heard),
            None => Poll::Pending,
        })
        .await
    }

    async fn sleep(&self, ms: u64) {
        self.wish(Wish::Sleep(ms * MS)).await;
    }

    /// Fetches a timestamp from placement, retrying indefinitely.
    async fn timestamp(&self) -> u64 {
        self.timestamps(1).await
    }

    /// Fetches `count` consecutive timestamps and returns the first.
    async fn timestamps(&self, count: u8) -> u64 {
        loop {
            match self.wish(Wish::Placement(PdRequest::Timestamps(count).into())).await {
                TransactorNews::Told(PdReply::Timestamp(timestamp)) => return timestamp,
                TransactorNews::Told(_) | TransactorNews::Answer(_) | TransactorNews::Nothing => {
                    self.sleep(20).await
                }
            }
        }
    }

    fn now(&self) -> u64 {
        self.0.borrow().now
    }

    fn below(&self, end: u64) -> u64 {
        within(&mut self.0.borrow_mut().rng, (0, end - 1))
    }

    fn once_in(&self, times: u32) -> bool {
        happens(&mut self.0.borrow_mut().rng, 1.0 / f64::from(times))
    }
}

impl Transactor {
    pub(crate) fn new(number: u64, seed: u64, settings: &SimSettings) -> Self {
        let post = Post {
            rng: stream(seed, &format!("transactor {number}")),
            now: 0,
            wishes: Vec::new(),
            waits: BTreeSet::new(),
            heard: BTreeMap::new(),
            next: 0,
            stopped: false,
            history: Vec::new(),
            committed: 0,
            deadlocks: 0,
            offers_taken: 0,
            broken: None,
        };
        let post = Rc::new(RefCell::new(post));
        let client =
            TransactorClient::new(number, settings.accounts, TransactorPost(Rc::clone(&post)));
        let run = || -> Pin<Box<dyn Future<Output = ()>>> { Box::pin(client.run()) };
        let mut task = (number <= settings.transactors).then(run);
        if number <= settings.owners {
            task = Some(Box::pin(Owner::run(number, TransactorPost(Rc::clone(&post)))));
        }
        Self {
            number,
            placement: NodeId(MEMBERS + 1),
            asked_placement: 0,
            post,
            task,
            late: BTreeMap::new(),
        }
    }

    fn node(&self) -> NodeId {
        NodeId(TRANSACTORS + self.number)
    }

    /// Stops the client after its current transaction.
    pub(crate) fn stop(&self) {
        self.post.borrow_mut().stopped = true;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.task.is_none()
    }

    pub(crate) fn committed(&self) -> u64 {
        self.post.borrow().committed
    }

    pub(crate) fn offers_taken(&self) -> u64 {
        self.post.borrow().offers_taken
    }

    pub(crate) fn deadlocks(&self) -> u64 {
        self.post.borrow().deadlocks
    }

    pub(crate) fn history(&self) -> Vec<Transaction> {
        std::mem::take(&mut self.post.borrow_mut().history)
    }

    /// Reads all accounts once more, resolving any locks that other clients left.
    pub(crate) fn sweep(&mut self, accounts: u64, cx: &mut Cx) {
        let client =
            TransactorClient::new(self.number, accounts, TransactorPost(Rc::clone(&self.post)));
        self.task = Some(Box::pin(client.sweep()));
        self.go_on(cx);
    }

    /// Resolves the transactions of these locks, unless the client is busy.
    pub(crate) fn end_transactions(&mut self, locks: Vec<LockInfo>, cx: &mut Cx) {
        if self.task.is_none() {
            let client =
                TransactorClient::new(self.number, 0, TransactorPost(Rc::clone(&self.post)));
            self.task = Some(Box::pin(client.end_all(locks)));
            self.go_on(cx);
        }
    }

    /// Polls the client's future and executes the IO that it requested.
    pub(crate) fn go_on(&mut self, cx: &mut Cx) {
        self.post.borrow_mut().now = cx.now();
        if let Some(task) = &mut self.task
            && task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        {
            self.task = None;
        }
        if let Some(words) = self.post.borrow_mut().broken.take() {
            cx.checks.fail(|| words);
        }
        let wishes = std::mem::take(&mut self.post.borrow_mut().wishes);
        for (call, wish) in wishes {
            let (to, body, patience) = match wish {
                Wish::Placement(ask) => {
                    self.asked_placement = call;
                    (self.placement, Body::Ask { call, ask }, PATIENCE)
                }
                Wish::Store(store, mut asked) => {
                    careless::ask(&mut asked, cx);
                    if self.hold_back(store, call, &asked, cx) {
                        cx.after(PATIENCE, SimEvent::Transactor { client: self.number, call });
                        continue;
                    }
                    // A store holds a watch poll for a second.
                    let times = if matches!(*asked, RequestCmd::Watch(_)) { 3 } else { 1 };
                    (store.into(), Body::Asked { call, asked }, times * PATIENCE)
                }
                Wish::Sleep(time) => {
                    cx.after(time, SimEvent::Transactor { client: self.number, call });
                    continue;
                }
            };
            cx.send(self.node(), to, LinkLane::Services, body);
            cx.after(patience, SimEvent::Transactor { client: self.number, call });
        }
    }

    /// Sometimes schedules a much later duplicate of a request, which may arrive after commit,
    /// rollback or GC. Returns true if the original is to be dropped.
    fn hold_back(&mut self, store: StoreId, call: u64, asked: &RequestCmd, cx: &mut Cx) -> bool {
        let world = TransactorPost(Rc::clone(&self.post));
        if !cx.net.bad || !world.once_in(5) {
            return false;
        }
        let latest_ms = if world.once_in(3) { 5_000 } else { 600 };
        let copy = u64::MAX - call;
        self.late
            .insert(copy, (store.into(), Body::Asked { call, asked: Box::new(asked.clone()) }));
        cx.after(
            world.below(latest_ms) * MS,
            SimEvent::Transactor { client: self.number, call: copy },
        );
        matches!(asked, RequestCmd::Prewrite(_) | RequestCmd::Commit(_) | RequestCmd::Once(_))
            && world.once_in(3)
    }

    fn hear(&mut self, call: u64, heard: TransactorNews, cx: &mut Cx) {
        let waits = self.post.borrow_mut().waits.remove(&call);
        if waits {
            self.post.borrow_mut().heard.insert(call, heard);
            self.go_on(cx);
        }
    }

    /// Handles a timer: a request timeout, the end of a sleep, or a delayed duplicate.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut Cx) {
        if call == 0 {
            return self.go_on(cx);
        }
        if let Some((to, body)) = self.late.remove(&call) {
            if !self.post.borrow().stopped {
                cx.send(self.node(), to, LinkLane::Services, body);
            }
            return;
        }
        // Switch members only if it was a placement request that timed out.
        if self.asked_placement == call && self.post.borrow().waits.contains(&call) {
            self.placement = cx.next_member(self.placement);
        }
        self.hear(call, TransactorNews::Nothing, cx);
    }

    pub(crate) fn told(&mut self, call: u64, told: PdReply, cx: &mut Cx) {
        if let PdReply::NotLeader(hint) = &told {
            self.placement = hint.unwrap_or_else(|| cx.next_member(self.placement));
        }
        self.hear(call, TransactorNews::Told(told), cx);
    }

    /// Handles a store's response. `None` means that the store is down.
    pub(crate) fn answered(&mut self, call: u64, answer: Option<Box<ResponseCmd>>, cx: &mut Cx) {
        self.hear(call, answer.map_or(TransactorNews::Nothing, TransactorNews::Answer), cx);
    }
}
