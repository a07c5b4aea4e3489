//! The gRPC service through which `quorate recover` lists a store's replicas and recovers regions
//! that have lost their quorum.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_consensus::shell::{Node, clock};
use quorate_engine::{Engine, EngineError};
use quorate_proto::limits::MAX_RECOVERY_BYTES;
use quorate_proto::wire::recovery::store_recovery_server::{StoreRecovery, StoreRecoveryServer};
use quorate_proto::wire::recovery::{
    FenceRequest, RecoveryDone, RecoveryOrder, StoreSurvey, SurveyRequest,
};
use tonic::{Request, Response, Status};

use crate::core::replica::unsafe_recovery::{RecoveryOrderError, survey};
use crate::core::state::placement_time::PlacementTime;
use crate::core::{RegionDirectory, SharedApplier};
use crate::shell::cluster::Joiner;
use crate::shell::cluster::addresses::AddressBook;
use crate::shell::in_flight::token::RequestToken;
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::identity::StoreIdentity;
use crate::shell::tasks::driver::AgentDriver;

/// Serves the calls of an unsafe recovery. `survey` lists the replicas. `fence` makes the store
/// ignore the lost stores, and any placement group that predates the recovery (its largest
/// allocated id is below `id_floor`). `recover` replaces replicas that have no quorum with new
/// regions.
#[derive(Clone)]
pub(crate) struct StoreRecoveryService {
    identity: StoreIdentity,
    engine: Arc<dyn Engine>,
    directory: Arc<RegionDirectory>,
    /// `None` while the store waits for the floor.
    replicas: Option<RunningReplicas>,
    addresses: Arc<AddressBook>,
    time: Arc<PlacementTime>,
    fatal: FatalErrors,
}

/// The components that only `recover` needs.
#[derive(Clone)]
struct RunningReplicas {
    applier: Arc<SharedApplier>,
    node: Arc<Node<RequestToken>>,
}

impl StoreRecoveryService {
    /// Creates the service of a store whose Raft groups run.
    pub(crate) fn new(
        store: &AgentDriver,
        applier: Arc<SharedApplier>,
        time: &Arc<PlacementTime>,
    ) -> Self {
        let directory = Arc::clone(applier.lock().directory());
        let replicas = Some(RunningReplicas { applier, node: Arc::clone(&store.node) });
        let service =
            Self::without_raft(&store.joiner, &store.identity, directory, time, &store.fatal);
        Self { replicas, ..service }
    }

    /// Creates a service that only surveys and fences, which is enough to rebuild placement.
    pub(crate) fn without_raft(
        joiner: &Joiner,
        identity: &StoreIdentity,
        directory: Arc<RegionDirectory>,
        time: &Arc<PlacementTime>,
        fatal: &FatalErrors,
    ) -> Self {
        Self {
            identity: identity.clone(),
            engine: Arc::clone(&joiner.engine),
            directory,
            replicas: None,
            addresses: Arc::clone(&joiner.addresses),
            time: Arc::clone(time),
            fatal: fatal.clone(),
        }
    }

    /// Durably keeps the local replicas disputed that placement has listed so far. Blocks.
    fn keep_disputes(&self) -> Result<(), EngineError> {
        let locals = self.directory.all().into_iter();
        let ranges = locals.filter_map(|local| Some(local.state().region()?.range.clone()));
        self.directory.disputes().keep_unlisted(&ranges.collect());
        self.directory.disputes().persist(self.engine.as_ref())
    }

    pub(crate) fn server(&self) -> StoreRecoveryServer<Self> {
        StoreRecoveryServer::new(self.clone()).max_decoding_message_size(MAX_RECOVERY_BYTES)
    }

    /// Runs `work` on a blocking thread. It continues even if the caller disconnects.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let this = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&this)).await;
        let result = result.inspect_err(|error| self.fatal.report_panic(error));
        result.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }

    fn check_cluster(&self, theirs: u64) -> Result<(), Status> {
        let ours = self.identity.cluster_id;
        let message = || format!("this store belongs to cluster {ours}, not to {theirs}");
        if ours == theirs { Ok(()) } else { Err(Status::failed_precondition(message())) }
    }

    /// Stops the store after a write failed partway. The next start completes the operation.
    fn stop(&self, error: EngineError) -> Status {
        let status = Status::internal(error.to_string());
        self.fatal.report(error.into());
        status
    }

    fn collect_survey(&self) -> Result<StoreSurvey, EngineError> {
        let mut store_survey = survey(self.engine.snapshot().as_ref(), &self.directory)?;
        (store_survey.cluster_id, store_survey.data_id) =
            (self.identity.cluster_id, self.identity.data_id);
        // The wall clock may be wrong, so use it only if placement has never responded.
        let estimate_ms = Some(self.time.upper_bound_at(clock::now())).filter(|ms| *ms > 0);
        store_survey.time_ms = store_survey.time_ms.max(estimate_ms.unwrap_or_else(clock::wall_ms));
        store_survey.roles = crate::shell::process::roles::load(self.engine.as_ref())?;
        store_survey.hears_placement = self.addresses.placement_connected.load(Ordering::Relaxed);
        self.addresses.cluster.fill_survey(&mut store_survey);
        Ok(store_survey)
    }
}

#[tonic::async_trait]
impl StoreRecovery for StoreRecoveryService {
    async fn survey(&self, _: Request<SurveyRequest>) -> Result<Response<StoreSurvey>, Status> {
        self.blocking(|this| {
            this.collect_survey().map_err(|error| Status::internal(error.to_string()))
        })
        .await
    }

    async fn fence(
        &self,
        request: Request<FenceRequest>,
    ) -> Result<Response<RecoveryDone>, Status> {
        let FenceRequest { cluster_id, lost, id_floor } = request.into_inner();
        self.check_cluster(cluster_id)?;
        if lost.contains(&self.identity.store.0) {
            return Err(Status::failed_precondition(format!(
                "{} is alive, but the request lists it as lost",
                self.identity.store
            )));
        }
        self.blocking(move |this| {
            // Only a rebuild of placement sets a floor.
            if id_floor > 0 {
                this.keep_disputes().map_err(|error| this.stop(error))?;
            }
            this.addresses.cluster.fence(&lost, id_floor).map_err(|error| this.stop(error))?;
            tracing::warn!(?lost, id_floor, "fenced the lost stores for an unsafe recovery");
            Ok(RecoveryDone {})
        })
        .await
    }

    async fn recover(
        &self,
        request: Request<RecoveryOrder>,
    ) -> Result<Response<RecoveryDone>, Status> {
        let order = request.into_inner();
        self.check_cluster(order.cluster_id)?;
        let Some(RunningReplicas { applier, node }) = self.replicas.clone() else {
            return Err(Status::unavailable("this store waits for placement; try again"));
        };
        self.blocking(move |this| {
            let groups = applier.lock().execute_recovery(order).map_err(|error| match error {
                RecoveryOrderError::Changed(_) => Status::failed_precondition(error.to_string()),
                RecoveryOrderError::Invalid(_) => Status::invalid_argument(error.to_string()),
                RecoveryOrderError::Engine(error) => this.stop(error),
            })?;
            for (region, peer) in groups.retired {
                node.destroy(region, peer);
            }
            for group in groups.created {
                tracing::warn!(region = %group.group, "starting a recovered region on this store");
                node.create(group);
            }
            Ok(RecoveryDone {})
        })
        .await
    }
}
