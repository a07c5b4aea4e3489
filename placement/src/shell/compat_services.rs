//! Stubs of the etcd and meta storage services that TiKV's clients expect at PD's address.

use std::sync::Arc;

use quorate_proto::wire::etcdserverpb::cluster_server::Cluster;
use quorate_proto::wire::etcdserverpb::kv_server::Kv;
use quorate_proto::wire::meta_storagepb::meta_storage_server::MetaStorage;
use quorate_proto::wire::{etcdserverpb, meta_storagepb};
use quorate_server::listen::Caller;
use tonic::{Request, Response, Status};

use super::context::ServiceContext;

/// An etcd with no keys. TiKV's Go client polls it for TiDB's GC safe point, and fails all reads if
/// it gets no response for a while. An empty response from any member is safe, because the stores
/// themselves reject reads below the safe point.
pub(crate) struct EtcdService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Kv for EtcdService {
    async fn range(
        &self,
        _: Request<etcdserverpb::RangeRequest>,
    ) -> Result<Response<etcdserverpb::RangeResponse>, Status> {
        Ok(Response::new(etcdserverpb::RangeResponse { header: Some(self.header()) }))
    }
}

/// The Go client takes its etcd endpoints from `MemberList`, at start and every 30 seconds.
#[tonic::async_trait]
impl Cluster for EtcdService {
    async fn member_list(
        &self,
        request: Request<etcdserverpb::MemberListRequest>,
    ) -> Result<Response<etcdserverpb::MemberListResponse>, Status> {
        let scheme = super::pd_http::scheme(Caller::of(request.extensions())?);
        let members = self
            .0
            .ask_driver(|driver, state, _| {
                let members = driver.local().members(state).map(|member| {
                    let urls = vec![format!("{scheme}://{}", member.address)];
                    etcdserverpb::Member {
                        id: member.id.0,
                        name: member.name.clone(),
                        peer_urls: urls.clone(),
                        client_urls: urls,
                    }
                });
                members.collect()
            })
            .await;
        Ok(Response::new(etcdserverpb::MemberListResponse { header: Some(self.header()), members }))
    }
}

/// The Go client looks here for router services every minute, and logs a warning if the call fails.
#[tonic::async_trait]
impl MetaStorage for EtcdService {
    async fn get(
        &self,
        _: Request<meta_storagepb::GetRequest>,
    ) -> Result<Response<meta_storagepb::GetResponse>, Status> {
        let etcdserverpb::ResponseHeader { cluster_id, revision, .. } = self.header();
        let header = Some(meta_storagepb::ResponseHeader { cluster_id, revision });
        Ok(Response::new(meta_storagepb::GetResponse { header }))
    }
}

impl EtcdService {
    fn header(&self) -> etcdserverpb::ResponseHeader {
        let view = &self.0.local.view;
        etcdserverpb::ResponseHeader {
            cluster_id: self.0.cluster_id(),
            member_id: self.0.local.me.id.0,
            revision: i64::try_from(view.applied().0).unwrap_or(i64::MAX),
            raft_term: view.term().0,
        }
    }
}
