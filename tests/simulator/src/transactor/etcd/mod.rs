//! Runs the etcd [`Workload`] on several gateway cores, each with its own SDK client and faults.

mod mutants;
mod process;
mod requests;
mod scripted;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, join_all, select};
use futures::{FutureExt as _, StreamExt as _};
use quorate_client::Timestamp;
use quorate_etcd::core::layout::{self, StoredKey};
use quorate_etcd::core::record::Record;
use quorate_etcd::core::revision::{Revisions, Spacing};
use quorate_etcd::pb::{KeyValue, WatchRequest};
use quorate_tests::etcd::{
    self, Activity, Coverage, Endpoints, Failure, History, Log, Reply, Request, WatchResponses,
    Workload,
};
use quorate_tests::snapshot_isolation::Version;

use self::process::GatewayProcess;
use crate::client::host::SimHandle;
use crate::mutant::Mutant;
use crate::settings::SimSettings;

const GATEWAYS: u64 = 3;
/// After the last fault, all activities must resume, and then all leases expire, within this time.
const RECOVERY_MS: u64 = 45_000;

/// The result of a finished workload.
pub(crate) struct EtcdRun {
    history: History,
    revisions: Revisions,
    end: i64,
}

impl EtcdRun {
    /// Checks the history against the versions that the stores have committed.
    pub(crate) fn check(&self, versions: &BTreeSet<Version>) -> Result<Coverage, String> {
        let changes = versions.iter().cloned().filter_map(|version| {
            let StoredKey::Data(key) = layout::parse(&version.key.into())? else { return None };
            let mod_revision = self.revisions.revision(Timestamp::from_u64(version.commit_ts));
            let Some(value) = version.value else {
                return Some(KeyValue { key, mod_revision, ..KeyValue::default() });
            };
            let record = Record::decode(value.into()).expect("gateways write valid records");
            Some(record.into_key_value(key, mod_revision))
        });
        etcd::check(&self.history, &Log::new(changes, self.end))
    }
}

pub(super) async fn run(settings: SimSettings, mutant: Option<Mutant>, sim: SimHandle) {
    let is_fine = settings.fine_revisions || mutant == Some(Mutant::BlocksKnownOnlyBySize);
    let spacing = if is_fine { Spacing::Fine } else { Spacing::Default };
    let new_process = |id| GatewayProcess::new(id, settings.prompt_gateways, spacing, sim.clone());
    let gateways: Arc<[GatewayProcess]> = (1..=GATEWAYS).map(new_process).collect();
    let workload =
        Workload::new(SimEndpoints { gateways: Arc::clone(&gateways), mutant, sim: sim.clone() });
    let clients = async {
        let end = workload.run().await;
        let has_gc = settings.retention_ms > 0;
        let history = History { has_gc, ..std::mem::take(&mut *workload.history.lock()) };
        let revisions = gateways[0].revisions().await;
        sim.state().etcd = Some(EtcdRun { history, revisions, end });
    };
    let supervisor = async {
        while !sim.is_stopped() {
            sim.sleep(100).await;
        }
        let stop = async {
            workload.progress(&Activity::ALL).await;
            workload.write_through_each_gateway().await;
            workload.stop();
        };
        let deadline = sim.sleep(RECOVERY_MS).map(|()| {
            sim.fail(format!("etcd's API did not recover: {}", workload.describe()));
        });
        futures::join!(stop, deadline);
    };
    let background =
        async { futures::join!(supervisor, join_all(gateways.iter().map(GatewayProcess::run))) };
    select(pin!(clients), pin!(background)).await;
}

struct SimEndpoints {
    gateways: Arc<[GatewayProcess]>,
    mutant: Option<Mutant>,
    sim: SimHandle,
}

impl Endpoints for SimEndpoints {
    fn count(&self) -> usize {
        self.gateways.len()
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.sim.now())
    }

    fn random_below(&self, end: u64) -> u64 {
        self.sim.random_below(end)
    }

    fn sleep(&self, ms: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.sim.sleep(ms))
    }

    fn call(&self, gateway: usize, request: Request) -> BoxFuture<'_, Result<Reply, Failure>> {
        let ((mut sender, reply), mutant) = (oneshot::channel(), self.mutant);
        self.gateways[gateway].spawn(|gateway| async move {
            let call = mutants::call(&gateway, request, mutant);
            let result = tokio::select! {
                biased;
                () = sender.cancellation() => return,
                result = call => result,
            };
            let _ = sender.send(result);
        });
        Box::pin(
            reply.map(|it| it.unwrap_or(Err(Failure::Unknown("the gateway is down".to_owned())))),
        )
    }

    fn watch(
        &self,
        gateway: usize,
        requests: mpsc::UnboundedReceiver<WatchRequest>,
    ) -> WatchResponses {
        let ((sender, responses), mutant) = (mpsc::unbounded(), self.mutant);
        // A slow connection makes its watches fall behind the gateway's buffer.
        let (sim, is_slow) = (self.sim.clone(), self.sim.once_in(4));
        self.gateways[gateway].spawn(|gateway| async move {
            let requests = requests.map(move |request| Ok(mutants::alter_watch(request, mutant)));
            let watches = &gateway.watches;
            let Ok(mut responses) = watches.open(requests, false, &watches.budget) else { return };
            while let Some(Ok(mut response)) = responses.next().await {
                if is_slow {
                    sim.sleep(sim.random_below(400)).await;
                }
                mutants::alter_progress(&gateway, &mut response, mutant).await;
                if sender.unbounded_send(Ok(response)).is_err() {
                    return;
                }
            }
        });
        responses.boxed()
    }
}
