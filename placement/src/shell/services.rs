//! All services behind one port, and the one page that is there, too.
//!
//! Services are reached by HTTP/2 alone: no web browser sends requests of gRPC in that form by itself, so no
//! page that somebody opens can change a cluster next to them. TiKV's tools ask for the number of regions in
//! plain HTTP at the same address; nothing else is answered there.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either, FutureExt as _};
use quorate_consensus::node::listen::Caller;
use quorate_consensus::node::security::{Authorized, authorize_page};
use quorate_proto::access::Principal;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use tonic::service::Routes;

use super::cluster::ServiceContext;
use super::forward::Forwarder;
use crate::core::driver::requests::routes::CountRegions;

/// Where PD tells of all regions.
const REGIONS: &str = "/pd/api/v1/regions";

/// Lets requests in.
#[derive(Clone)]
pub(super) struct Door {
    routes: Authorized<Forwarder>,
    cluster: Arc<ServiceContext>,
}

impl Door {
    /// To these services.
    pub(super) fn new(routes: Routes, cluster: &Arc<ServiceContext>) -> Self {
        Self {
            routes: Authorized(Forwarder::new(routes.prepare(), cluster)),
            cluster: Arc::clone(cluster),
        }
    }
}

impl Service<Request<Body>> for Door {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        <Authorized<Forwarder> as Service<Request<Body>>>::Future,
        BoxFuture<'static, Result<Self::Response, Infallible>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let asks_for_page = request.method() == Method::GET && request.uri().path() == REGIONS;
        if asks_for_page && let Ok(caller) = Caller::of(request.extensions()).cloned() {
            let cluster = Arc::clone(&self.cluster);
            return Either::Right(async move { Ok(regions(&cluster, &caller).await) }.boxed());
        }
        if request.version() == Version::HTTP_2 {
            return Either::Left(self.routes.call(request));
        }
        let words = "this is quorate's placement, which speaks gRPC here; its pages are at its status address\n";
        let refused = text(StatusCode::NOT_FOUND, words.to_owned());
        Either::Right(std::future::ready(Ok(refused)).boxed())
    }
}

/// How many regions there are; where another member leads, its address.
async fn regions(cluster: &ServiceContext, caller: &Caller) -> Response<Body> {
    if let Err((status, words)) = authorize_page(caller, REGIONS) {
        return text(status, words);
    }
    let refused = match cluster.ask(CountRegions).await {
        Ok(count) => {
            let mut page = text(StatusCode::OK, format!("{}\n", json!({ "count": count })));
            let json = HeaderValue::from_static("application/json");
            page.headers_mut().insert(header::CONTENT_TYPE, json);
            return page;
        }
        Err(refused) => refused,
    };
    let leader = cluster.with_driver(|driver, state, _| driver.leader(state));
    let elsewhere = leader.filter(|leader| leader.id != cluster.local.me.id);
    let there = elsewhere.and_then(|leader| {
        HeaderValue::try_from(format!("{}://{}{REGIONS}", scheme(caller), leader.address)).ok()
    });
    let words = format!("{}\n", refused.message());
    match there {
        Some(there) => {
            let mut page = text(StatusCode::TEMPORARY_REDIRECT, words);
            page.headers_mut().insert(header::LOCATION, there);
            page
        }
        None => text(StatusCode::SERVICE_UNAVAILABLE, words),
    }
}

/// Each client is sent on the way it came: while TLS is switched on there are both kinds.
pub(super) fn scheme(caller: &Caller) -> &'static str {
    if *caller.principal() == Principal::Plain { "http" } else { "https" }
}

fn text(status: StatusCode, words: String) -> Response<Body> {
    let mut page = Response::new(Body::new(words));
    *page.status_mut() = status;
    page
}
