//! `quorate node drain|undrain` and `quorate store drain|undrain`: keeps leaders off a machine.

use std::time::{Duration, Instant};

use quorate_client::PlacementClient;
use quorate_placement::core::health::slow_stores::{STORE_FAILING, STORE_SLOW};
use quorate_placement::core::leader::drains::STORE_DRAINED;
use quorate_proto::wire::placement::DrainStoreRequest;
use quorate_proto::{StoreId, store_state};
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::{CliFailure, CliResult};
use crate::health::{self, report::ClusterReport};
use crate::names::Intent;
use crate::output::{self, Format};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The wait ends if no leader has moved for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Moves all leaders off a node or a store.
#[derive(Clone, Debug, clap::Args)]
pub struct DrainArgs {
    /// Return at once; the leaders keep moving
    #[arg(long)]
    pub(super) no_wait: bool,
    #[command(flatten)]
    pub(super) target: DrainTarget,
}

/// The node or store to drain or undrain.
#[derive(Clone, Debug, clap::Args)]
pub struct DrainTarget {
    /// A node (HOST or HOST:PORT) or a store (s2)
    name: String,
    #[command(flatten)]
    common: AdminArgs,
    #[arg(skip)]
    is_node: bool,
}

impl DrainTarget {
    /// Marks the target as an argument of `quorate node`.
    pub(super) fn into_node(self) -> Self {
        Self { is_node: true, ..self }
    }
}

/// Runs `drain`.
///
/// # Errors
/// Placement does not respond or refuses, or some leaders do not move.
pub async fn drain(args: &DrainArgs) -> CliResult {
    let placement = args.target.common.connection.placement_client().await?;
    let (store, report) = set_drained(&placement, &args.target, true).await?;
    let done = format!("{} is drained", report.names().name(store));
    if !args.no_wait {
        await_no_leaders(&placement, store).await.map_err(|failure| failure.after(&done))?;
    }
    let name = report.names().argument(store);
    let unit = if name == store.to_string() { "store" } else { "node" };
    let leaders = if args.no_wait { "its leaders are moving" } else { "it leads no region" };
    output::note(&format!(
        "{done}: {leaders}; to reverse that, run `quorate {unit} undrain {name}`"
    ));
    Ok(())
}

/// Runs `undrain`.
///
/// # Errors
/// Placement does not respond or refuses.
pub async fn undrain(target: &DrainTarget) -> CliResult {
    let placement = target.common.connection.placement_client().await?;
    let (store, report) = set_drained(&placement, target, false).await?;
    output::note(&format!("{} is no longer drained", report.names().name(store)));
    Ok(())
}

/// Makes the change. Returns the store, and the report from before the change.
async fn set_drained(
    placement: &PlacementClient,
    DrainTarget { name, common, is_node }: &DrainTarget,
    drained: bool,
) -> CliResult<(StoreId, ClusterReport)> {
    let report = ClusterReport::fetch(placement).await?;
    let store = match is_node {
        true => report.names().node(name, Intent::Operate)?,
        false => report.names().store(name, Intent::Operate)?,
    };
    let request = DrainStoreRequest { store_id: store.get(), drained };
    placement.drain_store(request).await.map_err(|it| report.names().failure(it))?;
    if common.output_args.format() == Format::Json {
        let summary = json!({ "store": store.to_string(), "drained": drained });
        output::emit_done(&format!("{summary}\n"))?;
    }
    Ok((store, report))
}

async fn await_no_leaders(placement: &PlacementClient, store: StoreId) -> CliResult {
    let (mut fewest, mut progress_at) = (u32::MAX, Instant::now());
    loop {
        match leaderships(&ClusterReport::fetch(placement).await?, store) {
            Some(0) => return Ok(()),
            Some(count) if count < fewest => (fewest, progress_at) = (count, Instant::now()),
            Some(_) | None if progress_at.elapsed() >= STALL_TIMEOUT => {
                return Err(CliFailure::error(
                    "some of its leaders have not moved; `quorate status` and `quorate scheduler \
                     list` say why",
                ));
            }
            Some(_) | None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Warns if all the stores that remain after the removal of `store` are drained.
pub(super) fn warn_of_removal(report: &ClusterReport, store: StoreId) {
    let status = &report.status;
    let is_drained = |id: StoreId| {
        status.conditions.iter().any(|it| it.kind == STORE_DRAINED && it.process == id.to_string())
    };
    let staying = status
        .stores
        .iter()
        .filter(|it| health::is_serving(it) && it.state != store_state::LEAVING);
    let mut others = staying.map(health::store_id).filter(|id| *id != store).peekable();
    if others.peek().is_some() && others.all(is_drained) {
        output::note("warning: all remaining stores are drained, and will have to lead regions");
    }
}

/// Counts the Raft groups that a store or its node leads. Returns `None` if that is not known yet.
fn leaderships(report: &ClusterReport, store: StoreId) -> Option<u32> {
    let status = &report.status;
    let entry = status.stores.iter().find(|it| health::store_id(it) == store)?;
    let regions = match health::is_serving(entry) {
        true => entry.last.as_ref()?.leader_count,
        false => 0,
    };
    let member = report.node_of(&store.to_string()).and_then(|node| report.node_member(node));
    let is_evicted = |member: &str| {
        status.conditions.iter().any(|it| {
            [STORE_DRAINED, STORE_FAILING, STORE_SLOW].contains(&it.kind.as_str())
                && report.name_of(&it.process) == report.name_of(member)
        })
    };
    let has_successor =
        status.members.iter().any(|it| it.healthy && !it.learner && !is_evicted(&it.name));
    Some(regions + u32::from(has_successor && member.is_some_and(|it| it.leader)))
}
