//! `quorate store list|remove|replace`: lists and decommissions stores.

mod progress;
mod remove;
mod watch;

pub(super) use remove::check_stopped;
pub use remove::{RemoveArgs, ReplaceArgs, remove, replace};
pub use watch::RemovalWatcher;
pub(super) use watch::watch;

use quorate_proto::wire::placement::StoreStatus;
use serde_json::{Value, json};

use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::health::report::ClusterReport;
use crate::health::used_percent;
use crate::output::{self, Table};

/// Lists the stores.
#[derive(Clone, Debug, clap::Args)]
pub struct ListArgs {
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond.
pub async fn list(args: &ListArgs) -> CliResult {
    let report = ClusterReport::fetch(&args.connection.placement_client().await?).await?;
    output::emit(&stores(&report.status.stores).render(args.output_args.format()))
}

/// Formats stores as a table.
pub(super) fn stores(stores: &[StoreStatus]) -> Table {
    let mut table = Table::new(&[
        "store",
        "address",
        "state",
        "regions",
        "leaders",
        "data",
        "disk",
        "silent ms",
        "status",
    ]);
    for entry in stores {
        let store = entry.store.clone().unwrap_or_default();
        let last = entry.last.as_ref();
        table.push(vec![
            json!(format!("s{}", store.id)),
            json!(store.address),
            json!(entry.state.to_lowercase()),
            last.map_or(Value::Null, |report| json!(report.region_count)),
            last.map_or(Value::Null, |report| json!(report.leader_count)),
            last.map_or(Value::Null, |report| json!(output::bytes(report.used_bytes))),
            used_percent(entry).map_or(Value::Null, |percent| json!(format!("{percent} %"))),
            json!(entry.silent_ms),
            json!(store.status_address),
        ]);
    }
    table
}
