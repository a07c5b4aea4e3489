//! `quorate etcd`: serves etcd's API, and manages its data.

mod serve;

pub(crate) use self::serve::run_gateway;
pub use self::serve::serve;
use crate::exit::CliResult;

// The subcommands apart from `serve`, whose flags are generated from its settings.
#[derive(Debug, clap::Subcommand)]
pub enum EtcdCommand {}

/// Runs the command.
pub(crate) async fn run(command: EtcdCommand) -> CliResult {
    match command {}
}
