//! The I/O layer (*shell*) around placement's core logic: runs one placement member as a process.
//!
//! One port serves clients, stores and the other members; a second one serves the status pages.
//!
//! Startup order: configuration, sockets (so that a port in use has no side effects), data
//! directory, Raft node, services. Shutdown order: transfer leadership, close the streams, drain
//! the calls, stop the Raft node.

mod access;
mod address_check;
mod admin_service;
mod backups;
mod bootstrap;
mod clocks;
mod compat_services;
mod conditions;
mod consistency;
mod context;
mod damage;
mod disk;
mod dispatch;
mod event_stream;
mod forward;
mod founding;
mod gc_holds;
mod grpc_errors;
mod heartbeat;
mod history;
mod identity;
mod joining;
mod key_encodings;
mod keyspaces;
mod metrics;
mod pages;
mod passwords;
mod pd;
pub mod pd_http;
mod placement_service;
mod quotas;
mod readiness;
pub(crate) mod recovery;
mod server;
mod start;
mod state_machine;
mod status;
mod streams;
mod timestamps;
mod tuning;
mod upgrade;
mod witness;

use std::future::Future;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::shell::consistency::CheckedMachine;
use quorate_consensus::shell::{MAILBOX_BYTES, Node, NodeOptions};
use quorate_consensus::snapshot::SnapshotOptions;
use quorate_engine::{Engine, RocksEngine};
use quorate_server::config::{ConfigService, ConfigSource};
use quorate_server::listen::{self, Incoming, ListenerLimits, ThreadGroups};
use quorate_server::machine::Machine;
use quorate_server::security::Security;
use quorate_server::status::{ProcessHealth, RaftStart, StatusPages as _, serve_pages, supervisor};
use tokio::task::JoinHandle;

use crate::config::{OPEN_FILES, PlacementConfig};
use crate::core::driver::applied::AppliedStatus;
use crate::core::driver::requests::group::TransferPlacementLeader;
use crate::core::driver::{LocalMember, PlacementDriver};
use crate::core::replicated::state::ClusterState;
use crate::error::PlacementError;
use bootstrap::{BootstrapService, Sockets};
use context::{ServiceContext, drive};
pub use pages::ExtraPages;
use state_machine::{DriverReplies, MemberAddresses, PlacementStateMachine, ProposalToken};

/// The result of a gRPC handler.
type GrpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

/// Runs a placement member until `shutdown` resolves, then transfers leadership, drains and
/// returns.
///
/// `extra` adds pages to the status address, and `source` makes the configuration dynamic. In a
/// node, `own_store` is the address that its store advertises: if this member founds a cluster,
/// that store gets the first regions.
///
/// Needs a tokio runtime with timers and IO enabled. The Raft group runs on dedicated threads,
/// and so do the connections on a machine with four cores or more.
/// Connection tasks on that runtime may keep the data directory locked until they end.
///
/// # Errors
/// Fails on an invalid configuration, an unusable data directory or port, or a later disk or server
/// failure.
pub fn run(
    config: PlacementConfig,
    extra: ExtraPages,
    source: Option<Arc<dyn ConfigSource<PlacementConfig>>>,
    own_store: Option<String>,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), PlacementError>> {
    // A boxed future is compiled once here, and not in each caller.
    Box::pin(run_member(config, extra, source, own_store, shutdown))
}

