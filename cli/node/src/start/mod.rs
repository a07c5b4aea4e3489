//! `quorate start`: a *node*, which is a store and, while it has a *seat*, a placement member in
//! one process (`docs/design/placement.md#nodes-and-seats`).
//!
//! The store runs on the calling thread. A second thread serves the node's own address (`seat`),
//! with a placement member or else with a `gateway`. Placement decides which nodes have seats; the
//! node only reports to it and follows its orders. If either thread fails, the process stops. The
//! store stops first, so that placement still serves while the store hands over its leaders. An
//! etcd gateway, if there is one, runs on a third thread and stops before both.

mod addresses;
mod context;
pub(crate) mod directory;
mod gateway;
mod init;
mod report;
mod seat;

use std::sync::{Arc, OnceLock};

use clap::ArgMatches;
use futures::future::{BoxFuture, FutureExt as _};
use quorate_commands::cert::node_tls;
use quorate_commands::etcd::run_in_node;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::settings::dynamic::RunningSettings;
use quorate_commands::settings::node::{StoreSettings, saved_text};
use quorate_commands::settings::node_addresses::NodeAddresses;
use quorate_commands::settings::{EtcdConfig, NodeConfig, Protection, Settings as _};
use quorate_placement::PlacementConfig;
use quorate_proto::reason::{self, Cause};
use quorate_server::listen;
use quorate_store::{StoreConfig, StoreError, StoreLink};
use tokio::sync::{oneshot, watch};

use self::context::NodeContext;
use self::directory::NodeDir;
use crate::process::{cpu_features, exit_result, load_settings, protect, shutdown_signal};

/// File descriptors for a placement member's engine and outgoing connections.
const MEMBER_DESCRIPTORS: u32 = 1_024;

/// Runs a node until it stops. Blocks, because its servers create their own runtimes.
///
/// # Errors
/// The CPU is unsupported, the settings are invalid, or the node fails.
pub fn run(matches: &ArgMatches) -> CliResult {
    cpu_features::check()?;
    let (config, source, protection) = load_settings::<NodeConfig>(matches)?;
    let result = run_until(
        &config,
        source,
        protection,
        matches.get_flag("init"),
        Box::pin(shutdown_signal()),
    );
    exit_result(result.map_err(|failure| failure.message))
}

