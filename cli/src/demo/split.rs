//! Split demo: real data is loaded, and regions split while clients write and read.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::placement::RegionInfo;
use quorate_proto::key;

use super::lineage::Lineage;
use super::spread::ordinary;
use super::stage::{DemoStage, StageShape};
use super::{DemoArgs, DemoVerdict, Faults};
use crate::exit::{CliFailure, CliResult};
use crate::output;

/// Small regions, so that the records make about two dozen of them.
const SETTINGS: &str =
    "[split]\nregion_bytes = 1048576\nregion_keys = 5000\ncheck_interval_ms = 200\n";
/// Number of key ranges that the load writes to.
const PLACES: usize = 24;
/// Lines of the tree that are shown.
const TREE: usize = 40;
/// Splitting counts as finished after the import if no split occurs for this long.
const STILL: Duration = Duration::from_secs(3);

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoVerdict> {
    let shape = StageShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut stage = DemoStage::set("split", common, &shape).await?;
    stage
        .screen
        .say("demo settings: a region splits at 1 MiB or 5,000 keys (default: 96 MiB, 960,000)");
    let mut lineage = Lineage::default();
    look(&mut lineage, &stage).await?;
    let before = ordinary(&stage.regions().await?).count();
    let load = stage.load(PLACES)?;
    let (counted, import) = stage.import();
    let mut last_split = stage.screen.elapsed();
    loop {
        let splits = look(&mut lineage, &stage).await?;
        for split in &splits {
            last_split = stage.screen.elapsed();
            stage.screen.say(&format!(
                "{} split: keys below {} moved to {}",
                split.parent,
                key::display(&split.at),
                split.child
            ));
        }
        let regions = ordinary(&stage.regions().await?).count();
        let rows =
            vec![stage.import_row(&counted), output::plural(regions as u64, "region"), load.line()];
        stage.screen.rows(rows);
        let still = stage.screen.elapsed().saturating_sub(last_split) > STILL;
        if import.is_finished() && still {
            break;
        }
        stage.in_time("the records are loaded and regions stop splitting")?;
        stage.pause().await;
    }
    import
        .await
        .map_err(|error| CliFailure::error(format!("the import task failed: {error}")))??;
    stage.screen.clear();
    stage.screen.say(&format!("{} records loaded", counted.load(Ordering::Relaxed)));
    for line in lineage.tree(TREE) {
        stage.screen.say(&line);
    }
    let end = load.elapsed();
    let (figures, gap) = load.with_timeline(|timeline| {
        (timeline.figures(Duration::ZERO, end), timeline.longest_gap(Duration::ZERO, end).0)
    });
    let tally = load.stop(stage.deadline).await?;

    let regions = stage.regions().await?;
    let after = ordinary(&regions).count();
    let mut verdict = DemoVerdict::default();
    verdict.figure(format!("{before}→{after} regions"));
    verdict.check(after >= before + 3, format!("only {after} regions: hardly anything split"));
    verdict.check(covers(&regions), "the regions do not cover the key space".to_owned());
    verdict.load(&tally, Faults::None);
    verdict.records(stage.verify().await);
    verdict.figure(format!(
        "writes while splitting p50 {} p99 {}, longest gap {}",
        output::time(figures.p50),
        output::time(figures.p99),
        output::time(gap)
    ));
    Ok(verdict)
}

async fn look(
    lineage: &mut Lineage,
    stage: &DemoStage,
) -> CliResult<Vec<super::lineage::SeenSplit>> {
    let regions = stage.regions().await?;
    let seen: Vec<_> =
        ordinary(&regions).map(|info| (info.region.id, info.region.range.start.clone())).collect();
    Ok(lineage.observe(&seen))
}

/// Returns whether the regions cover the whole key space without gaps or overlaps.
fn covers(regions: &[RegionInfo]) -> bool {
    let mut end = bytes::Bytes::new();
    for (number, info) in regions.iter().enumerate() {
        let range = &info.region.range;
        if range.start != end || (number > 0 && end.is_empty()) {
            return false;
        }
        end = range.end.clone();
    }
    !regions.is_empty() && end.is_empty()
}
