//! The methods of etcd's API, by their gRPC and JSON paths.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request};
use quorate_proto::access::Requirement;
use quorate_server::browser::OwnHosts;
use quorate_server::grpc_timeout;

use super::call::{Call, Pace, Reply};
use super::inbound::{CALL_BYTES, Inbound};
use super::node::Node;
use super::outbound::{Protocol, Response};
use super::outcome::Outcome;
use super::peer::Peer;
use super::quota::BackendQuota;
use crate::core::error::{Code, Error, Result};
use crate::core::gateway::Gateway;
use crate::core::lease::MAX_RENEWALS;
use crate::pb::{self, alarm_request::AlarmAction, health_check_response::ServingStatus};

/// Interval at which a health stream looks for a change.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait of a write for its turn in busy stores. It keeps its timestamp meanwhile, which
/// GC must not overtake.
const MAX_WRITE_WAIT: Duration = Duration::from_secs(300);
/// The path of a health stream.
pub(super) const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The only method that needs no role.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// Maximum size of a login. It holds the longest name and password, even if JSON escapes them.
const MAX_LOGIN_BYTES: usize = 8 << 10;
/// The starts of the JSON paths that etcd has beyond [`ROUTES`].
const UNIMPLEMENTED: [&str; 3] = ["auth/", "cluster/member/", "maintenance/"];

type Handler = for<'a> fn(Call<'a>, &'a Gateway) -> Reply<'a>;

/// A method.
pub(super) struct Route {
    grpc: &'static str,
    /// The paths below `/v3/`.
    json: &'static [&'static str],
    is_streamed: bool,
    /// Whether a call waits for other clients, so that its duration says nothing about the gateway.
    pub(super) waits: bool,
    handler: Handler,
}

impl Route {
    /// Returns the name in metrics, such as `KV/Range`.
    pub(super) fn name(&self) -> &'static str {
        self.grpc.rsplit('.').next().unwrap_or_default()
    }

    /// Returns the labels of a unary method in etcd's metrics, or `None` for a stream.
    pub(super) fn grpc_labels(&self) -> Option<[(&'static str, &'static str); 3]> {
        let (service, method) = self.grpc[1..].split_once('/').filter(|_| !self.is_streamed)?;
        Some([("grpc_method", method), ("grpc_service", service), ("grpc_type", "unary")])
    }
}

