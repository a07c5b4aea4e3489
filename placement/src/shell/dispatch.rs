//! Dispatches requests on the listen port to the gRPC services or to PD's HTTP paths.
//!
//! The services accept only HTTP/2, which browsers do not use without TLS. That keeps a web page
//! from changing a plaintext cluster on the user's network. TiKV's tools query the region count
//! and the pages of [`pd_http`] at the same address; no other HTTP path is served.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either, FutureExt as _};
use quorate_proto::wire::placement::placement_client::PlacementClient;
use quorate_proto::wire::placement::{StatusRequest, StatusResponse};
use quorate_server::forward::Forwarding;
use quorate_server::listen::Caller;
use quorate_server::security::{Authorized, authorize_page};
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

use super::context::ServiceContext;
use super::forward::MemberForwarding;
use super::pd_http::{self, json_page, scheme, text};
use super::status;
use crate::core::driver::requests::routes::CountRegions;

/// The path of PD's region list.
const REGIONS: &str = "/pd/api/v1/regions";
/// The memory that one caller's large requests may take at once.
const SHARE_BYTES: usize = 64 << 20;

/// The top-level service of the listen port: authorizes and dispatches requests.
#[derive(Clone)]
pub(super) struct Dispatcher {
    routes: Authorized<Forwarding<Routes>>,
    ctx: Arc<ServiceContext>,
}

impl Dispatcher {
    pub(super) fn new(routes: Routes, ctx: &Arc<ServiceContext>) -> Self {
        let routes = Forwarding::new(routes.prepare(), Arc::new(MemberForwarding::new(ctx)));
        Self { routes: Authorized::new(routes, SHARE_BYTES), ctx: Arc::clone(ctx) }
    }
}

impl Service<Request<Body>> for Dispatcher {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        <Authorized<Forwarding<Routes>> as Service<Request<Body>>>::Future,
        BoxFuture<'static, Result<Self::Response, Infallible>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let asks_for_page = request.method() == Method::GET && request.uri().path() == REGIONS;
        if asks_for_page && let Ok(caller) = Caller::of(request.extensions()).cloned() {
            let ctx = Arc::clone(&self.ctx);
            return Either::Right(async move { Ok(regions(&ctx, &caller).await) }.boxed());
        }
        if pd_http::is_page(&request)
            && let Ok(caller) = Caller::of(request.extensions()).cloned()
        {
            let (ctx, uri) = (Arc::clone(&self.ctx), request.uri().clone());
            let page = async move { Ok(pd_http::page(&caller, &uri, leader_status(&ctx)).await) };
            return Either::Right(page.boxed());
        }
        if request.version() == Version::HTTP_2 {
            return Either::Left(self.routes.call(request));
        }
        let message =
            "this is quorate's placement gRPC port; the HTTP pages are at the status address\n";
        let refused = text(StatusCode::NOT_FOUND, message.to_owned());
        Either::Right(std::future::ready(Ok(refused)).boxed())
    }
}

/// Returns the cluster's status. A follower fetches it from the leader with its own certificate.
async fn leader_status(ctx: &ServiceContext) -> Result<StatusResponse, String> {
    let leader = ctx.ask_driver(|driver, state, _| driver.leader(state)).await;
    let result = match leader.filter(|leader| leader.id != ctx.local.me.id) {
        Some(leader) => {
            let channel = ctx.security.dialer().dial(&leader.address).await;
            let channel = channel.map_err(|why| format!("cannot reach {}: {why}", leader.name))?;
            let response = PlacementClient::new(channel).status(StatusRequest::default()).await;
            response.map(tonic::Response::into_inner)
        }
        None => status::status(ctx, &MetadataMap::new()).await,
    };
    result.map_err(|refusal| refusal.message().to_owned())
}

/// Returns the region count, or a redirect if another member is the leader.
async fn regions(ctx: &ServiceContext, caller: &Caller) -> Response<Body> {
    if let Err((status, message)) = authorize_page(caller, REGIONS) {
        return text(status, message);
    }
    let refused = match ctx.execute(CountRegions).await {
        Ok(count) => return json_page(format!("{}\n", json!({ "count": count }))),
        Err(refused) => refused,
    };
    let leader = ctx.ask_driver(|driver, state, _| driver.leader(state)).await;
    let remote_leader = leader.filter(|leader| leader.id != ctx.local.me.id);
    let leader_url = remote_leader.and_then(|leader| {
        HeaderValue::try_from(format!("{}://{}{REGIONS}", scheme(caller), leader.address)).ok()
    });
    let message = format!("{}\n", refused.message());
    match leader_url {
        Some(leader_url) => {
            let mut page = text(StatusCode::TEMPORARY_REDIRECT, message);
            page.headers_mut().insert(header::LOCATION, leader_url);
            page
        }
        None => text(StatusCode::SERVICE_UNAVAILABLE, message),
    }
}
