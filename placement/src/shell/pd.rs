//! The `pdpb.PD` gRPC service, used by TiKV's clients and by the SDK.
//!
//! Every member serves `GetMembers`, at any time and without a request header. Only the leader
//! serves the other calls; a follower may forward them ([`forward`](super::forward)).

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use quorate_proto::access::Requirement;
use quorate_proto::metadata::{CLUSTER_VERSION, KNOWN_MEMBERS};
use quorate_proto::wire::pdpb::pd_server::Pd;
use quorate_proto::wire::{metapb, pdpb};
use quorate_server::inbound::RequestStream;
use quorate_server::listen::Caller;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};

use super::GrpcResult;
use super::context::ServiceContext;
use super::key_encodings::{is_sdk, key_encoding};
use super::server::shutdown_signal;
use super::timestamps;
use crate::core::driver::requests::key_lookup::{ByKey, Lookup};
use crate::core::driver::requests::pre_split::PreSplit;
use crate::core::driver::requests::routes::Previous;

/// The TiKV release whose protocol the stores implement, reported to TiKV's clients as the store
/// version. The Java client needs 4.0.0 to resolve locks with `KvCheckTxnStatus` and 6.1.0 for
/// API V2. A higher number would promise features of later releases.
const TIKV_PROTOCOL_VERSION: &str = "6.1.0";

/// Implements the `pdpb.PD` gRPC service.
pub(crate) struct PdService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Pd for PdService {
    async fn get_members(
        &self,
        request: Request<pdpb::GetMembersRequest>,
    ) -> GrpcResult<pdpb::GetMembersResponse> {
        let scheme = super::pd_http::scheme(Caller::of(request.extensions())?);
        if let Some(known) = request.metadata().get(KNOWN_MEMBERS) {
            let mut list = self.0.member_list.subscribe();
            tokio::select! {
                _ = list.wait_for(|list| known != list.as_str()) => {}
                () = shutdown_signal(&self.0) => {}
            }
        }
        let request = request.into_inner();
        let mut members =
            self.0.ask_driver(|driver, state, _| driver.get_members(&request, state)).await;
        let all =
            members.members.iter_mut().chain(&mut members.leader).chain(&mut members.etcd_leader);
        for url in all.flat_map(|it| it.client_urls.iter_mut().chain(&mut it.peer_urls)) {
            *url = url.replacen("http", scheme, 1);
        }
        let version = self.0.state.read().cluster().map_or(0, |cluster| cluster.version);
        let mut response = Response::new(members);
        response.metadata_mut().insert(CLUSTER_VERSION, version.into());
        Ok(response)
    }

    type TsoStream = Pin<Box<dyn Stream<Item = Result<pdpb::TsoResponse, Status>> + Send>>;