/// Runs a node until `shutdown` resolves or the node is removed. With `init`, a node with a new
/// data directory founds a cluster.
///
/// # Errors
/// The settings are invalid, or the store or the placement member fails.
fn run_until(
    config: &NodeConfig,
    settings: Arc<RunningSettings>,
    protection: Protection,
    init: bool,
    shutdown: BoxFuture<'static, ()>,
) -> CliResult {
    config.validate().map_err(CliFailure::error)?;
    let addresses = config.resolved_addresses().map_err(CliFailure::error)?;
    let dir = NodeDir::open(&config.base.data)?;
    dir.check_start(init, !config.join.is_empty())?;
    addresses::check_loopback(&addresses, &dir)?;
    let (store, member) = server_configs(config, &addresses, &dir).map_err(CliFailure::error)?;
    let etcd = config.etcd_gateway().map_err(CliFailure::error)?;
    check_resources(&store, &addresses, etcd.as_ref()).map_err(CliFailure::error)?;
    let saved_settings = saved_text(settings.layers())?;
    dir.pass_on_acceptance()?;

    let rejoin = dir.start_over_advice(&addresses);

    let wrong_address: Arc<OnceLock<CliFailure>> = Arc::default();
    let (stop_seat, stopping) = watch::channel(false);
    let (mut seat_thread, mut etcd_thread, mut joined) = (None, None, Arc::default());
    let store_settings = Arc::new(StoreSettings(settings.clone()));
    let store_result = quorate_store::run(store, store_settings, |store: StoreLink| {
        quorate_server::status::share_readiness(store.pages.clone());
        joined = Arc::clone(&store.joined);
        let orders = watch::Sender::new(None);
        let gate = Arc::clone(&store.start_gate).try_lock_owned().expect("the gate is new");
        let (id, wrong_address) = (rand::random::<u64>().max(1), Arc::clone(&wrong_address));
        let node = Arc::new(NodeContext { id, addresses, dir, member, settings, store, orders });
        let (seat_node, (seat_running, seat_ended)) = (Arc::clone(&node), oneshot::channel::<()>());
        seat_thread =
            Some(std::thread::Builder::new().name("placement".to_owned()).spawn(move || {
                let _running = seat_running;
                // Only now does this process hold the store's lock, which guards the whole directory.
                protect(seat_node.dir.path(), protection)?;
                seat_node.dir.save_settings(&saved_settings)?;
                seat::serve(&seat_node, init, &stopping)
            }));
        let (stop_etcd, etcd_stopping) = oneshot::channel::<()>();
        let (mut etcd_ended, etcd_running) = oneshot::channel::<()>();
        let security = Arc::clone(&node.store.security);
        let joined = Arc::clone(&node.store.joined);
        let store_id = Box::new(move || joined.get().map(|(id, _)| *id));
        etcd_thread = etcd.map(|etcd| {
            std::thread::Builder::new().name("etcd".to_owned()).spawn(move || {
                let _running = etcd_running;
                run_in_node(etcd, Some(security), store_id, etcd_stopping.map(drop).boxed())
            })
        });
        let has_etcd = etcd_thread.is_some();
        Box::pin(async move {
            tokio::select! {
                () = etcd_ended.closed(), if has_etcd => {}
                () = shutdown => {}
                () = report::until_removed(&node) => {}
                Err(failure) = addresses::check(&node, gate) => drop(wrong_address.set(failure)),
                _ = seat_ended => {}
            }
            drop(stop_etcd);
            etcd_ended.closed().await;
        })
    });
    stop_seat.send_replace(true);
    match store_result {
        Ok(()) => {}
        // A store that reconnects to placement can learn of its removal before the node does.
        Err(StoreError::Refused(reason))
            if joined.get().is_some() && reason::classify(&reason) == Some(Cause::StoreRemoved) =>
        {
            tracing::info!(reason, "this node was removed");
        }
        // Do not wait for the member, whose disk may hang too.
        Err(StoreError::Refused(reason))
            if reason::classify(&reason) == Some(Cause::StoreRemoved) =>
        {
            return Err(CliFailure::error(format!("{}; {rejoin}", StoreError::Refused(reason))));
        }
        Err(error @ StoreError::Refused(_)) => {
            let rejoin = rejoin.when("only if that calls for an empty data directory");
            return Err(CliFailure::error(format!("{error}; {rejoin}")));
        }
        Err(error @ StoreError::Damaged { .. }) => {
            return Err(CliFailure::error(format!("{error}; {rejoin}")));
        }
        Err(StoreError::Engine(error)) if error.needs_empty_directory() => {
            return Err(CliFailure::error(format!("{error}; {rejoin}")));
        }
        Err(error) => return Err(CliFailure::error(error.to_string())),
    }
    seat_thread.into_iter().chain(etcd_thread).try_for_each(|thread| {
        let thread =
            thread.map_err(|error| CliFailure::error(format!("cannot start a thread: {error}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    wrong_address.get().map_or(Ok(()), |failure| Err(CliFailure::error(&failure.message)))
}

/// Returns the configurations of the store and of a placement member that founds a cluster.
fn server_configs(
    config: &NodeConfig,
    addresses: &NodeAddresses,
    dir: &NodeDir,
) -> Result<(StoreConfig, PlacementConfig), String> {
    let NodeAddresses { node, store, mut join, .. } = addresses.clone();
    let tls = node_tls(config)?;
    join.push(node.advertise.clone());
    let store = StoreConfig {
        listen: store.listen,
        advertise: store.advertise,
        status_address: store.status,
        placement: join,
        data: dir.store(),
        tls: tls.clone(),
        ..config.base.clone()
    };
    let mut member = PlacementConfig {
        listen: node.listen,
        advertise: node.advertise,
        status_address: node.status,
        data: dir.member(),
        tls,
        initial_stores: 1,
        ..PlacementConfig::default()
    };
    member.limits.connections = store.limits.connections;
    member.raft.tick_ms = member.raft.tick_ms.max(store.raft.tick_ms);
    member.check()?;
    Ok((store, member))
}

/// Checks the ports and file descriptors of all servers, so that the store does not join a cluster
/// in a process that cannot run.
fn check_resources(
    store: &StoreConfig,
    addresses: &NodeAddresses,
    etcd: Option<&EtcdConfig>,
) -> Result<(), String> {
    let connections = store.limits.connections;
    let files = store.engine.open_files.saturating_add(MEMBER_DESCRIPTORS);
    listen::reserve_descriptors_for(2, connections, files)?;
    let mut bound = Vec::new();
    for server in [&addresses.node, &addresses.store] {
        for (setting, address) in [("listen", &server.listen), ("status_address", &server.status)] {
            bound.push(listen::bind(setting, address).map_err(|error| match error {
                listen::ListenError::PortInUse { .. } => format!(
                    "{address} is in use; a node needs four consecutive ports, so stop the other \
                     process, or choose other ports with --advertise HOST:PORT"
                ),
                listen::ListenError::BadAddress { .. } => error.to_string(),
            })?);
        }
    }
    match etcd.map(|etcd| (etcd, listen::bind("etcd.listen", &etcd.listen))) {
        Some((etcd, Err(listen::ListenError::PortInUse { .. }))) => Err(format!(
            "{} is in use, or is one of the node's four ports; choose another with --etcd-listen",
            etcd.listen
        )),
        Some((_, Err(error))) => Err(error.to_string()),
        Some((_, Ok(_))) | None => Ok(()),
    }
}
