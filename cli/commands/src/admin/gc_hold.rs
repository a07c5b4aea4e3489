//! `quorate gc-hold list|remove`: the service safe points that delay MVCC garbage collection.

use quorate_proto::Tso;
use quorate_proto::access::BACKUP_SERVICE;
use quorate_proto::wire::placement::GcHoldEntry;
use serde_json::json;

use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult};
use crate::kv::parse_bytes;
use crate::output::{self, Table};

/// Manages GC holds.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum GcHoldCommand {
    /// List the holds with their owner and expiry, oldest safe point first
    List {
        #[command(flatten)]
        output_args: output::OutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Remove a hold, or all holds of a client; a backup or scan that relies on one may fail
    Remove {
        /// A name that `quorate gc-hold list` shows
        #[arg(required_unless_present = "owner", conflicts_with = "owner")]
        name: Option<String>,
        /// Remove all holds of the client with this certificate name
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        owner: Option<String>,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or there is no such hold.
pub async fn gc_hold(command: GcHoldCommand) -> CliResult {
    match command {
        GcHoldCommand::List { output_args, connection } => {
            let holds = connection.placement_client().await?.gc_holds().await?;
            output::emit(&table(&holds).render(output_args.format()))
        }
        GcHoldCommand::Remove { name, owner, connection } => {
            let name = name.map(|name| parse_bytes(&name, "name")).transpose()?;
            let placement = connection.placement_client().await?;
            let mut holds = placement.gc_holds().await?;
            holds.retain(|hold| {
                name.as_deref() == Some(hold.name.as_bytes()) || owner.as_ref() == Some(&hold.owner)
            });
            if holds.is_empty() {
                return Err(CliFailure::error("there is no such hold; see `quorate gc-hold list`"));
            }
            for (removed, hold) in holds.iter().enumerate() {
                if hold.name.starts_with(&format!("{BACKUP_SERVICE}stream ")) {
                    output::note(&format!(
                        "warning: without the hold {:?}, GC may leave a gap in that stream's log",
                        hold.name
                    ));
                }
                let result = placement.remove_gc_hold(&hold.name).await.map_err(CliFailure::from);
                result.map_err(|failure| match removed {
                    0 => failure,
                    _ => failure.after(&format!("removed {removed} of {} holds", holds.len())),
                })?;
            }
            output::note(&format!("removed {}", output::plural(holds.len(), "hold")));
            Ok(())
        }
    }
}

fn table(holds: &[GcHoldEntry]) -> Table {
    let mut table = Table::new(&["name", "owner", "safe point", "expires"]);
    for hold in holds {
        table.push(vec![
            output::escaped(hold.name.as_bytes()),
            json!(Some(&hold.owner).filter(|owner| !owner.is_empty())),
            json!(output::utc_time(Tso(hold.safe_point).physical_ms())),
            json!(hold.expires_ms.map(output::utc_time)),
        ]);
    }
    table
}
