//! What TiKV's clients ask at the placement address beside PD's own service.

use std::sync::Arc;

use quorate_consensus::node::listen::Caller;
use quorate_wire::etcdserverpb::{self, kv_server::Kv};
use tonic::{Request, Response, Status};

use super::cluster::ServiceContext;

/// An etcd without any keys. TiKV's Go client looks there for the safe point of TiDB's collector, and reads
/// nothing any more where nobody has answered for a while. The stores themselves refuse what was
/// collected, so that every member may answer.
pub(crate) struct EtcdService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Kv for EtcdService {
    async fn range(
        &self,
        _: Request<etcdserverpb::RangeRequest>,
    ) -> Result<Response<etcdserverpb::RangeResponse>, Status> {
        let view = &self.0.local.view;
        let header = etcdserverpb::ResponseHeader {
            cluster_id: self.0.cluster_id(),
            member_id: self.0.local.me.id.0,
            revision: i64::try_from(view.applied().0).unwrap_or(i64::MAX),
            raft_term: view.term().0,
        };
        Ok(Response::new(etcdserverpb::RangeResponse { header: Some(header) }))
    }
}
