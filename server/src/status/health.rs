//! The standard gRPC health service. It reports `SERVING` until shutdown begins.

use std::pin::Pin;

use futures::Stream;
use quorate_proto::wire::health::health_check_response::ServingStatus;
use quorate_proto::wire::health::health_server::Health;
use quorate_proto::wire::health::{HealthCheckRequest, HealthCheckResponse};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

/// Reports whether this process is serving.
#[derive(Clone, Debug)]
pub struct HealthService {
    services: &'static [&'static str],
    serving: watch::Receiver<bool>,
}

impl HealthService {
    /// Creates a service that reports the value of `serving`. Watch streams end when its sender is
    /// dropped. Clients may query `services`, or the empty name for the whole process.
    pub fn new(services: &'static [&'static str], serving: watch::Receiver<bool>) -> Self {
        Self { services, serving }
    }

    fn knows(&self, service: &str) -> bool {
        service.is_empty() || self.services.contains(&service)
    }
}

fn response(serving: bool) -> HealthCheckResponse {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        if !self.knows(&service) {
            return Err(Status::not_found(format!("no service {service:?} here; ask for \"\"")));
        }
        Ok(Response::new(response(*self.serving.borrow())))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let known = self.knows(&request.into_inner().service);
        let mut serving = self.serving.clone();
        serving.mark_changed();
        let stream = futures::stream::unfold(serving, move |mut serving| async move {
            // End the stream once the sender is dropped.
            serving.changed().await.ok()?;
            let status = if known {
                response(*serving.borrow_and_update())
            } else {
                HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() }
            };
            Some((Ok(status), serving))
        });
        Ok(Response::new(Box::pin(stream)))
    }
}
