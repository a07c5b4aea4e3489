//! Arguments and output shared by most admin commands.

use quorate_client::PlacementClient;

use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::names::Names;
use crate::output::{self, Format};

/// Output format and cluster connection.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminArgs {
    #[command(flatten)]
    pub(super) output_args: output::OutputArgs,
    #[command(flatten)]
    pub(super) connection: ConnectArgs,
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
