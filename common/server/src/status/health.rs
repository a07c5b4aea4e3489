//! The standard gRPC health service, from `tonic-health`. It reports `SERVING` until shutdown
//! begins.

use futures::stream::{BoxStream, StreamExt as _};
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response};
use tonic_health::server::{HealthReporter, HealthService};

/// The serving status of this process.
#[derive(Debug)]
pub struct ProcessHealth {
    services: &'static [&'static str],
    reporter: HealthReporter,
}

impl ProcessHealth {
    /// Reports `SERVING` for `services`, and for the empty name, which means the whole process.
    pub async fn serving(services: &'static [&'static str]) -> Self {
        let health = Self { services, reporter: HealthReporter::new() };
        health.set(ServingStatus::Serving).await;
        health
    }

    /// Returns the gRPC service that reports this status.
    pub fn server(&self) -> HealthServer<impl Health + use<>> {
        HealthServer::new(WatchAnyName(HealthService::from_health_reporter(self.reporter.clone())))
    }

    /// Reports `NOT_SERVING` from now on.
    pub async fn set_not_serving(&self) {
        self.set(ServingStatus::NotServing).await;
    }

    /// Reports `NOT_SERVING`, and then ends the open watch streams, which would delay a graceful
    /// shutdown of the server.
    pub async fn close(mut self) {
        self.set_not_serving().await;
        for name in self.names() {
            // Removing a name ends its streams. Add it again for later checks.
            self.reporter.clear_service_status(name).await;
            self.reporter.set_service_status(name, ServingStatus::NotServing).await;
        }
    }

    async fn set(&self, status: ServingStatus) {
        for name in self.names() {
            self.reporter.set_service_status(name, status).await;
        }
    }

    fn names(&self) -> Vec<&'static str> {
        [&[""], self.services].concat()
    }
}

/// Responds to `Watch` of an unknown name with `SERVICE_UNKNOWN` and keeps the stream open, as the
/// protocol requires. `tonic-health` fails such a call with `NOT_FOUND`.
struct WatchAnyName(HealthService);

#[tonic::async_trait]
impl Health for WatchAnyName {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.0.check(request).await
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if let Ok(known) = self.0.watch(request).await {
            return Ok(Response::new(known.into_inner().boxed()));
        }
        // Derive the stream from the whole process's status, so that it also ends at shutdown.
        let process = self.0.watch(Request::new(HealthCheckRequest::default())).await?;
        let status = health_check_response::ServingStatus::ServiceUnknown.into();
        let unknown = process.into_inner().map(move |_| HealthCheckResponse { status }).map(Ok);
        Ok(Response::new(unknown.boxed()))
    }
}

#[cfg(test)]
mod tests {
    use health_check_response::ServingStatus::{NotServing, ServiceUnknown, Serving};

    use super::*;

    fn request(service: &str) -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest { service: service.to_owned() })
    }

    #[tokio::test]
    async fn closing_ends_all_watches_and_checks_report_not_serving() {
        let health = ProcessHealth::serving(&["a"]).await;
        let service = WatchAnyName(HealthService::from_health_reporter(health.reporter.clone()));
        let mut known = service.watch(request("a")).await.unwrap().into_inner();
        let mut unknown = service.watch(request("b")).await.unwrap().into_inner();
        assert_eq!(known.next().await.unwrap().unwrap().status(), Serving);
        assert_eq!(unknown.next().await.unwrap().unwrap().status(), ServiceUnknown);

        health.close().await;
        for (watch, last) in [(known, NotServing), (unknown, ServiceUnknown)] {
            let rest: Vec<_> = watch.map(|response| response.unwrap().status()).collect().await;
            assert_eq!(rest, [last]);
        }
        assert_eq!(service.check(request("")).await.unwrap().get_ref().status(), NotServing);
    }
}
