//! The gRPC server of a placement member. It runs both before and after the Raft node starts.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::options::RaftOptions;
use quorate_engine::Engine;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::wire::access::access_server::AccessServer;
use quorate_proto::wire::access::passwords_server::PasswordsServer;
use quorate_proto::wire::etcdserverpb::cluster_server::ClusterServer;
use quorate_proto::wire::etcdserverpb::kv_server::KvServer;
use quorate_proto::wire::keyspacepb::keyspace_server::KeyspaceServer;
use quorate_proto::wire::meta_storagepb::meta_storage_server::MetaStorageServer;
use quorate_proto::wire::pdpb::pd_server::PdServer;
use quorate_proto::wire::placement::admin_server::AdminServer;
use quorate_proto::wire::placement::conditions_server::ConditionsServer;
use quorate_proto::wire::placement::disk_latency_server::DiskLatencyServer;
use quorate_proto::wire::placement::founding_server::FoundingServer;
use quorate_proto::wire::placement::gc_holds_server::GcHoldsServer;
use quorate_proto::wire::placement::keyspaces_server::KeyspacesServer;
use quorate_proto::wire::placement::nodes_server::NodesServer;
use quorate_proto::wire::placement::placement_server::PlacementServer;
use quorate_proto::wire::placement::quotas_server::QuotasServer;
use quorate_proto::wire::placement::resilience_server::ResilienceServer;
use quorate_proto::wire::placement::routes_server::RoutesServer;
use quorate_server::listen::{Incoming, ListenerLimits, ThreadGroups, grpc_server};
use quorate_server::status::{ProcessHealth, RaftStart, serve_pages};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::Routes;

use super::access::AccessService;
use super::bootstrap::{BootstrapService, Sockets};
use super::context::ServiceContext;
use super::dispatch::Dispatcher;
use super::gc_holds::GcHoldService;
use super::key_encodings::RoutesService;
use super::keyspaces::KeyspaceService;
use super::pages::MemberPages;
use super::passwords::PasswordService;
use super::quotas::QuotaService;
use super::status::ResilienceService;
use super::{admin_service, compat_services, conditions, pd, placement_service};
use crate::config::PlacementConfig;
use crate::error::PlacementError;

/// The service names that the health service accepts.
pub(super) const SERVICES: [&str; 2] = ["pdpb.PD", "quorate.placement.Placement"];
/// How long [`serve_until`] waits for open calls to finish when it stops its temporary server.
const GRACE: Duration = Duration::from_millis(300);

/// Returns all services except the Raft transport. `health` tracks whether this member is serving.
pub(crate) fn routes(
    context: &Arc<ServiceContext>,
    bootstrap_service: BootstrapService,
    health: &ProcessHealth,
) -> Routes {
    // TiKV's clients may compress requests. Responses are never compressed.
    let etcd = || compat_services::EtcdService(Arc::clone(context));
    let pd = PdServer::new(pd::PdService(Arc::clone(context))).accept_compressed(Gzip);
    let placement = PlacementServer::new(placement_service::PlacementService(Arc::clone(context)))
        .max_decoding_message_size(MAX_FRAME_BYTES)
        .max_encoding_message_size(MAX_FRAME_BYTES);
    let admin = AdminServer::new(admin_service::AdminService(Arc::clone(context)))
        .max_encoding_message_size(MAX_FRAME_BYTES);
    Routes::default()
        .add_service(pd)
        .add_service(AccessServer::new(AccessService(Arc::clone(context))))
        .add_service(KvServer::new(etcd()).accept_compressed(Gzip))
        .add_service(ClusterServer::new(etcd()).accept_compressed(Gzip))
        .add_service(MetaStorageServer::new(etcd()).accept_compressed(Gzip))
        .add_service(
            KeyspaceServer::new(KeyspaceService(Arc::clone(context))).accept_compressed(Gzip),
        )
        .add_service(KeyspacesServer::new(KeyspaceService(Arc::clone(context))))
        .add_service(GcHoldsServer::new(GcHoldService(Arc::clone(context))))
        .add_service(PasswordsServer::new(PasswordService(Arc::clone(context))))
        .add_service(QuotasServer::new(QuotaService(Arc::clone(context))))
        .add_service(placement)
        .add_service(NodesServer::new(placement_service::PlacementService(Arc::clone(context))))
        .add_service(admin)
        .add_service(ConditionsServer::new(conditions::ConditionsService(Arc::clone(context))))
        .add_service(DiskLatencyServer::new(conditions::ConditionsService(Arc::clone(context))))
        .add_service(RoutesServer::new(RoutesService(Arc::clone(context))))
        .add_service(ResilienceServer::new(ResilienceService(Arc::clone(context))))
        .add_service(super::recovery::server(context))
        .add_service(super::backups::server(context))
        .add_service(super::clocks::server(context))
        .add_service(super::history::server(context))
        .add_service(FoundingServer::new(bootstrap_service))
        .add_service(health.server().accept_compressed(Gzip))
}