async fn run_member(
    mut config: PlacementConfig,
    extra: ExtraPages,
    source: Option<Arc<dyn ConfigSource<PlacementConfig>>>,
    own_store: Option<String>,
    mut shutdown: BoxFuture<'static, ()>,
) -> Result<(), PlacementError> {
    config.check().map_err(PlacementError::Config)?;
    let (sockets, bound) = open_sockets(&config, extra)?;
    let rocks = RocksEngine::open(&config.data, &config.engine.options())?;
    let engine: Arc<dyn Engine> = Arc::new(rocks.clone());
    consistency::refuse_diverged(engine.as_ref(), own_store.is_some())?;
    quorate_consensus::shell::refuse_stale(engine.as_ref(), &config.data)?;
    // A node has no settings for its member, which may have been a process of its own.
    if own_store.is_some()
        && let Some(identity) = disk::read_identity(engine.as_ref(), &config.data)?
        && identity.joined.is_none()
    {
        config.id = identity.member.0;
    }
    let start = tokio::select! {
        start = start::start(&config, &engine, bound, &sockets) => start?,
        never = supervisor::report(|| Err("waiting for the other members".into())) => match never {},
        // Shutdown while waiting for the join response or for the group's bootstrap.
        () = &mut shutdown => return Ok(()),
    };
    let Sockets { grpc_listener: serving, status_listener, security, .. } = sockets;
    security.advertise(&start.me.address).map_err(PlacementError::Config)?;
    let incoming =
        Incoming::new(serving, ListenerLimits::for_grpc(config.limits.connections), &security)
            .map_err(|error| PlacementError::System { what: "set up the gRPC listener", error })?;
    let threads = ThreadGroups::start("placement", Machine::current().server_threads())
        .map_err(|error| PlacementError::System { what: "start the server's threads", error })?;
    let bootstrap_service =
        BootstrapService::bootstrapped(start.me.id, start.fingerprint, &start.dir_ids);
    if own_store.is_none() {
        check_initial_stores(&config, &start.state)?;
    }

    let local = LocalMember { own_store, ..start.local(&config) };
    let (applied, fingerprint) = (start.applied, start.fingerprint);
    let (context, event_rx) =
        ServiceContext::new(local, start.membership, start.state, &config, &security);
    if let Some(founding) = start.founding {
        context.founding.arm(founding);
    }
    let (node, checks) = start_raft(&config, &engine, &context, applied, fingerprint)?;
    let me = &context.local.me;
    tracing::info!(member = %me.name, address = %me.address, "placement member started");

    let monitor = Arc::clone(node.monitor());
    let reports = tokio::spawn(conditions::report_loop(Arc::clone(&context), monitor));
    let pages = pages::MemberPages {
        context: Arc::clone(&context),
        engine: Arc::clone(&engine),
        extra,
        start: RaftStart::now(RaftOptions::default().node_silence_ms),
    };
    let pages = Arc::new(pages);
    let readiness = Arc::clone(&pages);
    let pages = tokio::spawn(serve_status(status_listener, pages, security));
    let tuning = tuning::DynamicSettings {
        context: Arc::clone(&context),
        engine: rocks,
        monitor: Arc::clone(node.monitor()),
    };
    let health = ProcessHealth::serving(&server::SERVICES).await;
    let routes = server::routes(&context, bootstrap_service, &health)
        .add_service(ConfigService::server(source, Arc::new(tuning)))
        .add_service(checks.service.server())
        .add_service(witness::server(&context, node.witness()))
        .add_service(node.peer_service());
    let server = server::serve(&config, &context, routes, incoming, &threads);
    let result = tokio::select! {
        result = serve(&config, &context, &node, server, health, shutdown) => result,
        // Not spawned, so that its steps occupy the caller's thread and none that serves clients.
        never = drive(Arc::clone(&context), event_rx) => match never {},
        error = checks.run(node.monitor()) => Err(error),
        Err(error) = history::report_copy(&context, &engine) => Err(error.into()),
        never = founding::call_silent_nodes(&context) => match never {},
        never = status::track_links(&context) => match never {},
        never = supervisor::report(move || readiness.ready()) => match never {},
    };
    stop(&config, &engine, &context, node, [pages, reports], result).await
}

/// Binds the member's ports and loads its certificates. Also returns the gRPC port's address.
fn open_sockets(
    config: &PlacementConfig,
    extra: ExtraPages,
) -> Result<(Sockets, SocketAddr), PlacementError> {
    listen::reserve_descriptors(config.limits.connections, OPEN_FILES)
        .map_err(PlacementError::Config)?;
    let (serving, bound) = listen::bind("listen", &config.listen)?;
    let pages = match config.status_address.as_str() {
        "" => None,
        address => Some(listen::bind("status_address", address)?.0),
    };
    let listening = pages.iter().flat_map(TcpListener::local_addr).chain([bound]);
    let security = Security::open(&config.tls, listening).map_err(PlacementError::Config)?;
    if let Some(address) = start::configured_address(config, bound) {
        security.advertise(&address).map_err(PlacementError::Config)?;
    }
    security.watch_files();
    let sockets =
        Sockets { grpc_listener: serving, status_listener: pages, extra_pages: extra, security };
    Ok((sockets, bound))
}

/// Starts the member's Raft group, and the monitoring of its host and its data.
fn start_raft(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    context: &Arc<ServiceContext>,
    applied: AppliedStatus,
    fingerprint: u64,
) -> Result<(Arc<Node<ProposalToken>>, consistency::MemberChecks), PlacementError> {
    let new_group = applied.group(&context.local);
    let options = NodeOptions {
        mailbox_bytes: MAILBOX_BYTES,
        hang_timeout: quorate_consensus::worker::PLACEMENT_HANG_TIMEOUT,
        node: context.local.me.id,
        cluster_id: fingerprint,
        incarnation: rand::random::<u64>().max(1),
        workers: 1,
        raft: RaftOptions { tick_ms: config.raft.tick_ms, ..RaftOptions::default() },
        snapshots: SnapshotOptions::default(),
    };
    options.raft.validate().map_err(PlacementError::Config)?;
    let machine = PlacementStateMachine::new(
        Arc::clone(engine),
        Arc::clone(&context.state),
        applied,
        context,
    );
    let checks = Arc::default();
    let node = Node::<ProposalToken>::start(
        options,
        Arc::clone(engine),
        CheckedMachine::new(machine, &checks),
        Arc::new(DriverReplies(context.events.clone())),
        Arc::new(MemberAddresses(Arc::downgrade(context))),
        vec![new_group],
        tokio::runtime::Handle::current(),
    )
    .map_err(|error| PlacementError::System { what: "start the raft threads", error })?;
    context.security.report_to(node.monitor());
    node.watch_machine(engine, &config.data, conditions::RESERVE_BYTES)
        .map_err(|error| PlacementError::System { what: "start the host monitor", error })?;
    let (files, raft) = (Arc::downgrade(engine), Arc::downgrade(&node));
    tokio::spawn(damage::watch(files, Arc::downgrade(context), raft));
    context.attach(Arc::clone(&node));
    let checks = consistency::MemberChecks::new(context, engine, checks, node.monitor());
    Ok((node, checks))
}

