//! Startup and shutdown of a store.
//!
//! The order matters. The store binds its addresses and opens its data directory before it contacts
//! placement, so that a wrong setting ends the process with one error and leaves no trace in the
//! cluster. It then recovers its regions, waits for the floor, gets its identity and first regions
//! if it has none, has placement check that its data directory is not an older copy, and only then
//! starts to serve. A store that has regions and has recorded the floor can start without placement.

mod floor;
mod link;
mod shutdown;

use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use quorate_consensus::api::NewGroup;
use quorate_consensus::shell::consistency::{CheckedMachine, ConsistencyService};
use quorate_consensus::shell::{AddressResolver, Node, NodeOptions, refuse_stale};
use quorate_engine::{Engine, RocksEngine, RocksOptions};
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_REQUEST_BYTES};
use quorate_proto::wire::ingest::ingest_server::IngestServer;
use quorate_proto::wire::placement::performance_server::PerformanceServer;
use quorate_proto::wire::tikvpb::tikv_server::TikvServer;
use quorate_server::config::{ConfigService, ConfigSource};
use quorate_server::forward::Forwarding;
use quorate_server::listen::{self, Incoming, ListenerLimits};
use quorate_server::machine::Machine;
use quorate_server::metrics::Exposition;
use quorate_server::security::{Authorized, Security};
use quorate_server::status::{ProcessHealth, RaftStart, StatusPages as _, serve_pages, supervisor};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::Routes;

pub use self::link::StoreLink;
use crate::config::{StoreConfig, background_tasks};
use crate::core::background::agent::{Agent, AgentOptions, SCAN_BYTES_PER_SEC};
use crate::core::state::cluster_cache::ClusterCache;
use crate::core::state::commit_log;
use crate::core::{Applier, StoreMachine};
use crate::error::StoreError;
use crate::shell::admin::performance::PerformanceService;
use crate::shell::admin::readiness::{Newness, Readiness};
use crate::shell::admin::recovery::StoreRecoveryService;
use crate::shell::admin::replicas::ReplicaService;
use crate::shell::admin::reservations::ReservationService;
use crate::shell::admin::settings::DynamicSettings;
use crate::shell::admin::status_pages::{RunningComponents, StorePages, StorePhase};
use crate::shell::admin::upload::IngestService;
use crate::shell::cluster::addresses::AddressBook;
use crate::shell::cluster::locator::LocatorService;
use crate::shell::cluster::raft::Raft;
use crate::shell::cluster::services::ClusterServices;
use crate::shell::cluster::{Joiner, PlacementHandle, witness};
use crate::shell::in_flight::token::{ApplyNotifier, RequestToken};
use crate::shell::process::fatal::FatalErrors;
use crate::shell::process::identity::{self, StoreIdentity};
use crate::shell::process::metrics::StoreMetrics;
use crate::shell::service::{
    Delivery, FeedGateway, FeedSourceService, HandlerDeps, Readers, RequestHandler,
    StoreForwarding, TikvService,
};
use crate::shell::tasks::conditions::ConditionReporter;
use crate::shell::tasks::damage::DamageHandler;
use crate::shell::tasks::disk_probe;
use crate::shell::tasks::driver::{AgentDriver, DrainRequest, DriverInputs};
use crate::shell::tasks::raft_callbacks::{self, ChangedRegions, StoreCallbacks};

/// The service names that the gRPC health service knows.
const SERVICES: [&str; 2] = ["tikvpb.Tikv", "quorate.peer.Peer"];
/// Maximum size of an HTTP/2 frame, in bytes.
const MAX_HTTP2_FRAME_BYTES: u32 = 64 << 10;
/// Maximum size of a received HTTP/2 header list, in bytes.
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// The shutdown signal. Boxed, so that this module is not monomorphized for each caller.
type Shutdown = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A running gRPC server: a sender that stops it from accepting connections, and its task.
type Server = (watch::Sender<bool>, JoinHandle<Result<(), tonic::transport::Error>>);