const fn unary(grpc: &'static str, json: &'static [&'static str], handler: Handler) -> Route {
    Route { grpc, json, is_streamed: false, waits: false, handler }
}

const fn waiting(grpc: &'static str, json: &'static [&'static str], handler: Handler) -> Route {
    Route { grpc, json, is_streamed: false, waits: true, handler }
}

const fn streamed(grpc: &'static str, json: &'static [&'static str], handler: Handler) -> Route {
    Route { grpc, json, is_streamed: true, waits: false, handler }
}

/// All methods, the most frequent first.
pub(super) static ROUTES: &[Route] = &[
    unary("/etcdserverpb.KV/Range", &["kv/range"], |call, to| {
        let client = call.client;
        call.listing(|it| to.kv.paged_range(it, client))
    }),
    unary("/etcdserverpb.KV/Txn", &["kv/txn"], |call, to| {
        let client = call.client;
        call.listing(|it| to.kv.paged_txn(it, client))
    }),
    unary("/etcdserverpb.KV/Put", &["kv/put"], |call, to| {
        let client = call.client;
        call.unary(|it| to.kv.put(it, client))
    }),
    unary("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], |call, to| {
        let client = call.client;
        call.listing(|it| to.kv.paged_delete_range(it, client))
    }),
    streamed("/etcdserverpb.KV/RangeStream", &[], |call, to| Box::pin(call.range_stream(&to.kv))),
    unary("/etcdserverpb.KV/Compact", &["kv/compaction"], |call, to| {
        call.unary(|it| to.kv.compact(it))
    }),
    streamed(WATCH, &["watch"], |call, to| Box::pin(watch(call, to))),
    streamed("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], keep_alive),
    unary("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], |call, to| {
        let client = call.client;
        call.unary(|it| to.leases.grant(it, client))
    }),
    unary("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], |call, to| {
        call.unary(|it| to.leases.revoke(it))
    }),
    unary(
        "/etcdserverpb.Lease/LeaseTimeToLive",
        &["lease/timetolive", "kv/lease/timetolive"],
        |call, to| call.unary(|it| to.leases.time_to_live(it)),
    ),
    unary("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], |call, to| {
        call.unary(|_: pb::LeaseLeasesRequest| to.leases.list())
    }),
    waiting("/v3lockpb.Lock/Lock", &["lock/lock"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.waiting(|it| async move { services.lock(it).await })
    }),
    unary("/v3lockpb.Lock/Unlock", &["lock/unlock"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.unary(|it| async move { services.unlock(it).await })
    }),
    waiting("/v3electionpb.Election/Campaign", &["election/campaign"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.waiting(|it| async move { services.campaign(it).await })
    }),
    unary("/v3electionpb.Election/Proclaim", &["election/proclaim"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.unary(|it| async move { services.proclaim(it).await })
    }),
    unary("/v3electionpb.Election/Leader", &["election/leader"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.unary(|it| async move { services.leader(it).await })
    }),
    unary("/v3electionpb.Election/Resign", &["election/resign"], |call, to| {
        let services = to.concurrency.on_behalf_of(call.client);
        call.unary(|it| async move { services.resign(it).await })
    }),
    streamed("/v3electionpb.Election/Observe", &["election/observe"], |call, to| {
        Box::pin(observe(call, to))
    }),
    unary("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], |call, _| {
        let members = &call.backend.members;
        call.unary(|it| members.list(it))
    }),
    unary("/etcdserverpb.Maintenance/Status", &["maintenance/status"], |call, _| {
        let backend = call.backend;
        call.unary(|it| backend.status(it))
    }),
    unary("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], |call, _| {
        let quota = &call.backend.quota;
        call.unary(|it| alarm(it, quota))
    }),
    // Stores reclaim space continuously.
    unary("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], |call, _| {
        call.unary(|_: pb::DefragmentRequest| async { Ok(pb::DefragmentResponse::default()) })
    }),
    unary("/etcdserverpb.Auth/AuthStatus", &["auth/status"], |call, to| {
        let peer = call.peer;
        call.unary(|it| auth_status(it, peer, to))
    }),
    unary(AUTHENTICATE, &["auth/authenticate"], |call, _| Box::pin(authenticate(call))),
    unary("/grpc.health.v1.Health/Check", &[], |call, _| {
        let health = health(&call.peer.node);
        call.unary(move |_: pb::HealthCheckRequest| async move { Ok(health) })
    }),
    streamed(HEALTH_WATCH, &[], watch_health),
];

