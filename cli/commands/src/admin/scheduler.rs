//! `quorate scheduler list|pause|resume`: the schedulers and checkers that balance and repair
//! regions.

use quorate_proto::wire::placement::SchedulerStatus;
use serde_json::json;

use crate::admin::common::emit_with_legend;
use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::output::{self, Table};

/// Manages placement's schedulers and checkers.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum SchedulerCommand {
    /// List schedulers and checkers with their last action, or the reason why they are idle
    List {
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Stop a scheduler from creating operators; running operators continue
    Pause {
        /// Scheduler name, such as balance-region
        name: String,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Resume a paused scheduler
    Resume {
        /// Scheduler name
        name: String,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or no scheduler has that name.
pub async fn scheduler(command: SchedulerCommand) -> CliResult {
    let (name, connection, paused) = match command {
        SchedulerCommand::List { output_args, connection } => {
            let (placement, format) = (connection.placement_client().await?, output_args.format());
            let text = table(&placement.schedulers().await?).render(format);
            return emit_with_legend(&placement, format, &text).await;
        }
        SchedulerCommand::Pause { name, connection } => (name, connection, true),
        SchedulerCommand::Resume { name, connection } => (name, connection, false),
    };
    connection.placement_client().await?.set_scheduler(&name, paused).await?;
    output::note(&format!("{name} {}", if paused { "is paused" } else { "is resumed" }));
    Ok(())
}

/// Formats schedulers as a table.
pub fn table(schedulers: &[SchedulerStatus]) -> Table {
    let mut table =
        Table::new(&["scheduler", "state", "operators", "last"]).with_sentences(&["last"]);
    for scheduler in schedulers {
        let state = if scheduler.paused { "paused" } else { "running" };
        table.push(vec![
            json!(scheduler.name),
            json!(state),
            json!(scheduler.operators_begun),
            json!(scheduler.last),
        ]);
    }
    table
}
