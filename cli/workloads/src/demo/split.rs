//! Split demo: records are imported, and regions split while clients write and read. Then the
//! records are deleted, and the regions merge again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::kv::KindArgs;
use quorate_commands::output;
use quorate_proto::keys;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::lineage::Lineage;
use super::spread::{covers, data_regions};
use super::{DemoArgs, DemoOutcome, Faults, merging};

/// Small regions, so that the records make about two dozen of them.
const SETTINGS: &str =
    "[split]\nregion_bytes = 1048576\nregion_keys = 5000\ncheck_interval_ms = 200\n";
/// Number of key ranges that the load writes to.
const KEY_RANGES: usize = 24;
/// Maximum number of lines of the split tree that are shown.
const MAX_TREE_LINES: usize = 40;
/// Splitting counts as finished after the import if no split occurs for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Arguments of the split demo.
#[derive(Clone, Debug, clap::Args)]
pub struct SplitArgs {
    #[command(flatten)]
    pub(super) common: DemoArgs,
    #[command(flatten)]
    keys: KindArgs,
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &SplitArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut cluster = DemoCluster::start("split", &args.common, &shape).await?;
    cluster.use_keys(args.keys.kind());
    let mut lineage = Lineage::default();
    poll_splits(&mut lineage, &cluster).await?;
    let before = data_regions(&cluster.regions().await?).count();
    let load = cluster.start_load(KEY_RANGES)?;
    let (imported_count, import) = cluster.start_import();
    let mut last_split = cluster.screen.elapsed();
    loop {
        let splits = poll_splits(&mut lineage, &cluster).await?;
        for split in &splits {
            last_split = cluster.screen.elapsed();
            cluster.screen.println(&format!(
                "{} split: keys below {} moved to {}",
                split.parent,
                keys::show(&split.at),
                split.child
            ));
        }
        let regions = data_regions(&cluster.regions().await?).count();
        let rows = vec![
            cluster.import_row(&imported_count),
            output::plural(regions as u64, "region"),
            load.progress_line(),
        ];
        cluster.screen.set_rows(rows);
        let is_quiet = cluster.screen.elapsed().saturating_sub(last_split) > QUIET_TIME;
        if import.is_finished() && is_quiet {
            break;
        }
        cluster.check_deadline("the records are loaded and regions stop splitting")?;
        cluster.pause().await;
    }
    import
        .await
        .map_err(|error| CliFailure::error(format!("the import task failed: {error}")))??;
    cluster.screen.clear();
    cluster.screen.println(&format!("{} records loaded", imported_count.load(Ordering::Relaxed)));
    for line in lineage.tree(MAX_TREE_LINES) {
        cluster.screen.println(&line);
    }
    let end = load.elapsed();
    let (stats, gap) = load.with_timeline(|timeline| {
        (timeline.stats(Duration::ZERO, end), timeline.longest_gap(Duration::ZERO, end).0)
    });
    let tally = load.stop(cluster.deadline).await?;

    let regions = cluster.regions().await?;
    let after = data_regions(&regions).count();
    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!("{before}→{after} regions"));
    outcome.check(after >= before + 3, format!("only {after} regions: too few splits"));
    outcome.check(covers(&regions), "the regions do not cover the key space".to_owned());
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    outcome.add_measurement(format!(
        "writes while splitting p50 {} p99 {}, longest gap {}",
        output::format_duration(stats.p50),
        output::format_duration(stats.p99),
        output::format_duration(gap)
    ));

    merging::delete_records(&mut cluster).await?;
    let took = merging::wait_for_merges(&mut cluster, before).await?;
    outcome.add_measurement(format!(
        "{after}→{before} regions {} after the records were deleted",
        output::format_duration(took)
    ));
    let left = merging::remaining_records(&cluster).await?;
    outcome.check(left == 0, format!("{left} deleted records are back after the merges"));
    Ok(outcome)
}

async fn poll_splits(
    lineage: &mut Lineage,
    cluster: &DemoCluster,
) -> CliResult<Vec<super::lineage::ObservedSplit>> {
    let regions = cluster.regions().await?;
    let seen: Vec<_> = data_regions(&regions)
        .map(|info| (info.region.id, info.region.range.start.clone()))
        .collect();
    Ok(lineage.observe(&seen))
}
