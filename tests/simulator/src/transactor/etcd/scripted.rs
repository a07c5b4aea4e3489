//! A gateway without faults or a workload, whose calls come from a script.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use quorate_budgets::ClientId;
use quorate_client::simulation::{self, TxnLimits};
use quorate_client::{ClientOptions, OnBehalf};
use quorate_etcd::core::context::Identity;
use quorate_etcd::core::gateway::Gateway;
use quorate_etcd::core::limits::Limits;
use quorate_etcd::pb;
use quorate_tests::etcd::{Failure, Reply, Request};

use super::mutants;
use crate::client::environment::SdkEnvironment;
use crate::client::load::{DEADLINE, Load};
use crate::cx::SimContext;
use crate::transactor::TxnClientDriver;

impl TxnClientDriver {
    /// Runs a gateway with the default options, until this client is stopped.
    pub(crate) fn start_gateway(&mut self, cx: &mut SimContext) -> Arc<Gateway> {
        let sim = self.host.sim.clone();
        let (environment, (spawner, tasks)) = (SdkEnvironment::new(&sim), mpsc::unbounded());
        environment.faults.lock().spawner = Some(spawner);
        environment.faults.lock().is_prompt = true;
        let sdk = simulation::client(environment, ClientOptions::default(), TxnLimits::default());
        let identity = Identity { cluster_id: 1, member_id: 1 };
        let gateway = Arc::new(Gateway::new(&sdk, identity, Limits::default()));
        let running = Arc::clone(&gateway);
        self.host.spawn(async move {
            let stopped = async {
                while !sim.is_stopped() {
                    sim.sleep(100).await;
                }
            };
            tokio::select! {
                biased;
                () = stopped => {}
                _ = running.run() => {}
                () = tasks.for_each_concurrent(None, |task| task) => {}
            }
        });
        self.host.poll(cx);
        gateway
    }

    /// Starts to offer `load` as one client of the gateway. Each put has a key of its own, because
    /// those of one key would wait in the gateway.
    pub(crate) fn offer(
        &mut self,
        gateway: &Arc<Gateway>,
        client: ClientId,
        load: Load,
        cx: &mut SimContext,
    ) {
        let (gateway, client) = (Arc::clone(gateway), OnBehalf::of(client));
        load.offer(&self.host, move |key, value| {
            let (gateway, io) = (Arc::clone(&gateway), gateway.context.io());
            let key = [&key[..], &io.random().to_be_bytes()].concat().into();
            let client = client.clone().waiting_until(io.now() + Duration::from_nanos(DEADLINE));
            async move {
                let put = pb::PutRequest { key, value, ..Default::default() };
                gateway.kv.put(put, &client).await.err().map(|error| error.to_string())
            }
        });
        self.host.poll(cx);
    }

    /// Starts a call, and returns the cell that receives its result.
    pub(crate) fn call_gateway(
        &mut self,
        gateway: &Arc<Gateway>,
        request: Request,
        cx: &mut SimContext,
    ) -> Rc<OnceCell<Result<Reply, Failure>>> {
        let result = Rc::new(OnceCell::new());
        let (gateway, cell, mutant) = (Arc::clone(gateway), Rc::clone(&result), cx.mutant);
        self.host.spawn(async move {
            let reply = mutants::call(&gateway, request, mutant).await;
            cell.get_or_init(|| reply);
        });
        self.host.poll(cx);
        result
    }
}
