//! A gateway process and its faults. One future polls all of its tasks, so a pause stops polling
//! that future, and a crash drops it.

use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::select;
use parking_lot::Mutex;
use quorate_etcd::core::context::Identity;
use quorate_etcd::core::gateway::Gateway;
use quorate_etcd::core::limits::Limits;
use quorate_etcd::core::revision::{Revisions, Spacing};
use quorate_proto::StoreId;

use crate::client::environment::SdkEnvironment;
use crate::client::host::SimHandle;

/// The longest pause or loss of links, which exceeds the TTL of every lease.
const MAX_OUTAGE_MS: u64 = 4_000;

pub(super) struct GatewayProcess {
    id: u64,
    is_prompt: bool,
    spacing: Spacing,
    sim: SimHandle,
    running: Mutex<Option<Arc<Gateway>>>,
}

impl GatewayProcess {
    pub(super) fn new(id: u64, is_prompt: bool, spacing: Spacing, sim: SimHandle) -> Self {
        Self { id, is_prompt, spacing, sim, running: Mutex::default() }
    }

    /// Runs a task in the process, or drops it if the process is down.
    pub(super) fn spawn<F>(&self, task: impl FnOnce(Arc<Gateway>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if let Some(gateway) = &*self.running.lock() {
            gateway.context.io().spawn(task(Arc::clone(gateway)));
        }
    }

    /// Waits until the gateway serves, and returns its numbering of revisions.
    pub(super) async fn revisions(&self) -> Revisions {
        loop {
            if let Some(Ok(revisions)) =
                self.running.lock().as_ref().map(|it| it.context.revisions())
            {
                return revisions;
            }
            self.sim.sleep(100).await;
        }
    }

    /// Runs and restarts the gateway. Its faults end when the clients are told to stop.
    pub(super) async fn run(&self) {
        loop {
            self.run_until_crash().await;
            *self.running.lock() = None;
            self.sim.count("gateway crashes");
            self.sim.sleep(self.sim.random_below(1_500)).await;
        }
    }

    async fn run_until_crash(&self) {
        let (sim, environment) = (&self.sim, SdkEnvironment::new(&self.sim));
        let (spawner, tasks) = mpsc::unbounded();
        environment.faults.lock().spawner = Some(spawner);
        environment.faults.lock().is_prompt = self.is_prompt;
        // With small buffers, most resumed watches need several windows of a catch-up feed.
        let ring_bytes = if sim.once_in(2) { 2_000 } else { 1 << 20 };
        let identity = Identity { cluster_id: 1, member_id: self.id };
        let limits = Limits { ring_bytes, feed_bytes: 32 * ring_bytes, ..Limits::default() };
        let gateway = Gateway::new(&environment.client(), identity, limits);
        *self.running.lock() = Some(Arc::new(gateway.with_spacing(self.spacing)));
        self.spawn(|gateway| async move { gateway.run().await });

        let mut process = tasks.for_each_concurrent(None, |task| task);
        let mut counted = 0;
        loop {
            select(&mut process, pin!(sim.sleep(sim.random_below(12_000)))).await;
            let chained = self.running.lock().as_ref().map_or(0, |it| it.kv.chained_total());
            (std::mem::replace(&mut counted, chained)..chained)
                .for_each(|_| sim.count("chained transactions"));
            if sim.is_stopped() {
                continue;
            }
            let outage = pin!(sim.sleep(sim.random_below(MAX_OUTAGE_MS)));
            match sim.random_below(4) {
                0 => {
                    sim.count("gateway pauses");
                    outage.await;
                }
                1 => {
                    environment.faults.lock().pinned_to = Some(StoreId(1 + sim.random_below(3)));
                    select(&mut process, outage).await;
                    environment.faults.lock().pinned_to = None;
                }
                _ => {
                    // Crash between two requests, which are often steps of one commit.
                    let crash = environment.crash_after(sim.random_below(20));
                    select(&mut process, select(crash, outage)).await;
                    return;
                }
            }
        }
    }
}
