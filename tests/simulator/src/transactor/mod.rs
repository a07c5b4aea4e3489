//! Clients that run as one long task: the transactional [`workload`] on the SDK ([`sdk`]) and on a
//! model of TiKV's Go client ([`go`]), raw [`single_writer`]s, the consumer of the
//! [`change_feed`], and the [`etcd`] gateways with their clients.

mod change_feed;
mod etcd;
mod go;
mod hot_keys;
pub(crate) mod probes;
mod sdk;
mod serializable;
mod single_writer;
mod starvation;
mod workload;

use std::cell::Cell;
use std::rc::Rc;

use quorate_proto::NodeId;
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_tests::change_feed::FeedLog;
use quorate_tests::snapshot_isolation::Transaction;

use self::change_feed::FeedConsumer;
pub(crate) use self::etcd::EtcdRun;
use self::go::GoClient;
pub(crate) use self::single_writer::SINGLE_WRITER_MARKER;
use self::single_writer::SingleWriter;
pub(crate) use self::workload::all_keys;
use super::client::environment::SdkEnvironment;
use super::client::host::{ClientHost, LateRequests};
use super::cx::SimContext;
use super::messages::{Body, SimEvent};
use super::mutant::Mutant;
use super::random::stream;
use super::settings::SimSettings;

/// First node id of transactional clients.
pub(crate) const FIRST_TXN_CLIENT: u64 = 350_000;

/// One client and its workload.
pub(crate) struct TxnClientDriver {
    host: ClientHost,
    is_busy: Rc<Cell<bool>>,
}

impl TxnClientDriver {
    pub(crate) fn new(
        number: u64,
        seed: u64,
        settings: &SimSettings,
        mutant: Option<Mutant>,
    ) -> Self {
        let is_serializable = settings.serializable && number <= settings.txn_clients;
        let runs_gateways = settings.etcd && number == 1;
        let runs_sdk_transactions =
            is_serializable || runs_gateways || (2..=settings.txn_clients).contains(&number);
        let host = ClientHost::new(
            NodeId(FIRST_TXN_CLIENT + number),
            stream(seed, &format!("transactor {number}")),
            match runs_sdk_transactions {
                true if settings.prompt_gateways => LateRequests::None,
                true => LateRequests::Delayed,
                false => LateRequests::Duplicated,
            },
            move |call| SimEvent::TxnClient { client: number, call },
        );
        let sim = host.sim.clone();
        let driver = Self { host, is_busy: Rc::default() };
        if runs_gateways {
            driver.start(etcd::run(settings.clone(), mutant, sim));
        } else if settings.hot_keys && number == settings.txn_clients {
            driver.start(hot_keys::run(sim));
        } else if settings.slow_scans && number == settings.txn_clients {
            driver.start(starvation::run(sim));
        } else if is_serializable {
            driver.start(serializable::run(number, settings.accounts, mutant, sim));
        } else if runs_sdk_transactions {
            driver.start(sdk::run(number, settings.accounts, sim));
        } else if number <= settings.txn_clients {
            driver.start(GoClient::new(settings.accounts, sim).run());
        } else if settings.change_feed && number == settings.txn_clients + 1 {
            driver.start(FeedConsumer::new(sim).run(mutant));
        } else if number <= settings.single_writers {
            driver.start(SingleWriter::run(number, sim));
        }
        driver
    }

    fn start(&self, workload: impl Future<Output = ()> + 'static) {
        let is_busy = Rc::clone(&self.is_busy);
        is_busy.set(true);
        self.host.spawn(async move {
            workload.await;
            is_busy.set(false);
        });
    }

    /// Starts the [`probes`] on a client that has no other workload.
    pub(crate) fn start_probes(&mut self, waiting: &probes::Waiting, cx: &mut SimContext) {
        self.start(probes::run(self.host.sim.clone(), Rc::clone(waiting)));
        self.host.poll(cx);
    }

    /// Stops the client after its current transaction.
    pub(crate) fn stop(&self) {
        self.host.sim.state().stopped = true;
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.is_busy.get()
    }

    pub(crate) fn committed(&self) -> u64 {
        self.host.sim.state().committed
    }

    pub(crate) fn client_commit_ts_used(&self) -> u64 {
        self.host.sim.state().client_commit_ts_used
    }

    pub(crate) fn deadlocks(&self) -> u64 {
        self.host.sim.state().deadlocks
    }

    pub(crate) fn feed_changes(&self) -> u64 {
        self.host.sim.state().feeds.iter().map(|feed| feed.changes.len() as u64).sum()
    }

    pub(crate) fn take_feeds(&self) -> Vec<FeedLog> {
        std::mem::take(&mut self.host.sim.state().feeds)
    }

    pub(crate) fn take_etcd_run(&self) -> Option<EtcdRun> {
        self.host.sim.state().etcd.take()
    }

    pub(crate) fn history(&self) -> Vec<Transaction> {
        std::mem::take(&mut self.host.sim.state().history)
    }

    /// Reads all accounts once more, resolving any locks that other clients left.
    pub(crate) fn sweep(&mut self, accounts: u64, cx: &mut SimContext) {
        self.start(GoClient::new(accounts, self.host.sim.clone()).sweep());
        self.host.poll(cx);
    }

    /// Ends the transactions of these locks as a store does, unless the client is busy.
    pub(crate) fn end_transactions(&mut self, mut locks: Vec<LockInfo>, cx: &mut SimContext) {
        if cx.has_mutant(Mutant::AsyncLocksOrphaned) {
            locks.iter_mut().for_each(|lock| lock.use_async_commit = false);
        }
        if self.is_idle() {
            let sdk = SdkEnvironment::new(&self.host.sim).client();
            // After a failure, the store finds the locks again.
            self.start(async move { drop(sdk.end_transactions(locks).await) });
            self.host.poll(cx);
        }
    }

    /// Handles a timer. Call 0 starts the workload.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut SimContext) {
        if call == 0 { self.host.poll(cx) } else { self.host.wake(call, cx) }
    }

    pub(crate) fn on_response(&mut self, body: Body, cx: &mut SimContext) {
        self.host.on_response(body, cx);
    }
}
