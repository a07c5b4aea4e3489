//! A mock placement member that responds from the mock cluster's shared state.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use quorate_proto::metadata::{CLUSTER_VERSION, KNOWN_MEMBERS};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::pdpb::pd_server::{Pd, PdServer};
use quorate_proto::wire::placement::placement_server::{Placement, PlacementServer};
use quorate_proto::wire::{metapb, pdpb, placement as wire};
use quorate_proto::{Region, StoreId};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming, transport};

use crate::{admin::Admin, cluster::Shared};

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[derive(Clone)]
struct Member {
    index: usize,
    state: Shared,
}

pub(crate) async fn serve(index: usize, state: Shared, listener: TcpListener) {
    let member = Member { index, state };
    transport::Server::builder()
        .add_service(Admin(member.state.clone()))
        .add_service(PdServer::new(member.clone()))
        .add_service(PlacementServer::new(member))
        .serve_with_incoming(
            transport::server::TcpIncoming::from(listener).with_nodelay(Some(true)),
        )
        .await
        .unwrap();
}

impl Member {
    fn header(&self) -> Option<pdpb::ResponseHeader> {
        let cluster_id = self.state.lock().unwrap().cluster_id;
        Some(pdpb::ResponseHeader { cluster_id, error: None })
    }

    /// Returns an error with a leader hint, unless this member is the leader.
    fn check_leader(&self) -> Result<(), Status> {
        let state = self.state.lock().unwrap();
        if state.leader_index == self.index {
            return Ok(());
        }
        let mut status = Status::unavailable("not the leader");
        let hint = state.members[state.leader_index].parse().unwrap();
        status.metadata_mut().insert("quorate-leader", hint);
        Err(status)
    }

    fn response(
        &self,
        found: Option<(Region, Option<StoreId>)>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let mut response = pdpb::GetRegionResponse { header: self.header(), ..Default::default() };
        if let Some((region, leader)) = found {
            response.leader = leader.map(|store| (*region.peer_on(store).unwrap()).into());
            response.region = Some((&region).into());
        }
        Ok(Response::new(response))
    }
}

#[tonic::async_trait]
impl Pd for Member {
    async fn get_members(
        &self,
        request: Request<pdpb::GetMembersRequest>,
    ) -> RpcResult<pdpb::GetMembersResponse> {
        crate::until(|| !self.state.lock().unwrap().hides_members).await;
        if let Some(known) = request.metadata().get(KNOWN_MEMBERS) {
            self.state.lock().unwrap().held_member_calls += 1;
            crate::until(|| known != self.state.lock().unwrap().members.join(",").as_str()).await;
        }
        assert!(request.into_inner().header.is_none() || self.check_leader().is_ok());
        let header = self.header();
        let state = self.state.lock().unwrap();
        let member = |(index, address): (usize, &String)| pdpb::Member {
            name: format!("placement-{index}"),
            member_id: index as u64 + 1,
            peer_urls: Vec::new(),
            client_urls: vec![format!("http://{address}")],
        };
        let members: Vec<_> = state.members.iter().enumerate().map(member).collect();
        let leader = members.get(state.leader_index).cloned();
        let mut response =
            Response::new(pdpb::GetMembersResponse { header, members, leader, etcd_leader: None });
        if state.unannounced_version.is_none() {
            response.metadata_mut().insert(CLUSTER_VERSION, KNOWN_VERSION.into());
        }
        Ok(response)
    }

    type TsoStream = ResponseStream<pdpb::TsoResponse>;