/// Runs a store until shutdown is requested, then stops it cleanly. Blocks, and creates its own
/// runtime. `source` has the settings that can be changed at runtime.
///
/// Calls `on_open` once the store has bound its addresses and locked its data directory. The future
/// that it returns is polled in that runtime, and the store stops when it is ready.
///
/// # Errors
/// Returns the reason why the store could not start or had to stop; the message says what to do.
/// The process should exit with status 1.
pub fn run(
    config: StoreConfig,
    source: Arc<dyn ConfigSource<StoreConfig>>,
    on_open: impl FnOnce(StoreLink) -> Shutdown,
) -> Result<(), StoreError> {
    start(config, source, Box::new(on_open))
}

fn start(
    config: StoreConfig,
    source: Arc<dyn ConfigSource<StoreConfig>>,
    on_open: Box<dyn FnOnce(StoreLink) -> Shutdown + '_>,
) -> Result<(), StoreError> {
    config.check().map_err(StoreError::Config)?;
    listen::reserve_descriptors(config.limits.connections, config.engine.open_files)
        .map_err(StoreError::Config)?;
    let (listener, bound) = listen::bind("listen", &config.listen)?;
    let address = listen::advertised(&config.advertise, bound)?;
    let status_listener = match config.status_address.as_str() {
        "" => None,
        address => Some(listen::bind("status_address", address)?),
    };
    let listening = status_listener.iter().map(|(_, bound)| *bound).chain([bound]);
    let security = Security::open(&config.tls, listening).map_err(StoreError::Config)?;
    security.advertise(&address).map_err(StoreError::Config)?;
    let expendable = Some(commit_log::expendable_keys());
    let rocks =
        RocksEngine::open(&config.data, &RocksOptions { expendable, ..config.engine.options() })?;
    let engine: Arc<dyn Engine> = Arc::new(rocks.clone());
    let identity = StoreIdentity::open(engine.as_ref(), &config.data, identity::random_id())?;
    refuse_stale(engine.as_ref(), &config.data)?;
    crate::shell::process::roles::restore(engine.as_ref(), &security)?;
    let runtime = runtime(&config)?;
    let metrics = Arc::new(StoreMetrics::default());
    let pages = StorePages::new(address.clone(), Arc::clone(&engine), Arc::clone(&metrics));
    let status_address = match &status_listener {
        Some((_, bound)) => bound.to_string(),
        None => String::new(),
    };
    let store = Store {
        joiner: Joiner {
            address,
            status_address,
            labels: config.parsed_labels(),
            incarnation: identity::random_id(),
            dir: config.data.clone(),
            addresses: AddressBook::new(
                ClusterCache::open(Arc::clone(&engine))?,
                security.dialer(),
            ),
            security: Arc::clone(&security),
            engine: Arc::clone(&engine),
        },
        config,
        source,
        rocks,
        engine,
        identity,
        metrics,
        pages,
        fatal: FatalErrors::default(),
    };
    let link = store.link();
    let shutdown = on_open(link.clone());
    let result = runtime.block_on(async move {
        security.watch_files();
        if let Some((listener, _)) = status_listener {
            let pages = Arc::clone(&store.pages);
            store.fatal.spawn(async move {
                if let Err(error) = serve_pages(listener, pages, &security, pending()).await {
                    tracing::error!(%error, "the status server failed");
                }
            });
        }
        let pages = Arc::clone(&store.pages);
        tokio::spawn(supervisor::report(move || pages.ready()));
        store.run(listener, link, shutdown).await
    });
    // Abandon any blocking tasks that are still running. This is no worse than a crash:
    // acknowledged writes are already durable.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Builds the network runtime.
fn runtime(config: &StoreConfig) -> Result<Runtime, StoreError> {
    let mut builder = match config.effective_network_threads() {
        1 => Builder::new_current_thread(),
        threads => {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads);
            builder
        }
    };
    builder
        .thread_name("network")
        .enable_all()
        // Threads for reads, for change feeds and for watches, plus two for split checks and small
        // metadata writes. A thread exists only while it is in use.
        .max_blocking_threads(Readers::threads(&config.limits) + 2 * background_tasks() + 2)
        .build()
        .map_err(|error| StoreError::System { what: "start the network threads", error })
}

