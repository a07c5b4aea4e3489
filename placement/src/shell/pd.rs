//! What TiKV's clients ask placement, and ours.
//!
//! `GetMembers` is answered by every member, at any time and without a header; everything else by the
//! leader alone.

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use quorate_consensus::node::listen::Caller;
use quorate_proto::access::authorize_hold;
use quorate_wire::pdpb::{self, pd_server::Pd};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::GrpcResult;
use super::cluster::ServiceContext;
use super::key_forms::{key_form, note_decoder};
use super::server::told_to_stop;
use crate::core::driver::PlacementRefusal;
use crate::core::driver::requests::borders::{ByKey, Lookup};
use crate::core::driver::requests::routes::Previous;
use crate::core::driver::requests::time::Timestamps;

/// Requests for timestamps that are answered together at most.
const TSO_BATCH: usize = 256;

/// The service.
pub(crate) struct PdService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Pd for PdService {
    async fn get_members(
        &self,
        request: Request<pdpb::GetMembersRequest>,
    ) -> GrpcResult<pdpb::GetMembersResponse> {
        let scheme = super::services::scheme(Caller::of(request.extensions())?);
        let request = request.into_inner();
        let mut members =
            self.0.with_driver(|driver, state, _| driver.get_members(&request, state));
        let all =
            members.members.iter_mut().chain(&mut members.leader).chain(&mut members.etcd_leader);
        for url in all.flat_map(|it| it.client_urls.iter_mut().chain(&mut it.peer_urls)) {
            *url = url.replacen("http", scheme, 1);
        }
        Ok(Response::new(members))
    }

    type TsoStream = Pin<Box<dyn Stream<Item = Result<pdpb::TsoResponse, Status>> + Send>>;

    async fn tso(
        &self,
        request: Request<Streaming<pdpb::TsoRequest>>,
    ) -> GrpcResult<Self::TsoStream> {
        let cluster = Arc::clone(&self.0);
        cluster.may_lead()?;
        let caller = Caller::of(request.extensions())?.clone();
        let (sender, receiver) = mpsc::channel(TSO_BATCH);
        tokio::spawn(async move {
            let requests = request.into_inner();
            if let Err(status) = serve_tso(&cluster, &caller, requests, &sender).await {
                // Nobody may be listening any more.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        self.0.answer(lookup(&self.0, request)).await
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        self.0.answer(lookup(&self.0, request.map(Previous))).await
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
    ) -> GrpcResult<pdpb::GetRegionResponse> {
        self.0.metrics.lookups.add(1);
        let form = key_form(&self.0, &request, []);
        self.0.answer(request.map(|request| Lookup { request, form })).await
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> GrpcResult<pdpb::ScanRegionsResponse> {
        self.0.metrics.lookups.add(1);
        Ok(self.0.answer(lookup(&self.0, request)).await?.map(Into::into))
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pdpb::BatchScanRegionsRequest>,
    ) -> GrpcResult<pdpb::BatchScanRegionsResponse> {
        self.0.metrics.lookups.add(request.get_ref().ranges.len() as u64);
        Ok(self.0.answer(lookup(&self.0, request)).await?.map(Into::into))
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> GrpcResult<pdpb::GetStoreResponse> {
        self.0.answer(request).await
    }

    async fn get_all_stores(
        &self,
        request: Request<pdpb::GetAllStoresRequest>,
    ) -> GrpcResult<pdpb::GetAllStoresResponse> {
        self.0.answer(request).await
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateGcSafePointRequest>,
    ) -> GrpcResult<pdpb::UpdateGcSafePointResponse> {
        self.0.answer(request).await
    }

    async fn get_gc_state(
        &self,
        request: Request<pdpb::GetGcStateRequest>,
    ) -> GrpcResult<pdpb::GetGcStateResponse> {
        self.0.answer(request).await
    }

    async fn update_service_gc_safe_point(
        &self,
        mut request: Request<pdpb::UpdateServiceGcSafePointRequest>,
    ) -> GrpcResult<pdpb::UpdateServiceGcSafePointResponse> {
        let caller = Caller::of(request.extensions())?.clone();
        authorize_hold(&caller.permissions(), request.get_mut()).map_err(|denial| {
            caller.security().denied(&caller, &denial);
            Status::permission_denied(denial.to_string())
        })?;
        self.0.answer(request).await
    }

    async fn advance_txn_safe_point(
        &self,
        request: Request<pdpb::AdvanceTxnSafePointRequest>,
    ) -> GrpcResult<pdpb::AdvanceTxnSafePointResponse> {
        self.0.answer(request).await
    }

    async fn advance_gc_safe_point(
        &self,
        request: Request<pdpb::AdvanceGcSafePointRequest>,
    ) -> GrpcResult<pdpb::AdvanceGcSafePointResponse> {
        self.0.answer(request).await
    }

    async fn get_min_ts(
        &self,
        request: Request<pdpb::GetMinTsRequest>,
    ) -> GrpcResult<pdpb::GetMinTsResponse> {
        self.0.answer(request).await
    }
}

/// Adds the form in which the request names keys.
fn lookup<R: ByKey>(cluster: &ServiceContext, request: Request<R>) -> Request<Lookup<R>> {
    let form = key_form(cluster, &request, [request.get_ref().key()]);
    request.map(|request| Lookup { request, form })
}

/// Answers requests for timestamps, those that are there together at once.
async fn serve_tso(
    cluster: &ServiceContext,
    caller: &Caller,
    requests: Streaming<pdpb::TsoRequest>,
    sender: &mpsc::Sender<Result<pdpb::TsoResponse, Status>>,
) -> Result<(), Status> {
    let mut batches = std::pin::pin!(futures::StreamExt::ready_chunks(requests, TSO_BATCH));
    let mut stopped = std::pin::pin!(told_to_stop(cluster));
    loop {
        let batch = tokio::select! {
            batch = batches.next() => batch,
            () = &mut stopped => return Err(cluster.not_leader()),
            () = sender.closed() => return Ok(()),
        };
        let Some(batch) = batch else { return Ok(()) };
        let batch = batch.into_iter().collect::<Result<Vec<_>, _>>()?;
        // Raw clients open this stream too, but send nothing on it.
        note_decoder(caller);
        let counts: Vec<u64> = batch.iter().map(|request| u64::from(request.count)).collect();
        let given = counts.iter().sum();
        let timestamps = cluster.ask(Timestamps(counts)).await?;
        let cluster_id = cluster.cluster_id();
        cluster.metrics.timestamps.add(given);
        for (request, timestamp) in batch.into_iter().zip(timestamps) {
            let theirs = request.header.as_ref().map_or(0, |header| header.cluster_id);
            if theirs != 0 && theirs != cluster_id {
                return Err(PlacementRefusal::wrong_cluster(theirs, cluster_id).into());
            }
            let answer = pdpb::TsoResponse {
                header: Some(pdpb::ResponseHeader { cluster_id, error: None }),
                count: request.count,
                timestamp: Some(timestamp.into()),
            };
            if sender.send(Ok(answer)).await.is_err() {
                return Ok(());
            }
        }
    }
}