/// Serves until shutdown is signaled and all connections have closed.
///
/// # Errors
/// Fails if the server fails.
pub(crate) async fn serve(
    config: &PlacementConfig,
    context: &Arc<ServiceContext>,
    routes: Routes,
    incoming: Incoming,
    threads: &ThreadGroups,
) -> Result<(), tonic::transport::Error> {
    let dispatcher = Dispatcher::new(routes, context);
    let server = move |connections| {
        grpc_server(config.limits.streams_per_connection)
            .accept_http1(true)
            .serve_with_incoming_shutdown(dispatcher.clone(), connections, shutdown_signal(context))
    };
    threads.serve(incoming, server).await
}

/// Resolves once shutdown is signaled.
pub(crate) fn shutdown_signal(context: &ServiceContext) -> impl Future<Output = ()> + Send + use<> {
    let mut stopping = context.stopping.subscribe();
    async move {
        // The context owns the sender and outlives the server. If it is gone anyway, stop.
        let _ = stopping.wait_for(|stopping| *stopping).await;
    }
}

/// Serves without taking part in Raft until `future` resolves, and returns its output.
///
/// # Errors
/// Fails if the server cannot start or exits.
pub(crate) async fn serve_until<T>(
    future: impl Future<Output = T>,
    config: &PlacementConfig,
    engine: &Arc<dyn Engine>,
    context: &Arc<ServiceContext>,
    bootstrap_service: BootstrapService,
    sockets: &Sockets,
) -> Result<T, PlacementError> {
    let incoming = sockets
        .grpc_listener
        .try_clone()
        .and_then(|socket| {
            Incoming::new(
                socket,
                ListenerLimits::for_grpc(config.limits.connections),
                &sockets.security,
            )
        })
        .map_err(|error| PlacementError::System { what: "set up the gRPC listener", error })?;
    let health = ProcessHealth::serving(&SERVICES).await;
    let routes = routes(context, bootstrap_service, &health);
    let threads = ThreadGroups::default();
    let server = serve(config, context, routes, incoming, &threads);
    let member_pages = MemberPages {
        context: Arc::clone(context),
        engine: Arc::clone(engine),
        extra: sockets.extra_pages,
        start: RaftStart::now(RaftOptions::default().node_silence_ms),
    };
    let pages = async {
        if let Some(socket) =
            sockets.status_listener.as_ref().and_then(|socket| socket.try_clone().ok())
            && let Err(error) = serve_pages(
                socket,
                Arc::new(member_pages),
                &sockets.security,
                shutdown_signal(context),
            )
            .await
        {
            tracing::error!(%error, "cannot serve the status pages during startup");
        }
    };
    let servers = async { tokio::join!(server, pages).0 };
    let mut servers = std::pin::pin!(servers);
    let output = tokio::select! {
        output = future => output,
        ended = &mut servers => {
            let message = ended.map_or_else(|error| error.to_string(), |()| "unexpected exit".to_owned());
            return Err(PlacementError::Server(message));
        }
    };
    context.stop(health).await;
    // Do not let open connections delay startup: their clients will look for the leader again.
    let _ = tokio::time::timeout(GRACE, servers).await;
    Ok(output)
}