fn accept_failed(error: std::io::Error) -> StoreError {
    StoreError::System { what: "accept connections on the listen address", error }
}

/// A store that has opened its data directory and bound its addresses.
struct Store {
    config: StoreConfig,
    source: Arc<dyn ConfigSource<StoreConfig>>,
    rocks: RocksEngine,
    engine: Arc<dyn Engine>,
    identity: StoreIdentity,
    joiner: Joiner,
    metrics: Arc<StoreMetrics>,
    pages: Arc<StorePages>,
    fatal: FatalErrors,
}

/// The components of a store that is serving.
struct RunningStore {
    node: Arc<Node<RequestToken>>,
    handler: Arc<RequestHandler>,
    placement: Arc<PlacementHandle>,
    dynamic_settings: Arc<DynamicSettings>,
    drain_sender: mpsc::Sender<DrainRequest>,
    conditions: ConditionReporter,
    recovery: StoreRecoveryService,
    ingest: IngestServer<IngestService>,
    consistency: ConsistencyService,
    replicas: ReplicaService,
    performance: PerformanceServer<PerformanceService>,
}

impl Store {
    fn link(&self) -> StoreLink {
        let (addresses, connections) =
            (Arc::clone(&self.joiner.addresses), self.config.limits.connections);
        StoreLink {
            security: Arc::clone(&self.joiner.security),
            forwarding: Arc::new(StoreForwarding::new(String::new(), addresses, connections)),
            pages: Arc::<StorePages>::downgrade(&self.pages),
            is_new: self.identity.store.0 == 0,
            cluster_id: self.identity.cluster_id,
            start_gate: Arc::default(),
            awaits_cluster: Arc::clone(&self.pages.awaits_cluster),
            joined: Arc::default(),
        }
    }