    async fn tso(
        &self,
        request: Request<Streaming<pdpb::TsoRequest>>,
    ) -> RpcResult<Self::TsoStream> {
        self.check_leader()?;
        let member = self.clone();
        let responses = request.into_inner().map(move |request| {
            let count = request?.count;
            member.check_leader()?;
            let header = member.header();
            let mut state = member.state.lock().unwrap();
            state.timestamp += u64::from(count);
            let timestamp = Some(pdpb::Timestamp {
                physical: 1_000 + state.clock_ms,
                logical: state.timestamp as i64,
            });
            Ok(pdpb::TsoResponse { header, count, timestamp, last_block: 0 })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        self.check_leader()?;
        let key = request.into_inner().region_key;
        self.state.lock().unwrap().region_lookups += 1;
        crate::until(|| !self.state.lock().unwrap().delays_lookups).await;
        let regions = self.state.lock().unwrap().known_regions();
        self.response(regions.into_iter().find(|(region, _)| region.range.contains(&key)))
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        self.check_leader()?;
        let key = request.into_inner().region_key;
        let known = self.state.lock().unwrap().known_regions();
        let index = known.iter().position(|(region, _)| region.range.contains(&key));
        let found = index.and_then(|index| index.checked_sub(1)).map(|index| known[index].clone());
        self.response(found)
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        self.check_leader()?;
        let id = request.into_inner().region_id;
        let known = self.state.lock().unwrap().known_regions();
        self.response(known.into_iter().find(|(region, _)| region.id.0 == id))
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> RpcResult<pdpb::ScanRegionsResponse> {
        self.check_leader()?;
        let request = request.into_inner();
        let header = self.header();
        let mut state = self.state.lock().unwrap();
        state.region_lookups += 1;
        let inside = |region: &Region| {
            (region.range.end.is_empty() || region.range.end > request.start_key)
                && (request.end_key.is_empty() || region.range.start < request.end_key)
        };
        let limit = if request.limit <= 0 { usize::MAX } else { request.limit as usize };
        let regions = state
            .known_regions()
            .iter()
            .filter(|(region, _)| inside(region))
            .take(limit)
            .map(|(region, leader)| pdpb::Region {
                region: Some(region.into()),
                leader: leader.map(|store| (*region.peer_on(store).unwrap()).into()),
                ..Default::default()
            })
            .collect();
        Ok(Response::new(pdpb::ScanRegionsResponse { header, regions, ..Default::default() }))
    }

    async fn batch_scan_regions(
        &self,
        _: Request<pdpb::BatchScanRegionsRequest>,
    ) -> RpcResult<pdpb::BatchScanRegionsResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> RpcResult<pdpb::GetStoreResponse> {
        self.check_leader()?;
        let id = request.into_inner().store_id;
        let header = self.header();
        let address = self.state.lock().unwrap().addresses.get(&StoreId(id)).cloned();
        let store = address.map(|address| metapb::Store { id, address, ..Default::default() });
        Ok(Response::new(pdpb::GetStoreResponse { header, store, stats: None }))
    }

    async fn get_all_stores(
        &self,
        request: Request<pdpb::GetAllStoresRequest>,
    ) -> RpcResult<pdpb::GetAllStoresResponse> {
        self.check_leader()?;
        let header = self.header();
        let state = self.state.lock().unwrap();
        if request.into_inner().header.unwrap().cluster_id != state.cluster_id {
            return Err(Status::failed_precondition("asked for another cluster"));
        }
        let store = |(id, address): (&StoreId, &String)| metapb::Store {
            id: id.0,
            address: address.clone(),
            version: state.store_release.clone(),
            ..Default::default()
        };
        let stores = state.addresses.iter().map(store).collect();
        Ok(Response::new(pdpb::GetAllStoresResponse { header, stores }))
    }

    async fn update_gc_safe_point(
        &self,
        _: Request<pdpb::UpdateGcSafePointRequest>,
    ) -> RpcResult<pdpb::UpdateGcSafePointResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn get_gc_state(
        &self,
        _: Request<pdpb::GetGcStateRequest>,
    ) -> RpcResult<pdpb::GetGcStateResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn update_service_gc_safe_point(
        &self,
        _: Request<pdpb::UpdateServiceGcSafePointRequest>,
    ) -> RpcResult<pdpb::UpdateServiceGcSafePointResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn advance_txn_safe_point(
        &self,
        _: Request<pdpb::AdvanceTxnSafePointRequest>,
    ) -> RpcResult<pdpb::AdvanceTxnSafePointResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn advance_gc_safe_point(
        &self,
        _: Request<pdpb::AdvanceGcSafePointRequest>,
    ) -> RpcResult<pdpb::AdvanceGcSafePointResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn get_gc_safe_point(
        &self,
        _: Request<pdpb::GetGcSafePointRequest>,
    ) -> RpcResult<pdpb::GetGcSafePointResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn scatter_region(
        &self,
        _: Request<pdpb::ScatterRegionRequest>,
    ) -> RpcResult<pdpb::ScatterRegionResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn split_regions(
        &self,
        _: Request<pdpb::SplitRegionsRequest>,
    ) -> RpcResult<pdpb::SplitRegionsResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn split_and_scatter_regions(
        &self,
        _: Request<pdpb::SplitAndScatterRegionsRequest>,
    ) -> RpcResult<pdpb::SplitAndScatterRegionsResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn get_operator(
        &self,
        _: Request<pdpb::GetOperatorRequest>,
    ) -> RpcResult<pdpb::GetOperatorResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    type QueryRegionStream = ResponseStream<pdpb::QueryRegionResponse>;

    async fn query_region(
        &self,
        _: Request<Streaming<pdpb::QueryRegionRequest>>,
    ) -> RpcResult<Self::QueryRegionStream> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    async fn get_min_ts(
        &self,
        _: Request<pdpb::GetMinTsRequest>,
    ) -> RpcResult<pdpb::GetMinTsResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }
}

#[tonic::async_trait]
impl Placement for Member {
    async fn join(&self, request: Request<wire::JoinRequest>) -> RpcResult<wire::JoinResponse> {
        self.check_leader()?;
        let request = request.into_inner();
        let state = self.state.lock().unwrap();
        if state.addresses.contains_key(&StoreId(request.store_id)) {
            return Err(Status::already_exists(format!("s{} is in use", request.store_id)));
        }
        let cluster_id = state.cluster_id;
        Ok(Response::new(wire::JoinResponse { cluster_id, store_id: 4, ..Default::default() }))
    }

    async fn join_placement(
        &self,
        _: Request<wire::JoinPlacementRequest>,
    ) -> RpcResult<wire::JoinPlacementResponse> {
        Err(Status::unimplemented("not supported by the mock placement"))
    }

    type HeartbeatStream = ResponseStream<wire::StoreOrders>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<wire::StoreReport>>,
    ) -> RpcResult<Self::HeartbeatStream> {
        self.check_leader()?;
        let orders = request.into_inner().map(|report| {
            Ok(wire::StoreOrders { sequence: report?.sequence, time_ms: 5, ..Default::default() })
        });
        Ok(Response::new(Box::pin(orders)))
    }

    async fn ask_split(
        &self,
        _: Request<wire::AskSplitRequest>,
    ) -> RpcResult<wire::AskSplitResponse> {
        self.check_leader()?;
        let ids = vec![wire::SplitIds { region_id: 900, peer_ids: vec![901, 902, 903] }];
        Ok(Response::new(wire::AskSplitResponse { ids }))
    }

    async fn detect_deadlock(
        &self,
        _: Request<wire::DetectDeadlockRequest>,
    ) -> RpcResult<wire::DetectDeadlockResponse> {
        Ok(Response::new(wire::DetectDeadlockResponse::default()))
    }

    async fn status(&self, _: Request<wire::StatusRequest>) -> RpcResult<wire::StatusResponse> {
        self.check_leader()?;
        let state = self.state.lock().unwrap();
        let (cluster_id, regions) = (state.cluster_id, state.regions.len() as u64);
        Ok(Response::new(wire::StatusResponse { cluster_id, regions, ..Default::default() }))
    }

    async fn split_region(
        &self,
        request: Request<wire::SplitRegionRequest>,
    ) -> RpcResult<wire::SplitRegionResponse> {
        self.check_leader()?;
        let mut state = self.state.lock().unwrap();
        for key in request.into_inner().keys {
            state.split(std::str::from_utf8(&key).unwrap());
        }
        let regions = state.regions.iter().map(|entry| (&entry.region).into()).collect();
        Ok(Response::new(wire::SplitRegionResponse { regions }))
    }

    async fn transfer_leader(
        &self,
        _: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        self.check_leader()?;
        Err(Status::failed_precondition("s9 has no peer of r1; choose one of s1, s2, s3"))
    }

    async fn transfer_placement_leader(
        &self,
        request: Request<wire::TransferPlacementLeaderRequest>,
    ) -> RpcResult<wire::TransferPlacementLeaderResponse> {
        self.check_leader()?;
        let leader = request.into_inner().to_member;
        self.state.lock().unwrap().leader_index = leader as usize - 1;
        Ok(Response::new(wire::TransferPlacementLeaderResponse { leader }))
    }
}
