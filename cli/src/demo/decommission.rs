//! Decommission demo: a store is removed under load. Removing a second one is refused, because its
//! replicas would have nowhere to go.

use quorate_client::Error;
use quorate_proto::StoreId;
use quorate_proto::wire::placement::RemoveStoreRequest;

use super::spread::Spread;
use super::stage::{DemoStage, StageShape};
use super::{DemoArgs, DemoVerdict, Faults};
use crate::admin::LeaveWatcher;
use crate::cluster::end;
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Regions of the cluster.
const REGIONS: usize = 30;
/// Number of key ranges that the load writes to.
const PLACES: usize = 24;
/// The store to remove: one of the first three, so that it has many replicas.
const LEAVING: &str = "store-1";

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoVerdict> {
    let shape = StageShape { placements: 3, stores: 4, store_settings: "" };
    let mut stage = DemoStage::set("decommission", common, &shape).await?;
    stage.move_fast().await?;
    let load = stage.furnish(REGIONS, PLACES).await?;

    let ids = stage.local.store_ids(stage.deadline).await?;
    let id = |name: &str| ids.get(name).copied().map(StoreId);
    let leaving = id(LEAVING).ok_or_else(|| CliFailure::error(format!("{LEAVING} has no id")))?;
    let began = stage.screen.elapsed();
    let replicas = stage.placement.remove_store(remove(leaving)).await?;
    stage.screen.say(&format!(
        "{leaving} ({LEAVING}) is leaving: {} to move",
        output::plural(replicas, "replica")
    ));
    let mut watcher = LeaveWatcher::new(leaving, replicas);
    while let Some(mut rows) = watcher.look(&stage.placement).await? {
        rows.push(load.line());
        stage.screen.rows(rows);
        stage.in_time(&format!("{leaving} has left"))?;
        stage.pause().await;
    }
    let took = stage.screen.elapsed() - began;
    stage.screen.clear();
    stage.screen.say(&format!("{leaving} has left after {}", output::time(took)));
    let stores: Vec<StoreId> = ids.values().copied().map(StoreId).collect();
    let spread = Spread::of(&stage.regions().await?, &stores);
    let left = spread.on(leaving);

    let refused = match id("store-2") {
        Some(next) => stage.placement.remove_store(remove(next)).await,
        None => Ok(0),
    };
    end::stop(&[stage.local.member(LEAVING)?], false)?;
    stage.screen.say(&format!("{LEAVING} is stopped permanently"));
    let silent = load.elapsed();
    while !load.silent(silent, 5).is_empty() {
        stage.screen.rows(vec![load.line()]);
        stage.in_time("all key ranges are written without it")?;
        stage.pause().await;
    }
    stage.screen.clear();
    let end = load.elapsed();
    let gap = load.with_timeline(|timeline| timeline.longest_gap(std::time::Duration::ZERO, end)).0;
    let tally = load.stop(stage.deadline).await?;

    let mut verdict = DemoVerdict::default();
    verdict.figure(format!(
        "{leaving} moved {} and left in {}, longest gap of any region {}",
        output::plural(replicas, "replica"),
        output::time(took),
        output::time(gap)
    ));
    verdict.check(
        left.voters + left.learners == 0,
        format!("{leaving} still has replicas: {}", spread.words()),
    );
    match refused {
        Err(Error::Refused { reason, .. }) => {
            stage.screen.say(&format!("removing another store is refused: {reason}"));
            verdict.figure("a removal that could not finish was refused");
        }
        Err(other) => verdict.check(false, other.to_string()),
        Ok(_) => verdict.check(false, "a removal that can never finish was accepted"),
    }
    verdict.load(&tally, Faults::None);
    verdict.records(stage.verify().await);
    Ok(verdict)
}

fn remove(store: StoreId) -> RemoveStoreRequest {
    RemoveStoreRequest { store_id: store.get(), cancel: false, dead: false, with_store_id: 0 }
}
