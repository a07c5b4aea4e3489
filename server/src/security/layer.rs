//! The authorization layer for all gRPC services and HTTP status pages. It runs before a request is
//! decoded.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use quorate_proto::access::{
    AccessDenial, Requirement, audited_as, page_requirement, rpc_requirement,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode};
use tower::Service;
use tower::layer::{LayerFn, layer_fn};

use crate::listen::Caller;

/// Wraps gRPC services so that only authorized calls reach them.
#[derive(Clone, Debug)]
pub struct Authorized<S>(pub S);

impl<S> Authorized<S> {
    /// Returns the layer for a server builder.
    pub fn layer() -> LayerFn<fn(S) -> Self> {
        layer_fn(Self)
    }
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>>
    for Authorized<S>
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match authorize_call(&request) {
            Ok(()) => Either::Left(self.0.call(request)),
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}

fn authorize_call(request: &Request<Body>) -> Result<(), Status> {
    let (caller, path) = (Caller::of(request.extensions())?, request.uri().path());
    let Some(requirement) = rpc_requirement(path) else {
        // TiKV's clients try newer RPCs first, and fall back only on `UNIMPLEMENTED`.
        return caller
            .permissions()
            .check(Requirement::Node)
            .map_err(|_| Status::unimplemented(""));
    };
    check(caller, requirement).map_err(|denial| match denial {
        AccessDenial::Unauthenticated(message) => Status::unauthenticated(message),
        AccessDenial::Forbidden(_) => Status::permission_denied(denial.to_string()),
        AccessDenial::Pending => Status::unavailable(denial.to_string()),
    })?;
    if requirement == Requirement::Admin
        && let Some(call) = audited_as(path)
    {
        caller.security().record_call(caller, call);
    }
    Ok(())
}

/// Checks that the caller may view the page at `path`.
///
/// # Errors
/// If access is denied, returns the HTTP status and body to respond with.
pub fn authorize_page(caller: &Caller, path: &str) -> Result<(), (StatusCode, String)> {
    let Some(requirement) = page_requirement(path) else {
        return caller
            .permissions()
            .check(Requirement::Node)
            .map_err(|_| (StatusCode::NOT_FOUND, String::new()));
    };
    check(caller, requirement).map_err(|denial| {
        let status = match denial {
            AccessDenial::Unauthenticated(_) | AccessDenial::Forbidden(_) => StatusCode::FORBIDDEN,
            AccessDenial::Pending => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, format!("{denial}\n"))
    })
}

fn check(caller: &Caller, requirement: Requirement) -> Result<(), AccessDenial> {
    caller
        .permissions()
        .check(requirement)
        .inspect_err(|denial| caller.security().record_denial(caller, denial))
}
