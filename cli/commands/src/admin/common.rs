//! Arguments shared by most admin commands.

use crate::cluster::find::ConnectArgs;
use crate::output;

/// Output format and cluster connection.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminArgs {
    #[command(flatten)]
    pub(super) output_args: output::OutputArgs,
    #[command(flatten)]
    pub(super) connection: ConnectArgs,
}
