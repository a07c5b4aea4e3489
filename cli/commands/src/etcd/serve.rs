//! Runs an etcd gateway on a runtime of its own, for `quorate etcd serve` and for a node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_client::{Client, ClientOptions, Dialer, PlacementClient, PlacementOptions};
use quorate_etcd::core::members::NodeStore;
use quorate_etcd::core::revision::Spacing;
use quorate_etcd::shell::{Config, Server};
use quorate_server::listen;
use quorate_server::security::Security;

use crate::cluster::{find, tls};
use crate::exit::{CliFailure, CliResult};
use crate::settings::{EtcdConfig, Settings as _};
use crate::{cert, runtime};

/// The pause between attempts to reach placement.
const RETRY: Duration = Duration::from_millis(500);

/// Runs a gateway process until `shutdown` resolves. `is_insecure` is the setting `insecure`.
///
/// # Errors
/// The settings are invalid, or the gateway fails.
pub fn serve(
    mut config: EtcdConfig,
    is_insecure: bool,
    shutdown: BoxFuture<'static, ()>,
) -> CliResult {
    config.placement = config.placement.iter().map(|it| crate::names::node_address(it)).collect();
    config.validate().map_err(CliFailure::error)?;
    config.tls.base = cert::gateway_tls(&config).map_err(CliFailure::error)?;
    if config.placement.is_empty() {
        let (_, cluster) = find::local()?;
        config.placement = cluster.placement_addresses();
        tls::default_to_node_certificate(&mut config.tls.base, &cluster);
    }
    config.own_network().check(is_insecure).map_err(CliFailure::error)?;
    run_gateway(config, None, shutdown)
}

/// Runs a gateway, and blocks until it has stopped. In a node, it uses the store's certificates
/// and roles instead of `config.tls`.
pub fn run_gateway(
    config: EtcdConfig,
    store_security: Option<Arc<Security>>,
    shutdown: BoxFuture<'static, ()>,
) -> CliResult {
    run_in_node(config, store_security, Box::new(|| None), shutdown)
}

/// Like [`run_gateway`], for a gateway that is listed until the node with `store` is removed.
pub fn run_in_node(
    config: EtcdConfig,
    store_security: Option<Arc<Security>>,
    store: NodeStore,
    shutdown: BoxFuture<'static, ()>,
) -> CliResult {
    let request_limits = config.request_limits();
    let EtcdConfig { listen, advertise, placement, memory_mib, fine_revisions, tls, .. } = config;
    let owns_security = store_security.is_none();
    // Binding reports an invalid address.
    let open = || Security::open(&tls.base, listen::resolve_all(&listen).unwrap_or_default());
    let security = store_security.map_or_else(open, Ok).map_err(CliFailure::error)?;
    let client = connect(security.dialer(), placement);
    let advertise = Some(advertise).filter(|address| !address.is_empty());
    let server = Server::bind(Config { listen, advertise, memory_mib, security, owns_security })
        .map_err(CliFailure::error)?
        .with_request_limits(request_limits)
        .with_spacing(if fine_revisions { Spacing::Fine } else { Spacing::Default })
        .in_node(store);
    let failed = |error| CliFailure::error(format!("the etcd gateway failed: {error}"));
    let runtime = runtime::for_gateway().map_err(failed)?;
    let result = runtime.block_on(server.serve(client, shutdown));
    runtime.shutdown_background();
    result.map_err(failed)
}

/// Retries until placement responds, because the cluster may start later than the gateway.
async fn connect(dialer: Dialer, addresses: Vec<String>) -> Client {
    let mut last_error = String::new();
    loop {
        let attempt = async {
            let options = PlacementOptions::default();
            let placement = PlacementClient::connect_with(dialer.clone(), 0, &addresses, options);
            Client::with_placement(placement.await?, ClientOptions::default()).await
        };
        match attempt.await.map_err(|error| error.to_string()) {
            // A new cluster has no id yet. An epoch with the wrong id would look like a restored one.
            Ok(client) if client.cluster_id() == 0 => {}
            Ok(client) => return client,
            Err(error) if error != last_error => {
                tracing::warn!(error, "the etcd gateway cannot reach placement; retrying");
                last_error = error;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}
