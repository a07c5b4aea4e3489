//! Passes the workload's requests to a gateway's core, as its shell does.

use std::time::Duration;

use quorate_budgets::ClientId;
use quorate_client::OnBehalf;
use quorate_etcd::core::gateway::Gateway;
use quorate_etcd::pb::{
    self, request_op::Request as KvRequest, response_op::Response as KvResponse,
};
use quorate_tests::etcd::{Failure, LOCK_NAME, Reply, Request, lock_key};

pub(super) async fn call(gateway: &Gateway, request: Request) -> Result<Reply, Failure> {
    let Gateway { kv, leases, concurrency, context, .. } = gateway;
    let client = OnBehalf::of(ClientId::of_connection("a client".into()));
    let client = &client.waiting_until(context.io().now() + Duration::from_secs(60));
    Ok(match request {
        Request::Kv(txn) => Reply::from_kv(match txn.encode() {
            KvRequest::RequestRange(it) => KvResponse::ResponseRange(kv.range(it, client).await?),
            KvRequest::RequestPut(it) => KvResponse::ResponsePut(kv.put(it, client).await?),
            KvRequest::RequestDeleteRange(it) => {
                KvResponse::ResponseDeleteRange(kv.delete_range(it, client).await?)
            }
            KvRequest::RequestTxn(it) => KvResponse::ResponseTxn(kv.txn(it, client).await?),
        }),
        Request::Compact { revision } => {
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
            Reply::default()
        }
        Request::Grant { lease: id, ttl } => {
            leases.grant(pb::LeaseGrantRequest { id, ttl }, client).await?;
            Reply::default()
        }
        Request::KeepAlive { lease } => {
            Reply::from_keep_alive(&leases.keep_alive(vec![lease], client).await?[0])?
        }
        Request::Revoke { lease: id } => {
            Reply::from_header(leases.revoke(pb::LeaseRevokeRequest { id }).await?.header)
        }
        Request::Lock { lease } => {
            let request = pb::LockRequest { name: LOCK_NAME.into(), lease };
            Reply::from_header(concurrency.lock(request).await?.header)
        }
        Request::Unlock { lease } => {
            let request = pb::UnlockRequest { key: lock_key(lease) };
            Reply::from_header(concurrency.unlock(request).await?.header)
        }
    })
}
