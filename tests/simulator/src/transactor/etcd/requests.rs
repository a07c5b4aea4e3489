//! Passes the workload's requests to a gateway's core, as its shell does.

use quorate_etcd::core::{
    gateway::Gateway,
    kv::{WriteWindows, Writer},
};
use quorate_etcd::pb::{
    self, request_op::Request as KvRequest, response_op::Response as KvResponse,
};
use quorate_tests::etcd::{Failure, LOCK_NAME, Reply, Request, lock_key};

pub(super) async fn call(gateway: &Gateway, request: Request) -> Result<Reply, Failure> {
    let Gateway { kv, leases, concurrency, .. } = gateway;
    Ok(match request {
        Request::Kv(txn) => Reply::from_kv(match txn.encode() {
            KvRequest::RequestRange(it) => KvResponse::ResponseRange(kv.range(it).await?),
            KvRequest::RequestPut(it) => {
                let writer = Writer { windows: &WriteWindows::default(), deadline: None };
                KvResponse::ResponsePut(kv.put(it, Some(writer)).await?)
            }
            KvRequest::RequestDeleteRange(it) => {
                KvResponse::ResponseDeleteRange(kv.delete_range(it).await?)
            }
            KvRequest::RequestTxn(it) => KvResponse::ResponseTxn(kv.txn(it).await?),
        }),
        Request::Compact { revision } => {
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
            Reply::default()
        }
        Request::Grant { lease: id, ttl } => {
            leases.grant(pb::LeaseGrantRequest { id, ttl }).await?;
            Reply::default()
        }
        Request::KeepAlive { lease } => {
            Reply::from_keep_alive(&leases.keep_alive(vec![lease]).await?[0])?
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
