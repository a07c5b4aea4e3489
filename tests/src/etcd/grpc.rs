//! Runs the workload against gateway processes. The events of its first watcher serve as the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::channel::mpsc::UnboundedReceiver;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quorate_client::PlacementClient;
use quorate_etcd::pb::request_op::Request as KvRequest;
use quorate_etcd::pb::response_op::Response as KvResponse;
use quorate_etcd::pb::{
    self, kv_client::KvClient, lease_client::LeaseClient, lock_client::LockClient,
    watch_client::WatchClient,
};
use quorate_proto::wire::placement::SplitRegionRequest;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::check::{Coverage, check};
use super::history::{Failure, LOCK_NAME, Reply, Request, lock_key};
use super::model::Log;
use super::workload::{Activity, Endpoints, WatchResponses, Workload, region_boundaries};

/// Timeout for anything that must happen while a gateway and a majority of the cluster work.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a connection attempt or a ping, which detect a gateway that has lost power.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A running workload.
pub struct GrpcLoad {
    /// The clients.
    pub workload: Arc<Workload>,
    task: JoinHandle<i64>,
}

impl GrpcLoad {
    /// Starts the clients of the gateways at these addresses, which must have no keys yet.
    pub fn start<'a>(addresses: impl IntoIterator<Item = &'a String>) -> Self {
        let connect = |address| {
            Endpoint::from_shared(format!("http://{address}"))
                .expect("the address is valid")
                .connect_timeout(CONNECTION_TIMEOUT)
                .http2_keep_alive_interval(CONNECTION_TIMEOUT)
                .keep_alive_timeout(CONNECTION_TIMEOUT)
                .connect_lazy()
        };
        let workload = Arc::new(Workload::new(GrpcEndpoints {
            channels: addresses.into_iter().map(connect).collect(),
            origin: Instant::now(),
            rng: Mutex::new(SmallRng::seed_from_u64(0)),
        }));
        let running = Arc::clone(&workload);
        Self { workload, task: tokio::spawn(async move { running.run().await }) }
    }

    /// Waits until each of these activities succeeds again.
    ///
    /// # Panics
    /// After two minutes.
    pub async fn wait_for(&self, activities: &[Activity]) {
        let progress = tokio::time::timeout(PROGRESS_TIMEOUT, self.workload.progress(activities));
        assert!(progress.await.is_ok(), "no progress: {}", self.workload.describe());
    }

    /// Waits until each gateway has accepted a write.
    ///
    /// # Panics
    /// After two minutes.
    pub async fn wait_for_each_gateway(&self) {
        let writes =
            tokio::time::timeout(PROGRESS_TIMEOUT, self.workload.write_through_each_gateway());
        assert!(writes.await.is_ok(), "a gateway does not serve: {}", self.workload.describe());
    }

    /// Stops the clients and checks their history.
    ///
    /// # Panics
    /// If the history is wrong, a lease does not expire, or a watcher does not catch up.
    pub async fn finish(self) -> Coverage {
        self.workload.stop();
        let Ok(end) = tokio::time::timeout(PROGRESS_TIMEOUT, self.task).await else {
            panic!("a lease or a watch is stuck: {}", self.workload.describe());
        };
        let history = self.workload.history.lock();
        let events = history.watches[0].deliveries.iter().flat_map(|it| &it.events);
        let log = Log::new(events.filter_map(|it| it.kv.clone()), end.expect("a client panicked"));
        check(&history, &log).unwrap_or_else(|violation| panic!("{violation}"))
    }
}

/// Splits a region among the workload's keys, at a boundary that `turn` selects. If that boundary
/// exists, starts a merge instead.
pub async fn split_or_merge(placement: &PlacementClient, turn: usize) -> Result<(), String> {
    let boundaries = region_boundaries();
    let key = &boundaries[7 * turn % boundaries.len()];
    let region = placement.get_region(key.clone()).await.map_err(|it| it.to_string())?.region;
    let result = if region.range.start == *key {
        placement.merge_region(region.id, None).await.map(drop)
    } else {
        placement
            .split_region(SplitRegionRequest { keys: vec![key.clone()], region_id: 0 })
            .await
            .map(drop)
    };
    result.map_err(|error| error.to_string())
}

struct GrpcEndpoints {
    channels: Vec<Channel>,
    origin: Instant,
    rng: Mutex<SmallRng>,
}

impl Endpoints for GrpcEndpoints {
    fn count(&self) -> usize {
        self.channels.len()
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn random_below(&self, end: u64) -> u64 {
        self.rng.lock().random_range(0..end)
    }

    fn sleep(&self, ms: u64) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(Duration::from_millis(ms)))
    }

    fn call(&self, gateway: usize, request: Request) -> BoxFuture<'_, Result<Reply, Failure>> {
        Box::pin(send(self.channels[gateway].clone(), request))
    }

    fn watch(
        &self,
        gateway: usize,
        requests: UnboundedReceiver<pb::WatchRequest>,
    ) -> WatchResponses {
        let mut client = WatchClient::new(self.channels[gateway].clone());
        let open = async move { client.watch(requests).await.map(tonic::Response::into_inner) };
        open.try_flatten_stream().map_err(Failure::from).boxed()
    }
}

async fn send(channel: Channel, request: Request) -> Result<Reply, Failure> {
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    let mut locks = LockClient::new(channel);
    Ok(match request {
        Request::Kv(txn) => Reply::from_kv(match txn.encode() {
            KvRequest::RequestRange(it) => {
                KvResponse::ResponseRange(kv.range(it).await?.into_inner())
            }
            KvRequest::RequestPut(it) => KvResponse::ResponsePut(kv.put(it).await?.into_inner()),
            KvRequest::RequestDeleteRange(it) => {
                KvResponse::ResponseDeleteRange(kv.delete_range(it).await?.into_inner())
            }
            KvRequest::RequestTxn(it) => KvResponse::ResponseTxn(kv.txn(it).await?.into_inner()),
        }),
        Request::Compact { revision } => {
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
            Reply::default()
        }
        Request::Grant { lease: id, ttl } => {
            leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
            Reply::default()
        }
        Request::KeepAlive { lease: id } => {
            let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]);
            let response = leases.lease_keep_alive(requests).await?.into_inner().message().await?;
            Reply::from_keep_alive(&response.ok_or(Status::unavailable("the stream ended"))?)?
        }
        Request::Revoke { lease: id } => {
            let request = pb::LeaseRevokeRequest { id };
            Reply::from_header(leases.lease_revoke(request).await?.into_inner().header)
        }
        Request::Lock { lease } => {
            let request = pb::LockRequest { name: LOCK_NAME.into(), lease };
            Reply::from_header(locks.lock(request).await?.into_inner().header)
        }
        Request::Unlock { lease } => {
            let request = pb::UnlockRequest { key: lock_key(lease) };
            Reply::from_header(locks.unlock(request).await?.into_inner().header)
        }
    })
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let text = status.message().to_owned();
        match (status.code(), status.message()) {
            (_, "etcdserver: requested lease not found") => Self::LeaseNotFound,
            (_, "etcdserver: mvcc: required revision has been compacted") => Self::Compacted,
            (_, "etcdserver: no leader" | "etcdserver: too many requests") => Self::Refused(text),
            // A broken connection can cause any of these.
            (Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal, _) => {
                Self::Unknown(text)
            }
            _ => Self::Unexpected(text),
        }
    }
}
