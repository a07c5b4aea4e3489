//! The gRPC service from which placement members sample this store for the console.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use quorate_proto::wire::placement::performance_server::{Performance, PerformanceServer};
use quorate_proto::wire::placement::{
    LatencyBucket, PerformanceRequest, PerformanceSample, RequestTotals, SlowRequestList,
};
use quorate_server::{processor_time, resident_bytes};
use tonic::{Request, Response, Status};

use super::status_pages;
use crate::core::request::RequestKind;
use crate::shell::process::metrics::{RequestOutcome, StoreMetrics};
use crate::shell::service::RequestHandler;
use crate::shell::tasks::driver::AgentDriver;

/// Request kinds that the charts omit. A watch is a long poll, so its duration is not a latency.
/// Lock scans would show the console's own requests as client traffic.
const OMITTED: [RequestKind; 2] = [RequestKind::Watch, RequestKind::ScanLock];

/// Reads the store's counters. It does not use the engine, so it responds even if the disk hangs.
pub(crate) struct PerformanceService {
    identity: PerformanceRequest,
    incarnation: u64,
    started: Instant,
    handler: Arc<RequestHandler>,
    metrics: Arc<StoreMetrics>,
}

impl PerformanceService {
    /// Creates the service of a store whose process started at `started`.
    pub(crate) fn server(driver: &AgentDriver, started: Instant) -> PerformanceServer<Self> {
        let (cluster_id, store_id) = (driver.identity.cluster_id, driver.identity.store.0);
        PerformanceServer::new(Self {
            identity: PerformanceRequest { cluster_id, store_id },
            incarnation: driver.joiner.incarnation,
            started,
            handler: Arc::clone(&driver.handler),
            metrics: Arc::clone(&driver.metrics),
        })
    }

    fn check_identity(&self, request: &Request<PerformanceRequest>) -> Result<(), Status> {
        if *request.get_ref() != self.identity {
            return Err(Status::not_found("another store has this address"));
        }
        Ok(())
    }

    fn totals(&self, kinds: impl Iterator<Item = RequestKind>) -> RequestTotals {
        let (mut succeeded, mut buckets) = (0, BTreeMap::new());
        for kind in kinds {
            succeeded += self.metrics.requests.get(kind, RequestOutcome::Ok);
            for (upper_us, count) in self.metrics.latency.get(kind).buckets() {
                *buckets.entry(upper_us).or_default() += count;
            }
        }
        let latency =
            buckets.into_iter().map(|(upper_us, count)| LatencyBucket { upper_us, count });
        RequestTotals { succeeded, latency: latency.collect() }
    }
}

#[tonic::async_trait]
impl Performance for PerformanceService {
    async fn sample(
        &self,
        request: Request<PerformanceRequest>,
    ) -> Result<Response<PerformanceSample>, Status> {
        self.check_identity(&request)?;
        let kinds = || RequestKind::ALL.into_iter().filter(|kind| !OMITTED.contains(kind));
        let count = |outcome| kinds().map(|kind| self.metrics.requests.get(kind, outcome)).sum();
        let (replicas, leaders, _) = status_pages::count_regions(self.handler.directory());
        Ok(Response::new(PerformanceSample {
            incarnation: self.incarnation,
            uptime_ms: self.started.elapsed().as_millis() as u64,
            reads: Some(self.totals(kinds().filter(|kind| kind.is_read()))),
            writes: Some(self.totals(kinds().filter(|kind| !kind.is_read()))),
            rerouted: count(RequestOutcome::Rerouted),
            busy: count(RequestOutcome::Busy),
            invalid: count(RequestOutcome::Invalid),
            undetermined: count(RequestOutcome::Undetermined),
            cpu_us: processor_time().as_micros() as u64,
            resident_bytes: resident_bytes().unwrap_or(0),
            replicas,
            leaders,
            requests_in_flight: self.handler.budget().requests() as u64,
        }))
    }

    async fn slow_requests(
        &self,
        request: Request<PerformanceRequest>,
    ) -> Result<Response<SlowRequestList>, Status> {
        self.check_identity(&request)?;
        Ok(Response::new(SlowRequestList { requests: self.handler.slow_log.recent() }))
    }
}
