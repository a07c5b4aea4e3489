//! Reads from a demo's cluster which settings differ from their defaults.

use std::collections::BTreeSet;

use quorate_client::PlacementClient;
use quorate_commands::exit::CliResult;
use quorate_proto::store_state;
use quorate_proto::wire::placement::{GetConfigRequest, ProcessId};

/// The settings that only say where a process runs and how it finds its cluster.
const DEPLOYMENT: [&str; 5] = ["data", "listen", "advertise", "status_address", "placement"];

/// Describes the cluster settings that differ from their defaults.
///
/// # Errors
/// Placement does not respond.
pub(super) async fn of_cluster(placement: &PlacementClient) -> CliResult<String> {
    let settings = placement.settings().await?.into_iter();
    let changed =
        settings.filter(|it| it.value != it.default_value && it.name != "cluster_version");
    Ok(list(changed.map(|it| match it.default_value.as_str() {
        "" => format!("{}={}", it.name, it.value),
        default => format!("{}={} (default {default})", it.name, it.value),
    })))
}

/// Describes the settings that were given to any running store.
///
/// # Errors
/// Placement or a store does not respond.
pub(super) async fn of_stores(placement: &PlacementClient) -> CliResult<String> {
    let (status, mut given) = (placement.status().await?, BTreeSet::new());
    for entry in status.stores {
        let Some(store) = entry.store.filter(|_| entry.state == store_state::UP) else { continue };
        let process =
            ProcessId { cluster_id: status.cluster_id, node_id: store.id, placement: false };
        let request = GetConfigRequest { process: Some(process), keys: Vec::new() };
        for setting in placement.config(&store.address, request).await? {
            if setting.origin != "default" && !DEPLOYMENT.contains(&setting.key.as_str()) {
                given.insert(format!("{}={}", setting.key, setting.value));
            }
        }
    }
    Ok(list(given.into_iter()))
}

fn list(settings: impl Iterator<Item = String>) -> String {
    settings.reduce(|all, next| format!("{all}, {next}")).unwrap_or_else(|| "all defaults".into())
}
