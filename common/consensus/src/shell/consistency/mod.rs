//! Runs [consistency checks](crate::consistency) for stores and placement members alike.
//!
//! [`CheckedMachine`] wraps the state machine and takes a snapshot when it applies a check's
//! *marker*, the no-op log entry at which every replica computes its checksum.
//! [`ConsistencyService`] leads checks (`leader`) and takes part in them (`replica`). A replica's
//! participation lasts as long as one gRPC stream, so a leader that fails leaves no snapshot and no
//! thread behind.

mod leader;
mod machine;
mod replica;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate_engine::EngineError;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::consistency::consistency_client::ConsistencyClient;
use quorate_proto::wire::consistency::consistency_server::{Consistency, ConsistencyServer};
use quorate_proto::wire::consistency::{
    CheckReport, CheckRequest, CheckStep, RepairRequest, StateChecksum,
};
use quorate_proto::wire::placement::CheckFinding;
use quorate_proto::{KeyRange, NodeId, PeerId, RegionId};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

pub use self::machine::{CheckedMachine, LocalChecks};
use super::{AddressResolver, Monitor};
use crate::consistency::{CheckId, ThrottleCallback};
use crate::members::GroupMember;
use crate::snapshot::SnapshotSource;

/// Time limit for connecting, and for announcing a check or delivering its report.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a replica to apply the marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for a whole check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

type ChecksumStream = BoxStream<'static, Result<StateChecksum, Status>>;

/// The operations that a check needs from a store or a placement member.
pub trait CheckHost: Send + Sync + 'static {
    /// Returns the id of this process.
    fn node(&self) -> NodeId;

    /// Returns the local replica of a group, if it has data.
    fn peer(&self, group: RegionId) -> Option<PeerId>;

    /// Returns the members in a group's applied configuration, if this process leads it.
    fn led_members(&self, group: RegionId) -> Option<Vec<GroupMember>>;

    /// Returns a region's keys. Placement's own group has none.
    fn keys(&self, _group: RegionId) -> Option<KeyRange> {
        None
    }

    /// Has placement record a check of [`Self::keys`], and returns whether they are disputed.
    fn record_check(&self, _finding: CheckFinding) -> BoxFuture<'_, Result<bool, String>> {
        Box::pin(std::future::ready(Ok(false)))
    }

    /// Replicates a no-op command that carries the check's marker, and waits until it is applied
    /// locally.
    fn propose_marker(&self, group: RegionId, id: CheckId) -> BoxFuture<'_, Result<(), String>>;

    /// Computes the checksum of a snapshot, on a background thread.
    ///
    /// # Errors
    /// If the engine cannot be read.
    fn checksum(
        &self,
        source: SnapshotSource,
        throttle: ThrottleCallback<'_>,
    ) -> Result<Option<StateChecksum>, EngineError>;

    /// Takes the local replica out of service, because it differs from the majority. Must not
    /// block.
    fn on_diverged(&self, group: RegionId, peer: PeerId, reason: String);

    /// Like [`Self::on_diverged`], for a replica that a repair has saved and now overwrites.
    fn on_repair(&self, group: RegionId, peer: PeerId) {
        self.on_diverged(group, peer, "a repair has chosen another replica".to_owned());
    }

    /// Notes whether a check has left a group's keys disputed. Must not block.
    fn on_verdict(&self, _group: RegionId, _is_disputed: bool) {}
}

/// The gRPC service of consistency checks.
#[derive(Clone)]
pub struct ConsistencyService {
    host: Arc<dyn CheckHost>,
    checks: Arc<LocalChecks>,
    addresses: Arc<dyn AddressResolver>,
    monitor: Arc<Monitor>,
}

impl ConsistencyService {
    /// Creates the service. `checks` must be those of the node's [`CheckedMachine`].
    pub fn new(
        host: Arc<dyn CheckHost>,
        checks: Arc<LocalChecks>,
        addresses: Arc<dyn AddressResolver>,
        monitor: Arc<Monitor>,
    ) -> Self {
        monitor.watch_checks(Arc::clone(&checks));
        Self { host, checks, addresses, monitor }
    }

    /// Wraps the service for a tonic server.
    pub fn server(&self) -> ConsistencyServer<Self> {
        ConsistencyServer::new(self.clone())
    }
}

/// Connects to the service of another process. If that process hangs, keepalives fail the calls.
///
/// # Errors
/// `UNAVAILABLE` if no connection is made in time.
pub async fn connect(dialer: &Dialer, address: &str) -> Result<ConsistencyClient<Channel>, Status> {
    let unavailable = |why: String| Status::unavailable(format!("cannot reach {address}: {why}"));
    let endpoint = quorate_proto::tls::endpoint(address)
        .map_err(|error| unavailable(error.to_string()))?
        .connect_timeout(CALL_TIMEOUT)
        .http2_keep_alive_interval(CALL_TIMEOUT)
        .keep_alive_timeout(MARKER_TIMEOUT);
    dialer.connect(&endpoint).await.map(ConsistencyClient::new).map_err(unavailable)
}

#[tonic::async_trait]
impl Consistency for ConsistencyService {
    type ParticipateStream = ChecksumStream;

    async fn check(&self, request: Request<CheckRequest>) -> Result<Response<CheckReport>, Status> {
        self.run_check(RegionId(request.into_inner().region_id), None).await.map(Response::new)
    }

    async fn repair(
        &self,
        request: Request<RepairRequest>,
    ) -> Result<Response<CheckReport>, Status> {
        let repair = request.into_inner();
        self.run_check(RegionId(repair.region_id), Some(&repair)).await.map(Response::new)
    }

    async fn check_scheduled(
        &self,
        request: Request<CheckRequest>,
    ) -> Result<Response<CheckReport>, Status> {
        self.check(request).await
    }

    async fn participate(
        &self,
        request: Request<Streaming<CheckStep>>,
    ) -> Result<Response<ChecksumStream>, Status> {
        self.join(request.into_inner().boxed()).await.map(Response::new)
    }
}