/// Serves the status pages, if the member has a status address.
async fn serve_status(
    socket: Option<TcpListener>,
    pages: Arc<pages::MemberPages>,
    security: Arc<Security>,
) {
    let Some(socket) = socket else { return std::future::pending().await };
    if let Err(error) = serve_pages(socket, pages, &security, std::future::pending()).await {
        tracing::error!(%error, "the status server failed; the member keeps running");
    }
}

/// Stops the member's tasks and its Raft group, after serving has ended with `result`.
async fn stop(
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    context: &Arc<ServiceContext>,
    node: Arc<Node<ProposalToken>>,
    tasks: [JoinHandle<()>; 2],
    result: Result<(), PlacementError>,
) -> Result<(), PlacementError> {
    if let Err(PlacementError::Engine(error)) = &result {
        tasks.iter().for_each(JoinHandle::abort);
        context.stopping.send_replace(true);
        conditions::report_failure(context, node.monitor(), error).await;
        // Exit without waiting: acknowledged writes are durable, and the Raft worker may be stuck
        // in a write that never returns.
        return result;
    }
    for task in tasks {
        task.abort();
        // An aborted task returns a cancellation error, which is expected.
        let _ = task.await;
    }
    let stopped = tokio::task::spawn_blocking(move || node.shutdown());
    match tokio::time::timeout(Duration::from_secs(config.shutdown_secs) / 2, stopped).await {
        Ok(stopped) => {
            stopped.map_err(|error| PlacementError::Node(error.to_string()))?;
            // Acknowledged writes are already synced. This only avoids a log replay at restart.
            engine.sync()?;
        }
        // Acknowledged writes are durable, so the process can exit with the worker still running.
        Err(_) => tracing::warn!("the Raft worker did not stop within half of shutdown_secs"),
    }
    result
}

/// Serves until shutdown is requested or the engine or server fails.
async fn serve(
    config: &PlacementConfig,
    context: &Arc<ServiceContext>,
    node: &Arc<Node<ProposalToken>>,
    server: impl Future<Output = Result<(), tonic::transport::Error>>,
    health: ProcessHealth,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), PlacementError> {
    let mut server = std::pin::pin!(server);
    tokio::select! {
        result = &mut server => {
            let message = result.map_or_else(|error| error.to_string(), |()| "unexpected exit".to_owned());
            return Err(PlacementError::Server(message));
        }
        error = node.wait_for_failure() => return Err(PlacementError::Engine((*error).clone())),
        error = context.founding.refusal(config) => return Err(error),
        reason = context.exit_requested() => return Err(reason.into()),
        () = shutdown => {}
    }
    // The other half of the timeout is reserved for the Raft worker.
    let limit = Duration::from_secs(config.shutdown_secs) / 2;
    let transfer_leadership = async {
        let should_transfer = |driver: &mut PlacementDriver, state: &ClusterState, _| {
            let voters = driver.local().members(state).filter(|member| member.votes());
            driver.is_leader() && voters.count() > 1
        };
        if !context.with_driver(should_transfer) {
            return;
        }
        match context.execute(TransferPlacementLeader::default()).await {
            Ok(to) => tracing::info!(to = to.0, "transferred leadership"),
            Err(status) => tracing::warn!(
                reason = status.message(),
                "leadership transfer failed; the other members will elect a leader"
            ),
        }
    };
    // The transfer needs Raft traffic, so the server keeps running. If it times out, the other
    // members hold an election.
    tokio::select! {
        _ = tokio::time::timeout(limit, transfer_leadership) => {}
        result = &mut server => {
            return result.map_err(|error| PlacementError::Server(error.to_string()));
        }
    }
    context.stop(health).await;
    // Peers never close their streams, so wait only long enough for in-flight calls to finish.
    let grace = limit.min(Duration::from_millis(500));
    match tokio::time::timeout(grace, server).await {
        Ok(Ok(())) | Err(_) => Ok(()),
        Ok(Err(error)) => Err(PlacementError::Server(error.to_string())),
    }
}

fn check_initial_stores(
    config: &PlacementConfig,
    state: &ClusterState,
) -> Result<(), PlacementError> {
    match state.cluster() {
        Some(cluster)
            if config.initial_stores != 0
                && cluster.initial_stores != 0
                && config.initial_stores != cluster.initial_stores =>
        {
            let (first, now) = (cluster.initial_stores, config.initial_stores);
            Err(PlacementError::InitialStoresChanged { first, now })
        }
        Some(_) | None => Ok(()),
    }
}