    async fn tso(
        &self,
        request: Request<Streaming<pdpb::TsoRequest>>,
    ) -> GrpcResult<Self::TsoStream> {
        let context = Arc::clone(&self.0);
        context.check_leader()?;
        let caller = Caller::of(request.extensions())?.clone();
        let (_, extensions, requests) = request.into_parts();
        let requests = RequestStream::new(&extensions, requests);
        Ok(Response::new(Box::pin(timestamps::responses(context, caller, requests))))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        self.0.handle(lookup(&self.0, request)).await
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        self.0.handle(lookup(&self.0, request.map(Previous))).await
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        let encoding = key_encoding(&self.0, &request, []);
        self.0.handle(request.map(|request| Lookup { request, encoding })).await
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> GrpcResult<pdpb::ScanRegionsResponse> {
        self.0.metrics.lookups.add(1);
        Ok(self.0.handle(lookup(&self.0, request)).await?.map(Into::into))
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pdpb::BatchScanRegionsRequest>,
    ) -> GrpcResult<pdpb::BatchScanRegionsResponse> {
        self.0.metrics.lookups.add(request.get_ref().ranges.len() as u64);
        Ok(self.0.handle(lookup(&self.0, request)).await?.map(Into::into))
    }

    type QueryRegionStream =
        Pin<Box<dyn Stream<Item = Result<pdpb::QueryRegionResponse, Status>> + Send>>;

    async fn query_region(
        &self,
        request: Request<Streaming<pdpb::QueryRegionRequest>>,
    ) -> GrpcResult<Self::QueryRegionStream> {
        self.0.check_leader()?;
        let (metadata, extensions, requests) = request.into_parts();
        let requests = RequestStream::new(&extensions, requests);
        let stream_head = Request::from_parts(metadata, extensions, ());
        // Driven by the response body, so a client that does not read gets backpressure.
        let state = (Arc::clone(&self.0), stream_head, requests);
        let responses = futures::stream::try_unfold(state, |mut state| async {
            let (context, stream_head, requests) = &mut state;
            let response = next_query(context, stream_head, requests).await?;
            Ok(response.map(|response| (response, state)))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn split_regions(
        &self,
        request: Request<pdpb::SplitRegionsRequest>,
    ) -> GrpcResult<pdpb::SplitRegionsResponse> {
        let response = self.0.handle(request.map(PreSplit::from)).await?;
        Ok(response.map(|split| pdpb::SplitRegionsResponse {
            header: split.header,
            finished_percentage: split.split_finished_percentage,
            regions_id: split.regions_id,
        }))
    }

    async fn split_and_scatter_regions(
        &self,
        request: Request<pdpb::SplitAndScatterRegionsRequest>,
    ) -> GrpcResult<pdpb::SplitAndScatterRegionsResponse> {
        self.0.handle(request.map(PreSplit::from)).await
    }

    async fn scatter_region(
        &self,
        request: Request<pdpb::ScatterRegionRequest>,
    ) -> GrpcResult<pdpb::ScatterRegionResponse> {
        self.0.handle(request).await
    }

    async fn get_operator(
        &self,
        request: Request<pdpb::GetOperatorRequest>,
    ) -> GrpcResult<pdpb::GetOperatorResponse> {
        self.0.handle(request).await
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<pdpb::GetGcSafePointRequest>,
    ) -> GrpcResult<pdpb::GetGcSafePointResponse> {
        self.0.handle(request).await
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> GrpcResult<pdpb::GetStoreResponse> {
        let is_sdk = is_sdk(&request);
        let mut response = self.0.handle(request).await?;
        report_protocol_version(is_sdk, &mut response.get_mut().store);
        Ok(response)
    }

    async fn get_all_stores(
        &self,
        request: Request<pdpb::GetAllStoresRequest>,
    ) -> GrpcResult<pdpb::GetAllStoresResponse> {
        let is_sdk = is_sdk(&request);
        let mut response = self.0.handle(request).await?;
        report_protocol_version(is_sdk, &mut response.get_mut().stores);
        Ok(response)
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateGcSafePointRequest>,
    ) -> GrpcResult<pdpb::UpdateGcSafePointResponse> {
        self.0.handle(request).await
    }

    async fn get_gc_state(
        &self,
        request: Request<pdpb::GetGcStateRequest>,
    ) -> GrpcResult<pdpb::GetGcStateResponse> {
        self.0.handle(request).await
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateServiceGcSafePointRequest>,
    ) -> GrpcResult<pdpb::UpdateServiceGcSafePointResponse> {
        super::gc_holds::update(&self.0, request).await
    }

    async fn advance_txn_safe_point(
        &self,
        request: Request<pdpb::AdvanceTxnSafePointRequest>,
    ) -> GrpcResult<pdpb::AdvanceTxnSafePointResponse> {
        self.0.handle(request).await
    }

    async fn advance_gc_safe_point(
        &self,
        request: Request<pdpb::AdvanceGcSafePointRequest>,
    ) -> GrpcResult<pdpb::AdvanceGcSafePointResponse> {
        self.0.handle(request).await
    }

    async fn get_min_ts(
        &self,
        request: Request<pdpb::GetMinTsRequest>,
    ) -> GrpcResult<pdpb::GetMinTsResponse> {
        self.0.handle(request).await
    }
}

/// Replaces Quorate's version with [`TIKV_PROTOCOL_VERSION`], except for the SDK.
fn report_protocol_version<'a>(
    is_sdk: bool,
    stores: impl IntoIterator<Item = &'a mut metapb::Store>,
) {
    for store in stores.into_iter().filter(|_| !is_sdk) {
        TIKV_PROTOCOL_VERSION.clone_into(&mut store.version);
    }
}

/// Attaches the encoding (plain or memcomparable) in which the client expects region boundaries.
fn lookup<R: ByKey>(context: &ServiceContext, request: Request<R>) -> Request<Lookup<R>> {
    let encoding = key_encoding(context, &request, [request.get_ref().key()]);
    request.map(|request| Lookup { request, encoding })
}

/// Serves the next request of a `QueryRegion` stream. Returns `None` at the end of the stream.
async fn next_query(
    context: &ServiceContext,
    stream_head: &Request<()>,
    requests: &mut RequestStream<pdpb::QueryRegionRequest>,
) -> Result<Option<pdpb::QueryRegionResponse>, Status> {
    let query = tokio::select! {
        query = requests.next() => query.transpose()?,
        () = shutdown_signal(context) => return Err(context.not_leader()),
    };
    let Some(query) = query else { return Ok(None) };
    // The caller's role may have been revoked since the stream was opened.
    let caller = Caller::of(stream_head.extensions())?;
    caller.permissions().check(Requirement::AnyRole).map_err(|denial| {
        caller.security().record_denial(caller, &denial);
        Status::permission_denied(denial.to_string())
    })?;
    context
        .metrics
        .lookups
        .add((query.keys.len() + query.prev_keys.len() + query.ids.len()) as u64);
    // The response lists each region once, so one key encoding applies to the whole request.
    let keys = query.keys.iter().chain(&query.prev_keys);
    let encoding = key_encoding(context, stream_head, keys.map(|key| &key[..]));
    Ok(Some(context.execute(Lookup { request: query, encoding }).await?.into()))
}