    async fn run(
        mut self,
        listener: std::net::TcpListener,
        link: StoreLink,
        mut shutdown: Shutdown,
    ) -> Result<(), StoreError> {
        tokio::select! {
            _ = link.start_gate.lock() => {}
            () = &mut shutdown => return Ok(()),
        }
        let (configured_members, fatal) = (self.config.placement.clone(), self.fatal.clone());
        let placement =
            PlacementHandle::new(configured_members, &self.joiner, &self.identity, fatal.clone());
        let placement = Arc::new(placement);
        let prepare = async {
            let prepared = self.prepare(&placement, &listener).await?;
            witness::check_directory(&placement, &self.joiner, &self.identity).await?;
            Ok::<_, StoreError>(prepared)
        };
        let (applier, groups) = tokio::select! {
            prepared = prepare => prepared?,
            error = fatal.wait() => return Err(error),
            () = &mut shutdown => {
                tracing::info!("stopped during startup");
                return Ok(());
            }
        };
        let newness = Newness::load(Arc::clone(&self.engine), groups.is_empty())?;
        let running = self.start(applier, groups, placement)?;
        self.stop_on_raft_failure(&running);
        let health = ProcessHealth::serving(&SERVICES).await;
        let incoming = self.accept_on(listener)?;
        let connections = incoming.open();
        let (stop_accepting, server) = self.serve(&running, incoming, &health);
        self.publish_status(&running, connections, newness);
        let (id, placement) = (self.identity.store, Arc::clone(&running.placement));
        tokio::spawn(async move {
            let client = placement.client().await;
            link.joined.get_or_init(|| (id, client.clone()));
        });
        tracing::info!(
            store = %self.identity.store,
            cluster = self.identity.cluster_id,
            address = self.joiner.address,
            regions = running.handler.directory().len(),
            "serving"
        );

        let result = tokio::select! {
            () = &mut shutdown => Ok(()),
            error = self.fatal.wait() => Err(error),
            ended = server => Err(StoreError::Server(match ended {
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(())) | Err(_) => "it exited unexpectedly".to_owned(),
            })),
        };
        health.set_not_serving().await;
        self.pages.set_phase(StorePhase::Stopping);
        // After a failure, skip the graceful shutdown: acknowledged writes are already durable.
        running.conditions.report_exit(result).await?;
        // One deadline covers the whole shutdown. The last quarter is reserved for the Raft
        // workers.
        let (shutdown_timeout, now) =
            (Duration::from_secs(self.config.shutdown_secs), Instant::now());
        tokio::select! {
            () = shutdown::drain_store(
                &running.drain_sender,
                &running.handler,
                &self.metrics,
                stop_accepting,
                now + shutdown_timeout / 4 * 3,
            ) => {}
            error = self.fatal.wait() => return Err(error),
        }
        let (node, engine) = (Arc::clone(&running.node), Arc::clone(&self.engine));
        let stopped = tokio::task::spawn_blocking(move || {
            node.shutdown();
            engine.sync()
        });
        match tokio::time::timeout_at(now + shutdown_timeout, stopped).await {
            Ok(Ok(synced)) => synced?,
            Ok(Err(error)) => tracing::warn!(%error, "the Raft workers did not stop cleanly"),
            // Acknowledged writes are durable, so the process can exit while the workers run.
            Err(_) => tracing::warn!("the Raft workers did not stop within shutdown_secs"),
        }
        health.close().await;
        tracing::info!("stopped");
        Ok(())
    }

    /// Recovers the store's regions, and waits for the floor. A store without regions then joins the
    /// cluster.
    async fn prepare(
        &mut self,
        placement: &PlacementHandle,
        listener: &std::net::TcpListener,
    ) -> Result<(Applier, Vec<NewGroup>), StoreError> {
        if self.identity.store.0 == 0 {
            self.wait_for_floor(placement, listener, None).await?;
        } else {
            self.pages.set_identity(self.identity.cluster_id, self.identity.store.0);
            let (applier, groups) =
                Applier::recover(Arc::clone(&self.engine), self.identity.store)?;
            let directory = Arc::clone(applier.directory());
            self.wait_for_floor(placement, listener, Some(directory)).await?;
            if !groups.is_empty() {
                return Ok((applier, groups));
            }
        }
        let client = placement.client().await;
        let pages = Arc::clone(&self.pages);
        let waiting = |missing_stores| pages.set_phase(StorePhase::Waiting { missing_stores });
        let initial_regions = self.joiner.join(client, &mut self.identity, waiting).await?;
        self.pages.set_identity(self.identity.cluster_id, self.identity.store.0);
        let (mut applier, mut groups) =
            Applier::recover(Arc::clone(&self.engine), self.identity.store)?;
        groups.extend(applier.bootstrap(initial_regions)?);
        Ok((applier, groups))
    }

    /// Starts the Raft groups and the background tasks.
    fn start(
        &self,
        applier: Applier,
        groups: Vec<NewGroup>,
        placement: Arc<PlacementHandle>,
    ) -> Result<RunningStore, StoreError> {
        let directory = Arc::clone(applier.directory());
        directory.set_cluster_id(self.identity.cluster_id);
        directory.set_cluster_version(self.joiner.addresses.cluster.version());
        let (changed_regions, time) =
            (Arc::new(ChangedRegions::default()), Arc::clone(&placement.time));
        let (unknown_peer_sender, unknown_peers) = mpsc::channel(raft_callbacks::MAX_UNKNOWN_PEERS);
        let options = NodeOptions {
            node: self.identity.store.into(),
            cluster_id: self.identity.cluster_id,
            incarnation: self.joiner.incarnation,
            workers: self.config.effective_raft_workers(),
            mailbox_bytes: self.config.mailbox_bytes(),
            hang_timeout: quorate_consensus::worker::STORE_HANG_TIMEOUT,
            raft: self.config.raft.clone(),
            snapshots: self.config.snapshot.clone(),
        };
        let machine = StoreMachine::new(applier, ApplyNotifier::new(Handle::current()));
        let (applier, checks) = (machine.applier(), Arc::default());
        let node = Node::start(
            options,
            Arc::clone(&self.engine),
            CheckedMachine::new(machine, &checks),
            Arc::new(StoreCallbacks {
                changed_regions: Arc::clone(&changed_regions),
                unknown_peers: unknown_peer_sender,
                directory: Arc::clone(&directory),
                time: Arc::clone(&time),
                metrics: Arc::clone(&self.metrics),
            }),
            Arc::clone(&self.joiner.addresses) as Arc<dyn AddressResolver>,
            groups,
            Handle::current(),
        )
        .map_err(|error| StoreError::System { what: "start the Raft workers", error })?;
        let handler = RequestHandler::new(HandlerDeps {
            cluster: Arc::clone(&placement) as Arc<dyn ClusterServices>,
            directory: Arc::clone(&directory),
            engine: Arc::clone(&self.engine),
            raft: Arc::clone(&node) as Arc<dyn Raft>,
            metrics: Arc::clone(&self.metrics),
            time: Arc::clone(&time),
            fatal: self.fatal.clone(),
            limits: self.config.limits.clone(),
            runtime: Handle::current(),
        });
        handler
            .slow_log
            .start()
            .map_err(|error| StoreError::System { what: "start the slow-request log", error })?;
        let driver = AgentDriver {
            placement: Arc::clone(&placement),
            joiner: self.joiner.clone(),
            identity: self.identity.clone(),
            node: Arc::clone(&node),
            handler: Arc::clone(&handler),
            metrics: Arc::clone(&self.metrics),
            fatal: self.fatal.clone(),
        };
        let conditions = ConditionReporter::start(&driver, &self.config)?;
        disk_probe::start(&driver)?;
        self.fatal.spawn(witness::report_loop(
            Arc::clone(node.witness()),
            Arc::clone(&self.joiner.addresses),
            self.identity.clone(),
        ));
        let damage = DamageHandler::start(&driver, Arc::clone(&applier));
        let replicas = ReplicaService::new(&applier, &self.engine, &time);
        let recovery = StoreRecoveryService::new(&driver, applier, &time);
        let ingest = IngestService::start(&driver, &time);
        let consistency = crate::shell::admin::consistency::service(&driver, &time, checks, damage);
        let performance = PerformanceService::server(&driver, self.pages.started);
        let split = &self.config.split;
        let options = AgentOptions {
            report_interval: Duration::from_millis(self.config.report_interval_ms),
            split: split.options(),
            split_interval: Duration::from_millis(split.check_interval_ms),
            concurrent_splits: split.concurrent,
            concurrent_cleanups: background_tasks(),
            scan_bytes_per_sec: SCAN_BYTES_PER_SEC * Machine::current().scale(),
            ..AgentOptions::default()
        };
        let (dynamic_settings, split) =
            DynamicSettings::new(&driver, &self.rocks, &self.config, self.source.clone());
        let (drain_sender, drain_requests) = mpsc::channel(1);
        let agent = Agent::new(directory, time, options);
        self.fatal.spawn(
            driver
                .run(agent, DriverInputs { changed_regions, unknown_peers, drain_requests, split }),
        );
        Ok(RunningStore {
            node,
            handler,
            placement,
            dynamic_settings,
            drain_sender,
            conditions,
            recovery,
            ingest,
            consistency,
            replicas,
            performance,
        })
    }

    fn accept_on(&self, listener: std::net::TcpListener) -> Result<Incoming, StoreError> {
        let limits = ListenerLimits::for_grpc(self.config.limits.connections);
        Incoming::new(listener, limits, &self.joiner.security).map_err(accept_failed)
    }

    /// Starts the gRPC server with all services.
    fn serve(&self, running: &RunningStore, incoming: Incoming, health: &ProcessHealth) -> Server {
        let tikv = TikvServer::new(TikvService::new(Arc::clone(&running.handler)))
            // The limit also bounds the decompressed size. Responses are not compressed.
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .max_decoding_message_size(MAX_REQUEST_BYTES)
            .max_encoding_message_size(MAX_FRAME_BYTES);
        let routes = Routes::new(Delivery(tikv))
            .add_service(ConfigService::server(
                Some(self.source.clone()),
                running.dynamic_settings.clone(),
            ))
            .add_service(health.server())
            .add_service(FeedSourceService::start(
                &running.handler,
                self.config.limits.streams_per_connection,
            ))
            .add_service(FeedGateway::server(Arc::clone(&running.placement), &self.config.limits))
            .add_service(LocatorService::server(
                running.handler.directory(),
                &self.joiner.addresses,
            ))
            .add_service(running.performance.clone())
            .add_service(ReservationService::server(&running.handler))
            .add_service(running.recovery.server())
            .add_service(running.ingest.clone())
            .add_service(running.consistency.server())
            .add_service(running.replicas.server())
            .add_service(running.node.peer_service());
        self.spawn_server(routes, incoming)
    }

    fn spawn_server(&self, routes: Routes, incoming: Incoming) -> Server {
        let (stop_accepting, mut stopping) = watch::channel(false);
        // By default, this is half of `memory_mib`, from 256 MiB to 2 GiB.
        let share_bytes = self.config.limits.write_bytes.saturating_mul(8) as usize;
        let server = listen::grpc_server(self.config.limits.streams_per_connection)
            .max_frame_size(MAX_HTTP2_FRAME_BYTES)
            .http2_max_header_list_size(MAX_HEADER_BYTES)
            .layer(Authorized::layer(share_bytes.max(2 * MAX_REQUEST_BYTES)))
            .layer(Forwarding::layer(Arc::new(StoreForwarding::new(
                self.joiner.address.clone(),
                Arc::clone(&self.joiner.addresses),
                self.config.limits.connections,
            ))))
            .add_routes(routes);
        let server = server.serve_with_incoming_shutdown(incoming, async move {
            // An error means that the sender was dropped; stop in that case too.
            let _ = stopping.wait_for(|stop| *stop).await;
        });
        (stop_accepting, tokio::spawn(server))
    }

    /// Makes a storage failure in a Raft worker stop the process.
    fn stop_on_raft_failure(&self, running: &RunningStore) {
        let (node, fatal) = (Arc::clone(&running.node), self.fatal.clone());
        self.fatal.spawn(async move {
            let error = node.wait_for_failure().await;
            fatal.report(StoreError::Engine(error.as_ref().clone()));
        });
    }

    fn publish_status(
        &self,
        running: &RunningStore,
        connections: Arc<AtomicUsize>,
        newness: Newness,
    ) {
        let node = Arc::clone(&running.node);
        self.pages.set_running(RunningComponents {
            handler: Arc::clone(&running.handler),
            raft: Box::new(move |page: &mut Exposition| {
                crate::shell::cluster::raft::write_metrics(&node, page)
            }),
            connections,
            readiness: Arc::new(Readiness {
                placement: Arc::clone(&running.placement),
                cluster_id: self.identity.cluster_id,
                store: self.identity.store,
                start: RaftStart::now(self.config.raft.node_silence_ms),
                newness: Arc::new(newness.into()),
            }),
        });
    }
}
