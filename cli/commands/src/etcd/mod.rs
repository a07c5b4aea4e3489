//! `quorate etcd`: serves etcd's API, and manages its data.

mod import;
mod member;
mod protection;
mod reset;
mod serve;

pub use self::serve::{run_gateway, run_in_node, serve};
pub use self::{import::EtcdImportArgs, member::EtcdMemberCommand, reset::EtcdResetArgs};
use crate::exit::CliResult;

// The subcommands apart from `serve`, whose flags are generated from its settings.
#[derive(Debug, clap::Subcommand)]
pub enum EtcdCommand {
    /// Copy a live etcd with its revisions and leases, and verify the copy
    ///
    /// The command first checks the source against the gateways' limits. It then copies the source,
    /// and follows its writes until --cut-over-file or --idle tells it to cut over. Gateways serve
    /// only after it has finished. After an interruption, run it again.
    Import(EtcdImportArgs),
    /// List the gateways that etcd's member list names, or remove one
    #[command(subcommand)]
    Member(EtcdMemberCommand),
    /// Let gateways serve again after a restore or a recovery
    ///
    /// This compacts all earlier revisions, so that clients list again. Leases keep their keys, and
    /// start their TTL again.
    Reset(EtcdResetArgs),
}

/// Runs the command.
pub(crate) async fn run(command: EtcdCommand) -> CliResult {
    match command {
        EtcdCommand::Import(args) => import::run(args).await,
        EtcdCommand::Member(command) => member::run(command).await,
        EtcdCommand::Reset(args) => reset::run(args).await,
    }
}
