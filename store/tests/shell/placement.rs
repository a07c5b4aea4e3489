//! A fake single-member placement that keeps its state in memory and supports one store.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::metapb;
use quorate_proto::wire::pdpb;
use quorate_proto::wire::pdpb::pd_server::{Pd, PdServer};
use quorate_proto::wire::pdpb::*;
use quorate_proto::wire::placement::admin_server::{Admin, AdminServer};
use quorate_proto::wire::placement::placement_server::{Placement, PlacementServer};
use quorate_proto::wire::placement::resilience_server::{Resilience, ResilienceServer};
use quorate_proto::wire::placement::witness_server::{Witness, WitnessServer};
use quorate_proto::wire::placement::*;
use tokio::sync::broadcast;
use tonic::{Request, Response, Status, Streaming};

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The state of the fake placement.
#[derive(Default)]
pub(crate) struct PlacementState {
    pub(crate) joins: Vec<JoinRequest>,
    pub(crate) reports: Vec<StoreReport>,
    /// Number of stores that the next join response reports as still needed for the bootstrap.
    /// Each join request lowers it by one.
    pub(crate) missing_stores: u32,
    pub(crate) cluster_version: u32,
    /// Number of requests for the settings.
    pub(crate) polls: usize,
    last_id: u64,
}

/// A handle to the running fake placement.
pub(crate) struct FakePlacement {
    pub(crate) address: String,
    pub(crate) state: Arc<Mutex<PlacementState>>,
    orders: broadcast::Sender<Order>,
    server: tokio::task::JoinHandle<()>,
}

#[derive(Clone)]
struct Member {
    address: String,
    cluster_id: u64,
    state: Arc<Mutex<PlacementState>>,
    orders: broadcast::Sender<Order>,
}

impl FakePlacement {
    pub(crate) async fn start(cluster_id: u64, missing: u32) -> Self {
        // A store calls this port after `kill`, when the kernel could reassign an ephemeral one.
        let port = quorate_test_support::free_port();
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let state = Arc::new(Mutex::new(PlacementState {
            missing_stores: missing,
            cluster_version: FLOOR_VERSION,
            last_id: 100,
            ..PlacementState::default()
        }));
        let (orders, _) = broadcast::channel(16);
        let address = listener.local_addr().unwrap().to_string();
        let (server_state, server_orders) = (Arc::clone(&state), orders.clone());
        let member = Member {
            address: address.clone(),
            cluster_id,
            state: server_state,
            orders: server_orders,
        };
        let server = tonic::transport::Server::builder()
            .add_service(PdServer::new(member.clone()))
            .add_service(ResilienceServer::new(member.clone()))
            .add_service(WitnessServer::new(member.clone()))
            .add_service(AdminServer::new(member.clone()))
            .add_service(PlacementServer::new(member))
            .serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
        let server = tokio::spawn(async move { server.await.unwrap() });
        Self { address, state, orders, server }
    }

    /// Sends an order (an operator step for the store to execute) on all open heartbeat streams.
    pub(crate) fn send_order(&self, order: Order) {
        self.orders.send(order).expect("a store is connected");
    }