/// Returns the part of a path of the JSON API that follows its version.
pub(super) fn json_path(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Serves a call.
pub(super) async fn serve(
    peer: Arc<Peer>,
    protocol: Protocol,
    request: Request<Incoming>,
) -> Response {
    let (node, started) = (&peer.node, Instant::now());
    let (head, body) = request.into_parts();
    let (index, requires_leader) = (find(protocol, &head), requires_leader(protocol, &head));
    let origin = OwnHosts::of_process().check_origin(&head.headers);
    let window = peer.flow.window(&head);
    let timeout = grpc_timeout(&head.headers);
    let wait = timeout.map_or(MAX_WRITE_WAIT, |it| it.min(MAX_WRITE_WAIT));
    let token = token(&head);
    drop(head);
    let is_streamed = index.as_ref().is_ok_and(|index| ROUTES[*index].is_streamed);
    let outcome = index
        .as_ref()
        .ok()
        .map(|index| Outcome::new(node, *index, ROUTES[*index].waits, started, timeout));
    let is_login = index.as_ref().is_ok_and(|index| ROUTES[*index].grpc == AUTHENTICATE);
    let login_memory = is_login.then(|| peer.login_memory());
    let memory = login_memory.as_ref().unwrap_or(&peer.queue);
    let mut inbound = Inbound::new(protocol, Some(body), window, memory, node.limits.request);
    let served = async {
        origin.map_err(|refusal| Error::Other(Code::PermissionDenied, refusal.to_string()))?;
        let index = index?;
        if peer.is_surplus {
            return Err(too_many_connections(node));
        }
        // A client that got an error would not repeat its write on another gateway.
        if node.is_starting() && !ROUTES[index].name().starts_with("Health/") {
            let mut memory = peer.queue.reservation();
            memory.grow(CALL_BYTES)?;
            Box::pin(node.started()).await?;
            peer.flow.refresh();
        }
        let admitted = peer.user(token.as_deref().filter(|_| !is_login)).await.and_then(|user| {
            let revocations = user.revocations();
            if !is_login {
                user.check(|permissions| permissions.check(Requirement::AnyRole))?;
            }
            Ok((user, revocations))
        });
        let (user, revocations) = match admitted {
            Err(error @ (Error::InvalidToken | Error::UserEmpty))
                if ROUTES[index].grpc == WATCH =>
            {
                inbound.abandon().await;
                return refuse_watch(node, protocol, &error);
            }
            admitted => admitted?,
        };
        let user = &user;
        let backend = node.backend()?;
        if !node.has_current_roles() || (requires_leader && node.is_cut_off()) {
            return Err(Error::NoLeader);
        }
        let client = &user.client().clone().waiting_until(started + wait);
        let (peer, inbound) = (&peer, &mut inbound);
        let call =
            Call { peer, user, backend, protocol, inbound, requires_leader, revocations, client };
        let response = (ROUTES[index].handler)(call, &backend.gateway).await;
        node.durations[index].record(started.elapsed());
        response
    };
    let served = served.await.map_err(|error| match error {
        // etcd's Go client logs in for every stream, and ends a watch for good after any other code.
        Error::TooManyRequests if is_login => {
            Error::Other(Code::Unavailable, "too many logins are waiting; try again".to_owned())
        }
        error => error,
    });
    if let Some(outcome) = outcome {
        outcome.answer(served.as_ref().err());
    }
    match served {
        Ok(response) => response,
        Err(error) => {
            node.record_failure(&error);
            inbound.abandon().await;
            protocol.failure(&error, is_streamed)
        }
    }
}

fn find(protocol: Protocol, head: &Parts) -> Result<usize> {
    let path = head.uri.path();
    if protocol == Protocol::Grpc {
        return ROUTES.iter().position(|it| it.grpc == path).ok_or_else(|| unimplemented(path));
    }
    let name = json_path(path).unwrap_or_default();
    match ROUTES.iter().position(|route| route.json.contains(&name)) {
        Some(index) if head.method == Method::POST => Ok(index),
        Some(_) => Err(Error::Other(Code::Unimplemented, "Method Not Allowed".into())),
        None if UNIMPLEMENTED.iter().any(|start| name.starts_with(start)) => {
            Err(unimplemented(path))
        }
        None => Err(Error::Other(Code::NotFound, "Not Found".into())),
    }
}

fn requires_leader(protocol: Protocol, head: &Parts) -> bool {
    let name = if protocol == Protocol::Grpc { "hasleader" } else { "grpc-metadata-hasleader" };
    head.headers.get(name).is_some_and(|value| value == "true")
}

/// Returns a copy of the call's token. The header itself would keep the connection's buffer alive.
fn token(head: &Parts) -> Option<Box<[u8]>> {
    let names = ["token", "grpc-metadata-token", "authorization"];
    let value = names.into_iter().find_map(|name| head.headers.get(name))?;
    (!value.is_empty()).then(|| value.as_bytes().into())
}

fn too_many_connections(node: &Node) -> Error {
    let text = format!(
        "the gateway has reached its limit of {} connections: close some, or raise its memory_mib",
        node.limits.connections
    );
    Error::Other(Code::Unavailable, text)
}

fn unimplemented(what: &str) -> Error {
    let removes_member = what.ends_with("/MemberRemove") || what.ends_with("/member/remove");
    let advice = if removes_member {
        "use `quorate etcd member remove`"
    } else if what.contains(".Auth/") || what.contains("/auth/") {
        "use `quorate password set` and `quorate role grant`"
    } else {
        "see docs/etcd.md"
    };
    let text = format!("Quorate's etcd gateway does not implement {what:.200}; {advice}");
    Error::Other(Code::Unimplemented, text)
}

async fn watch(mut call: Call<'_>, gateway: &Gateway) -> Result<Response> {
    // The core ends a watch stream itself if the gateway is cut off.
    let requires_leader = std::mem::take(&mut call.requires_leader);
    let share = call.peer.watchers.get_or_init(|| gateway.watches.budget.share());
    let requests = call.requests(1).flat_map(stream::iter);
    let responses = gateway.watches.open_paged(requests, requires_leader, share)?;
    call.events(responses).await
}

async fn observe(mut call: Call<'_>, gateway: &Gateway) -> Result<Response> {
    let responses = gateway.concurrency.observe(call.request().await?);
    call.stream(responses, Pace::WithinBudget).await
}

/// Renews the leases of all requests that have arrived in one commit.
fn keep_alive<'a>(mut call: Call<'a>, gateway: &'a Gateway) -> Reply<'a> {
    // The leases would expire while their client waits for a gateway that is cut off.
    call.requires_leader = true;
    let (leases, client) = (Arc::clone(&gateway.leases), call.client.clone());
    let batches = call.requests::<pb::LeaseKeepAliveRequest>(MAX_RENEWALS).then(move |batch| {
        let (leases, client) = (Arc::clone(&leases), client.clone());
        // A refused request ends the stream, but must not let the client's other leases expire.
        let ids: Vec<i64> = batch.iter().flatten().map(|request| request.id).collect();
        let refusal = batch.into_iter().find_map(Result::err);
        Box::pin(async move {
            let renewed =
                if ids.is_empty() { Vec::new() } else { leases.keep_alive(ids, &client).await? };
            Ok::<_, Error>(stream::iter(renewed.into_iter().map(Ok).chain(refusal.map(Err))))
        })
    });
    Box::pin(call.stream(batches.try_flatten().boxed(), Pace::Immediate))
}

async fn alarm(request: pb::AlarmRequest, quota: &BackendQuota) -> Result<pb::AlarmResponse> {
    if request.action() == AlarmAction::Activate {
        return Err(unimplemented("the activation of alarms"));
    }
    quota.alarm(request).await
}

async fn auth_status(
    _: pb::AuthStatusRequest,
    peer: &Peer,
    gateway: &Gateway,
) -> Result<pb::AuthStatusResponse> {
    let header = gateway.context.header(gateway.context.current_revision().await?);
    let (enabled, revision) =
        (peer.node.logins.apply_to(&peer.caller), peer.node.logins.revision());
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision: revision.max(1) })
}

