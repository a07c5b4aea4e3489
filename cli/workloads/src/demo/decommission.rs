//! Decommission demo: a store is removed under load. Removing a second one is refused, because its
//! replicas would have nowhere to go.

use quorate_client::Error;
use quorate_commands::admin::RemovalWatcher;
use quorate_commands::cluster::shutdown;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::RemoveStoreRequest;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::spread::Spread;
use super::{DemoArgs, DemoOutcome, Faults};

/// Number of regions.
const REGIONS: usize = 30;
/// Number of key ranges that the load writes to.
const KEY_RANGES: usize = 24;
/// The store to remove: one of the first three, so that it has many replicas.
const LEAVING: &str = "store-1";

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 4, store_settings: "" };
    let mut cluster = DemoCluster::start("decommission", common, &shape).await?;
    cluster.relax_move_limits().await?;
    let load = cluster.prepare(REGIONS, KEY_RANGES).await?;

    let ids = cluster.local.store_ids(cluster.deadline).await?;
    let id = |name: &str| ids.get(name).copied().map(StoreId);
    let leaving = id(LEAVING).ok_or_else(|| CliFailure::error(format!("{LEAVING} has no id")))?;
    let started_at = cluster.screen.elapsed();
    let replicas = cluster.placement.remove_store(remove(leaving)).await?;
    cluster.screen.println(&format!(
        "{leaving} ({LEAVING}) is leaving: {} to move",
        output::plural(replicas, "replica")
    ));
    let mut watcher = RemovalWatcher::new(leaving, replicas);
    while let Some(mut rows) = watcher.poll(&cluster.placement).await? {
        rows.push(load.progress_line());
        cluster.screen.set_rows(rows);
        cluster.check_deadline(&format!("{leaving} has left"))?;
        cluster.pause().await;
    }
    let took = cluster.screen.elapsed() - started_at;
    cluster.screen.clear();
    cluster.screen.println(&format!("{leaving} has left after {}", output::format_duration(took)));
    let stores: Vec<StoreId> = ids.values().copied().map(StoreId).collect();
    let spread = Spread::of(&cluster.regions().await?, &stores);
    let remaining = spread.on(leaving);

    let second_removal = match id("store-2") {
        Some(next) => cluster.placement.remove_store(remove(next)).await,
        None => Ok(0),
    };
    shutdown::stop(&[cluster.local.member(LEAVING)?], false)?;
    cluster.screen.println(&format!("{LEAVING} is stopped permanently"));
    let stopped_at = load.elapsed();
    while !load.stalled_ranges(stopped_at, 5).is_empty() {
        cluster.screen.set_rows(vec![load.progress_line()]);
        cluster.check_deadline("all key ranges accept writes after the removal")?;
        cluster.pause().await;
    }
    cluster.screen.clear();
    let end = load.elapsed();
    let gap = load.with_timeline(|timeline| timeline.longest_gap(std::time::Duration::ZERO, end)).0;
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!(
        "{leaving} moved {} and left in {}, longest gap between writes to a region {}",
        output::plural(replicas, "replica"),
        output::format_duration(took),
        output::format_duration(gap)
    ));
    outcome.check(
        remaining.voters + remaining.learners == 0,
        format!("{leaving} still has replicas: {}", spread.summary()),
    );
    match second_removal {
        Err(Error::Refused { reason, .. }) => {
            cluster.screen.println(&format!("removing another store is refused: {reason}"));
            outcome.add_measurement("a removal that could not finish was refused");
        }
        Err(other) => outcome.check(false, other.to_string()),
        Ok(_) => outcome.check(false, "a store removal was accepted with too few stores left"),
    }
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

fn remove(store: StoreId) -> RemoveStoreRequest {
    RemoveStoreRequest { store_id: store.get(), ..RemoveStoreRequest::default() }
}