    /// Waits until `check` returns a value. `what` describes the condition if it times out.
    pub(crate) async fn until<T>(
        &self,
        what: &str,
        check: impl Fn(&PlacementState) -> Option<T>,
    ) -> T {
        let polling = async {
            loop {
                if let Some(found) = check(&self.state.lock()) {
                    return found;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        match tokio::time::timeout(crate::TIMEOUT, polling).await {
            Ok(found) => found,
            Err(_) => panic!("timed out waiting until {what}"),
        }
    }

    /// Stops accepting connections. Open connections run in their own tasks and are not closed.
    pub(crate) async fn kill(self) {
        self.server.abort();
        assert!(self.server.await.unwrap_err().is_cancelled());
    }
}

impl PlacementState {
    /// Returns the latest reported state of each region, sorted by start key.
    pub(crate) fn regions(&self) -> Vec<metapb::Region> {
        let mut regions = std::collections::BTreeMap::new();
        for report in self.reports.iter().flat_map(|report| &report.regions) {
            let region = report.region.clone().unwrap();
            regions.insert(region.id, region);
        }
        let mut regions: Vec<_> = regions.into_values().collect();
        regions.sort_by(|left, right| left.start_key.cmp(&right.start_key));
        regions
    }
}

#[tonic::async_trait]
impl Placement for Member {
    async fn join_placement(
        &self,
        _: Request<JoinPlacementRequest>,
    ) -> RpcResult<JoinPlacementResponse> {
        Err(unsupported())
    }

    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<JoinResponse> {
        let request = request.into_inner();
        let mut state = self.state.lock();
        state.joins.push(request.clone());
        let store = metapb::Store { id: 1, address: request.address, ..metapb::Store::default() };
        let missing_stores = state.missing_stores;
        state.missing_stores = missing_stores.saturating_sub(1);
        let peer = metapb::Peer { id: 3, store_id: 1, role: 0 };
        let region = metapb::Region {
            id: 2,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![peer],
            ..metapb::Region::default()
        };
        let bootstrapped = missing_stores == 0;
        Ok(Response::new(JoinResponse {
            cluster_id: self.cluster_id,
            store_id: 1,
            bootstrapped,
            initial_regions: if bootstrapped { vec![region] } else { Vec::new() },
            missing_stores,
            stores: vec![store],
            last_id: 0,
        }))
    }

    type HeartbeatStream = ResponseStream<StoreOrders>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<StoreReport>>,
    ) -> RpcResult<Self::HeartbeatStream> {
        let state = (request.into_inner(), self.orders.subscribe(), Arc::clone(&self.state));
        let stream =
            futures::stream::unfold(state, |(mut reports, mut orders, state)| async move {
                let mut response = StoreOrders { time_ms: 1_000_000, ..StoreOrders::default() };
                tokio::select! {
                    report = reports.message() => {
                        let report = report.ok()??;
                        response.sequence = report.sequence;
                        state.lock().reports.push(report);
                    }
                    order = orders.recv() => response.orders.push(order.ok()?),
                }
                Some((Ok(response), (reports, orders, state)))
            });
        Ok(Response::new(Box::pin(stream)))
    }

    async fn ask_split(&self, request: Request<AskSplitRequest>) -> RpcResult<AskSplitResponse> {
        let request = request.into_inner();
        let peers = request.region.unwrap().peers.len();
        let mut state = self.state.lock();
        let mut next = || {
            state.last_id += 1;
            state.last_id
        };
        let ids = (0..request.count)
            .map(|_| SplitIds { region_id: next(), peer_ids: (0..peers).map(|_| next()).collect() })
            .collect();
        Ok(Response::new(AskSplitResponse { ids }))
    }

    async fn detect_deadlock(
        &self,
        _: Request<DetectDeadlockRequest>,
    ) -> RpcResult<DetectDeadlockResponse> {
        Err(unsupported())
    }

    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        Err(unsupported())
    }
    async fn split_region(&self, _: Request<SplitRegionRequest>) -> RpcResult<SplitRegionResponse> {
        Err(unsupported())
    }
    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> RpcResult<TransferLeaderResponse> {
        Err(unsupported())
    }
    async fn transfer_placement_leader(
        &self,
        _: Request<TransferPlacementLeaderRequest>,
    ) -> RpcResult<TransferPlacementLeaderResponse> {
        Err(unsupported())
    }
}

#[tonic::async_trait]
impl Resilience for Member {
    async fn measure(&self, _: Request<ResilienceRequest>) -> RpcResult<ResilienceResponse> {
        Err(unsupported())
    }
    async fn build(&self, _: Request<BuildRequest>) -> RpcResult<ProcessBuild> {
        Err(unsupported())
    }
    async fn links(&self, _: Request<LinksRequest>) -> RpcResult<LinksResponse> {
        Err(unsupported())
    }
    async fn readiness(&self, _: Request<ReadinessRequest>) -> RpcResult<ReadinessResponse> {
        Ok(Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl Witness for Member {
    async fn observe(&self, _: Request<ObserveRequest>) -> RpcResult<ObserveResponse> {
        Ok(Response::new(Default::default()))
    }
}

fn unsupported() -> Status {
    Status::unimplemented("not supported by the fake placement")
}

/// Implements the `Admin` service: `Settings` returns the cluster version, and the listed calls fail.
macro_rules! impl_admin_with_unsupported_calls {
    ($($name:ident($request:ty) -> $answer:ty,)*) => {
        #[tonic::async_trait]
        impl Admin for Member {
            async fn settings(&self, _: Request<SettingsRequest>) -> RpcResult<SettingsResponse> {
                let mut state = self.state.lock();
                state.polls += 1;
                let version = Setting {
                    name: "cluster_version".to_owned(),
                    value: state.cluster_version.to_string(),
                    ..Setting::default()
                };
                Ok(Response::new(SettingsResponse { settings: vec![version] }))
            }

            type EventsStream = ResponseStream<Event>;

            $(
                async fn $name(&self, _: Request<$request>) -> RpcResult<$answer> {
                    Err(unsupported())
                }
            )*
        }
    };
}

impl_admin_with_unsupported_calls! {
    explain_region(ExplainRegionRequest) -> ExplainRegionResponse,
    list_regions(ListRegionsRequest) -> ListRegionsResponse,
    traffic(TrafficRequest) -> TrafficResponse,
    operators(OperatorsRequest) -> OperatorsResponse,
    cancel_operator(CancelOperatorRequest) -> CancelOperatorResponse,
    schedulers(SchedulersRequest) -> SchedulersResponse,
    set_scheduler(SetSchedulerRequest) -> SetSchedulerResponse,
    members(MembersRequest) -> MembersResponse,
    change_member(ChangeMemberRequest) -> ChangeMemberResponse,
    change_replica(ChangeReplicaRequest) -> ChangeReplicaResponse,
    merge_region(MergeRegionRequest) -> MergeRegionResponse,
    remove_store(RemoveStoreRequest) -> RemoveStoreResponse,
    events(EventsRequest) -> ResponseStream<Event>,
    change_settings(ChangeSettingsRequest) -> SettingsResponse,
    drain_store(DrainStoreRequest) -> DrainStoreResponse,
    begin_change(BeginChangeRequest) -> BeginChangeResponse,
    prune_learners(PruneLearnersRequest) -> PruneLearnersResponse,
    correct_rules(CorrectRulesRequest) -> CorrectRulesResponse,
}

/// Implements the PD service: `GetMembers` returns the one member, and the listed calls fail.
macro_rules! impl_pd_with_unsupported_calls {
    ($($name:ident($request:ty) -> $answer:ty,)*) => {
        #[tonic::async_trait]
        impl Pd for Member {
            async fn get_members(
                &self,
                _: Request<GetMembersRequest>,
            ) -> RpcResult<GetMembersResponse> {
                let urls = vec![format!("http://{}", self.address)];
                let member = quorate_proto::wire::pdpb::Member {
                    name: "placement-1".to_owned(),
                    member_id: 1,
                    peer_urls: urls.clone(),
                    client_urls: urls,
                };
                Ok(Response::new(GetMembersResponse {
                    header: Some(ResponseHeader { cluster_id: self.cluster_id, error: None }),
                    members: vec![member.clone()],
                    leader: Some(member),
                    etcd_leader: None,
                }))
            }

            type TsoStream = ResponseStream<TsoResponse>;
            type QueryRegionStream = ResponseStream<pdpb::QueryRegionResponse>;

            $(
                async fn $name(&self, _: Request<$request>) -> RpcResult<$answer> {
                    Err(unsupported())
                }
            )*
        }
    };
}

impl_pd_with_unsupported_calls! {
    tso(Streaming<TsoRequest>) -> ResponseStream<TsoResponse>,
    get_region(GetRegionRequest) -> GetRegionResponse,
    get_prev_region(GetRegionRequest) -> GetRegionResponse,
    get_region_by_id(GetRegionByIdRequest) -> GetRegionResponse,
    scan_regions(ScanRegionsRequest) -> ScanRegionsResponse,
    batch_scan_regions(BatchScanRegionsRequest) -> BatchScanRegionsResponse,
    get_store(GetStoreRequest) -> GetStoreResponse,
    get_all_stores(GetAllStoresRequest) -> GetAllStoresResponse,
    update_gc_safe_point(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse,
    get_gc_state(GetGcStateRequest) -> GetGcStateResponse,
    update_service_gc_safe_point(UpdateServiceGcSafePointRequest)
        -> UpdateServiceGcSafePointResponse,
    advance_txn_safe_point(AdvanceTxnSafePointRequest) -> AdvanceTxnSafePointResponse,
    advance_gc_safe_point(AdvanceGcSafePointRequest) -> AdvanceGcSafePointResponse,
    get_min_ts(GetMinTsRequest) -> GetMinTsResponse,
    query_region(Streaming<pdpb::QueryRegionRequest>) -> ResponseStream<pdpb::QueryRegionResponse>,
    get_gc_safe_point(pdpb::GetGcSafePointRequest) -> pdpb::GetGcSafePointResponse,
    split_regions(pdpb::SplitRegionsRequest) -> pdpb::SplitRegionsResponse,
    split_and_scatter_regions(pdpb::SplitAndScatterRegionsRequest) -> pdpb::SplitAndScatterRegionsResponse,
    scatter_region(pdpb::ScatterRegionRequest) -> pdpb::ScatterRegionResponse,
    get_operator(pdpb::GetOperatorRequest) -> pdpb::GetOperatorResponse,
}