async fn authenticate(call: Call<'_>) -> Result<Response> {
    let pb::AuthenticateRequest { name, password } = call.inbound.small(MAX_LOGIN_BYTES).await?;
    call.peer.flow.on_request();
    call.peer.check_login().await?;
    let token = call.peer.log_in(&name, password).await?;
    // A login must not depend on the stores, so it has no revision.
    call.reply(&pb::AuthenticateResponse { header: call.backend.gateway.context.header(0), token })
}

/// Refuses a watch stream without a valid token in a response, as etcd does. jetcd logs in again after
/// that, but gives up after a gRPC status.
fn refuse_watch(node: &Node, protocol: Protocol, error: &Error) -> Result<Response> {
    let refusal = pb::WatchResponse {
        header: node.backend()?.gateway.context.header(0),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: error.cancel_reason(),
        ..pb::WatchResponse::default()
    };
    let end = stream::iter([Err(Error::LoggedOut)]).boxed();
    Ok(protocol.success(Some(protocol.encode(&refusal, true)?.into()), Some(end)))
}

fn health(node: &Node) -> pb::HealthCheckResponse {
    let status = node.health().map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
    pb::HealthCheckResponse { status: status.into() }
}

fn watch_health<'a>(call: Call<'a>, _: &'a Gateway) -> Reply<'a> {
    let changes = stream::unfold((Arc::clone(&call.peer.node), None), |(node, sent)| async move {
        while sent == Some(health(&node)) {
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
        let current = health(&node);
        Some((Ok(current), (node, Some(current))))
    });
    Box::pin(call.stream(changes.boxed(), Pace::Immediate))
}
