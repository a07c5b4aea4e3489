//! `quorate node list|drain|undrain|remove`: manages the processes of `quorate start`.

use quorate_proto::wire::placement::RemoveStoreRequest;
use serde_json::json;

use super::common::AdminArgs;
use super::drain::{DrainArgs, DrainTarget, drain, undrain};
use super::{losses, status, store};
use crate::exit::{CliFailure, CliResult};
use crate::health::report::ClusterReport;
use crate::health::zones;
use crate::names::Intent;
use crate::output::{self, Format};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// List the nodes with their stores and placement seats
    List(AdminArgs),
    /// Move all leaders off a node and keep them off, also after restarts; moves no replicas
    Drain(DrainArgs),
    /// Let a drained node lead again
    Undrain(DrainTarget),
    /// Move a node's leaders, replicas and placement seat to the others; its process then exits
    Remove(NodeRemoveArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub struct NodeRemoveArgs {
    /// The node: HOST, HOST:PORT, or its store (s2)
    node: String,
    /// The node is permanently lost: do not wait for it
    #[arg(long)]
    dead: bool,
    /// Let three nodes become two, which survive only the failure of the one without votes
    #[arg(long)]
    shrink: bool,
    /// Do not ask before leaving too few zones to survive the loss of one
    #[arg(long, conflicts_with = "cancel")]
    yes: bool,
    /// Return at once; the removal continues
    #[arg(long)]
    no_wait: bool,
    /// Cancel a removal that has not finished yet
    #[arg(long, conflicts_with_all = ["dead", "shrink", "no_wait"])]
    cancel: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, the node is unknown, or its removal could never finish.
pub async fn node(command: NodeCommand) -> CliResult {
    match command {
        NodeCommand::List(common) => {
            let report = ClusterReport::fetch(&common.connection.placement_client().await?).await?;
            output::emit(&match common.output_args.format() {
                Format::Table => status::nodes_by_zone(&report, true).render(Format::Table),
                Format::Plain => status::nodes(&report).render(Format::Plain),
                Format::Json => format!("{}\n", status::nodes_json(&report)),
            })
        }
        NodeCommand::Drain(args) => {
            drain(&DrainArgs { target: args.target.into_node(), ..args }).await
        }
        NodeCommand::Undrain(target) => undrain(&target.into_node()).await,
        NodeCommand::Remove(args) => remove(args).await,
    }
}

async fn remove(args: NodeRemoveArgs) -> CliResult {
    let NodeRemoveArgs { node: name, dead, shrink, yes, no_wait, cancel, common } = args;
    let placement = common.connection.placement_client().await?;
    let report = ClusterReport::fetch(&placement).await?;
    let intent = if cancel { Intent::Operate } else { Intent::Destroy };
    let id = report.names().node(&name, intent)?;
    let present = report.nodes().iter().find(|node| node.store_id == id.0);
    let node = present.or_else(|| report.former_node(id)).ok_or_else(|| {
        CliFailure::error(format!("{name:?} does not name one node: see `quorate node list`"))
    })?;
    let address = &node.address;
    let name = report.node_name(node);
    if dead {
        store::check_stopped(&report, id, &common.connection).await?;
    }
    let dead = dead || (present.is_none() && !cancel);
    if !(dead || cancel || yes) {
        losses::confirm_removal(&placement, &report, id).await?;
    }
    let request = RemoveStoreRequest { store_id: id.get(), cancel, dead, with_store_id: 0, shrink };
    let replicas =
        placement.remove_store(request).await.map_err(|it| report.names().failure(it))?;
    output::note(&match (cancel, present) {
        (true, _) => format!("removal cancelled: {name} stays"),
        (false, None) => format!("{name} has been removed already"),
        (false, Some(_)) => {
            format!("{name} is leaving: {} to move", output::plural(replicas, "replica"))
        }
    });
    if !cancel {
        zones::warn_of_removal(&placement, &report, id).await;
        super::drain::warn_of_removal(&report, id);
    }
    if common.output_args.format() == Format::Json {
        let summary = json!({ "node": address, "store": id.to_string(), "replicas": replicas });
        output::emit_done(&format!("{summary}\n"))?;
    }
    if cancel || no_wait || present.is_none() {
        return Ok(());
    }
    store::watch(&placement, report.names(), id, replicas, &common.connection).await
}
