//! Arguments and output shared by most admin commands.

use quorate_client::PlacementClient;

use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::names::Names;
use crate::output::{self, Format, Table};

/// Output format and cluster connection.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminArgs {
    #[command(flatten)]
    pub(super) output_args: output::OutputArgs,
    #[command(flatten)]
    pub(super) connection: ConnectArgs,
}

/// The columns whose cells begin with the id of a store.
const STORE_COLUMNS: [&str; 5] = ["store", "leader", "replicas", "checked", "divergent"];

/// Returns the names for output in this format. Programs get ids, and so does a caller who may not
/// see the cluster's status.
pub(super) async fn names_for(placement: &PlacementClient, format: Format) -> Names {
    match format {
        Format::Table => Names::fetch(placement).await.unwrap_or_default(),
        Format::Plain | Format::Json => Names::default(),
    }
}

/// Shows the stores of nodes under the names of those nodes.
pub(super) fn with_names(mut table: Table, names: &Names) -> Table {
    table.map_texts(&STORE_COLUMNS, |text| {
        let (id, rest) = text.split_at(text.find(' ').unwrap_or(text.len()));
        names.process_name(id) + rest
    });
    table
}

/// Prints a table, for people with the names of nodes. A note explains any other ids in it.
pub(super) async fn emit_named(
    placement: &PlacementClient,
    format: Format,
    table: Table,
) -> CliResult {
    let names = names_for(placement, format).await;
    let text = with_names(table, &names).render(format);
    output::emit(&text)?;
    if let Some(legend) = names.legend(&text) {
        output::note(&legend);
    }
    Ok(())
}

/// Prints a listing. For people, a note says which nodes have the ids in it, unless placement
/// has stopped responding.
pub(super) async fn emit_with_legend(
    placement: &PlacementClient,
    format: Format,
    text: &str,
) -> CliResult {
    output::emit(text)?;
    if format == Format::Table
        && let Ok(names) = Names::fetch(placement).await
        && let Some(legend) = names.legend(text)
    {
        output::note(&legend);
    }
    Ok(())
}
