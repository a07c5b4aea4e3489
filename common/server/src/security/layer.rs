//! The authorization layer for all gRPC services and HTTP status pages. It runs before a request's
//! body is read.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use quorate_proto::access::{
    AccessDenial, Requirement, audited_as, page_requirement, rpc_requirement,
};
use quorate_proto::footprint::request_type;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Method, Request, Response, StatusCode, header};
use tower::layer::layer_fn;
use tower::{Layer, Service};

use crate::browser::OwnHosts;
use crate::forward::restore_caller;
use crate::inbound::{InspectedBody, Inspector, MemoryShares};
use crate::listen::Caller;

/// Wraps gRPC services so that only authorized calls reach them, and only messages within the
/// [limits](crate::inbound).
#[derive(Clone, Debug)]
pub struct Authorized<S> {
    services: S,
    shares: Arc<MemoryShares>,
}

impl<S> Authorized<S> {
    /// Wraps `services`. The large messages of one caller may take `share_bytes` of memory at once.
    pub fn new(services: S, share_bytes: usize) -> Self {
        Self { services, shares: Arc::new(MemoryShares::new(share_bytes)) }
    }

    /// Returns the layer for a server builder.
    pub fn layer(share_bytes: usize) -> impl Layer<S, Service = Self> + Clone {
        layer_fn(move |services| Self::new(services, share_bytes))
    }

    /// Authorizes a call, and returns the inspector for its messages.
    fn admit(&self, request: &mut Request<Body>) -> Result<Inspector, Status> {
        // With TLS, a browser speaks HTTP/2, and presents the certificate that it has for the console.
        OwnHosts::of_process()
            .check_origin(request.headers())
            .map_err(|refusal| Status::permission_denied(refusal.to_string()))?;
        restore_caller(request)?;
        let (caller, path) = (Caller::of(request.extensions())?, request.uri().path());
        // TiKV's clients try newer RPCs first, and fall back only on `UNIMPLEMENTED`.
        let request = request_type(path).ok_or_else(|| unimplemented(path))?;
        let requirement = rpc_requirement(path).unwrap_or(Requirement::Node);
        require(caller, requirement)?;
        // Clients that use up the connection limit must not cut off the cluster's own processes.
        if requirement == Requirement::Node {
            caller.mark_as_peer();
        }
        if requirement == Requirement::Admin
            && let Some(call) = audited_as(path)
        {
            caller.security().record_call(caller, call);
        }
        // Replication has its own flow control.
        let shares = (requirement != Requirement::Node).then(|| Arc::clone(&self.shares));
        Ok(Inspector::new(path, request, caller.clone(), shares))
    }
}

impl<S> Service<Request<Body>> for Authorized<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Send, Future: Send> + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let inspector = match self.admit(&mut request) {
            Ok(inspector) => inspector,
            Err(_) if !is_grpc(&request) => {
                return Box::pin(ready(Ok(not_a_page(request.method()))));
            }
            Err(status) => return Box::pin(ready(Ok(status.into_http()))),
        };
        let (mut head, body) = request.into_parts();
        let (uri, body) = (head.uri.clone(), InspectedBody::new(body, inspector));
        head.extensions.insert(body.clone());
        let response = self.services.call(Request::from_parts(head, Body::new(body.clone())));
        Box::pin(async move {
            let response = response.await?;
            // A unary request stays in memory until here.
            drop(body);
            Ok(if is_unrouted(&response) {
                unimplemented(uri.path()).into_http()
            } else {
                response
            })
        })
    }
}

fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Rejects a plain HTTP request. A gRPC error has the status 200, which would pass a health check.
fn not_a_page(method: &Method) -> Response<Body> {
    let message = "this is a Quorate gRPC port; the HTTP pages are at the status address\n";
    let body = if method == Method::HEAD { Body::empty() } else { Body::new(message.to_owned()) };
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// Returns true for tonic's response to an RPC that this process lacks: `UNIMPLEMENTED` (12) without
/// a message.
fn is_unrouted(response: &Response<Body>) -> bool {
    let headers = response.headers();
    headers.get("grpc-status").is_some_and(|code| code == "12")
        && !headers.contains_key("grpc-message")
}

fn unimplemented(path: &str) -> Status {
    Status::unimplemented(format!("this Quorate server does not implement {path:.200}"))
}

/// Checks a requirement, and returns a denial as a gRPC status.
///
/// # Errors
/// The caller lacks the permission.
pub fn require(caller: &Caller, requirement: Requirement) -> Result<(), Status> {
    check(caller, requirement).map_err(|denial| match denial {
        AccessDenial::Unauthenticated(message) => Status::unauthenticated(message),
        AccessDenial::Forbidden(_) => Status::permission_denied(denial.to_string()),
        AccessDenial::Pending => Status::unavailable(denial.to_string()),
    })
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
