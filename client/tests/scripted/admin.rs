//! The two calls of a mock placement's `Admin` service that other calls of the client depend on.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use quorate_proto::codec::Messages;
use quorate_proto::wire::placement::{BeginChangeResponse, Setting, SettingsResponse};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};

use crate::cluster::Shared;

#[derive(Clone)]
pub(crate) struct Admin(pub(crate) Shared);

impl Admin {
    fn settings(&self) -> Result<SettingsResponse, Status> {
        let mut state = self.0.lock().unwrap();
        state.settings_calls += 1;
        if state.denies_settings {
            return Err(Status::permission_denied("permission denied: the role monitor"));
        }
        let value = state.unannounced_version.unwrap_or_default().to_string();
        let version = Setting { name: "cluster_version".to_owned(), value, ..Setting::default() };
        Ok(SettingsResponse { settings: vec![version] })
    }
}

impl NamedService for Admin {
    const NAME: &'static str = "quorate.placement.Admin";
}

impl Service<http::Request<Body>> for Admin {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.uri().path().rsplit('/').next() {
            Some("Settings") => respond(request, self.settings()),
            Some("BeginChange") => {
                respond(request, Ok(BeginChangeResponse { last_receipt: Some(0) }))
            }
            _ => respond::<()>(request, Err(Status::unimplemented("not supported by the mock"))),
        }
    }
}

/// A handler that ignores its request.
struct Fixed<T>(Result<T, Status>);

impl<T: Clone> UnaryService<()> for Fixed<T> {
    type Response = T;
    type Future = Ready<Result<Response<T>, Status>>;

    fn call(&mut self, _: Request<()>) -> Self::Future {
        ready(self.0.clone().map(Response::new))
    }
}

fn respond<T: prost::Message + Clone + 'static>(
    request: http::Request<Body>,
    result: Result<T, Status>,
) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
    Box::pin(async move {
        let mut grpc = Grpc::new(Messages::<T, ()>::default());
        Ok(grpc.unary(Fixed(result), request).await)
    })
}
