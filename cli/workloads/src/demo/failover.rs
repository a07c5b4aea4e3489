//! Failover demo: kills each store in turn with SIGKILL while clients write and read.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_commands::cluster::shutdown;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;
use quorate_proto::StoreId;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::spread::led_by;
use super::{DemoArgs, DemoOutcome, Faults};
use crate::load::{CheckedLoad, WritePace};

/// Default settings, so that failover takes as long as in production.
const SETTINGS: &str = "";
/// Number of acknowledged writes after which a key range counts as available again.
const MIN_WRITES: usize = 10;
/// How long the load runs undisturbed before the first kill.
const WARM_UP: Duration = Duration::from_secs(5);
/// Target for the longest write gap (time between acknowledged writes to a region), with default
/// settings on a machine that is not overloaded.
const TARGET_GAP: Duration = Duration::from_millis(1_500);
/// Gaps are measured from this long before a kill, so that the last write before it counts.
const LOOK_BACK: Duration = Duration::from_millis(300);

/// Arguments of the failover demo.
#[derive(Clone, Debug, clap::Args)]
pub struct FailoverArgs {
    #[command(flatten)]
    pub(super) common: DemoArgs,
    /// Number of regions, each with one writer
    #[arg(long, value_name = "COUNT", default_value_t = 24,
          value_parser = clap::value_parser!(u16).range(3..=1_000))]
    regions: u16,
    /// Number of kills; the stores are killed in turn
    #[arg(long, value_name = "COUNT", default_value_t = 3,
          value_parser = clap::value_parser!(u16).range(1..=1_000))]
    kills: u16,
    /// Write only to the regions led by the next store to be killed, to keep the load low with many
    /// regions
    #[arg(long)]
    led_only: bool,
    /// Milliseconds between a response and the same writer's next write
    #[arg(long, value_name = "MS", default_value_t = 20,
          value_parser = quorate_commands::duration::milliseconds::<u16>(1..=1_000))]
    pause: u16,
    /// Fail if any region accepts no write for this many milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1_500,
          value_parser = quorate_commands::duration::milliseconds::<u64>(0..=u64::MAX))]
    within: u64,
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &FailoverArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut cluster = DemoCluster::start("failover", &args.common, &shape).await?;
    cluster.import_all().await?;
    let regions = usize::from(args.regions);
    cluster.split_into(regions).await?;
    let pace = WritePace::After(Duration::from_millis(args.pause.into()));
    let load = cluster.paced_load(regions, pace)?;
    if args.led_only {
        restrict_writes(&cluster, &load, &cluster.stores()[0]).await?;
    }
    wait_until_served(&mut cluster, &load, "the load begins").await?;
    while load.elapsed() < WARM_UP {
        cluster.screen.set_rows(vec![load.progress_line()]);
        cluster.pause().await;
    }
    let baseline = load.with_timeline(|timeline| timeline.stats(WARM_UP / 2, load.elapsed()));
    cluster.screen.println(&format!(
        "undisturbed: {} writes/s, p50 {}, p99 {}",
        output::count(baseline.rate),
        output::format_duration(baseline.p50),
        output::format_duration(baseline.p99)
    ));

    let mut gaps = Vec::new();
    let victims = cluster.stores().into_iter().cycle().take(args.kills.into());
    for (number, name) in victims.enumerate() {
        if args.led_only {
            restrict_writes(&cluster, &load, &name).await?;
            wait_until_served(&mut cluster, &load, "the store's regions accept writes").await?;
        }
        let gap = kill(&mut cluster, &load, &name).await?;
        gaps.push(gap);
        cluster.screen.println(&format!(
            "kill {} of {}: every region accepts writes again; the longest gap was {}",
            number + 1,
            args.kills,
            output::format_duration(gap)
        ));
        cluster.local.start(&name)?;
        cluster.local.wait_ready(|member| member.name() == name, cluster.deadline).await?;
        cluster.local.wait_healthy(cluster.deadline).await?;
        cluster.wait_until_settled(Some(&load)).await?;
        let spread = cluster.spread().await?.summary();
        cluster.screen.println(&format!("{name} is back and has caught up: {spread}"));
    }
    cluster.screen.clear();
    let tally = load.stop(cluster.deadline).await?;

    gaps.sort_unstable();
    let (longest, median) = (gaps[gaps.len() - 1], gaps[gaps.len() / 2]);
    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!(
        "{} stores killed, longest gap of any region {}, median across kills {} (wanted: under {})",
        args.kills,
        output::format_duration(longest),
        output::format_duration(median),
        output::format_duration(TARGET_GAP)
    ));
    let limit = Duration::from_millis(args.within);
    outcome.check(
        longest < limit,
        format!("a region accepted no writes for {}", output::format_duration(longest)),
    );
    outcome.check_load(&tally, Faults::Killed);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

/// Kills a store and waits until every key range accepts writes again. Returns the longest write gap.
async fn kill(cluster: &mut DemoCluster, load: &CheckedLoad, name: &str) -> CliResult<Duration> {
    let led = led_ranges(cluster, load, name).await?;
    let process = cluster.local.process(name)?.pid;
    let from = load.elapsed().saturating_sub(LOOK_BACK);
    shutdown::kill(&[cluster.local.member(name)?])?;
    let count = led.len();
    cluster.screen.println(&format!("kill -9 {process}: {name}, which led {count} of the regions"));
    wait_until_served(cluster, load, "all key ranges accept writes again").await?;
    let (active, to) = (load.active_ranges(), load.elapsed());
    let is_active = |range| active.contains(&range);
    Ok(load.with_timeline(|timeline| timeline.longest_gap_of(is_active, from, to)).0)
}

/// Restricts the load to the regions that a store leads.
async fn restrict_writes(cluster: &DemoCluster, load: &CheckedLoad, name: &str) -> CliResult {
    let led = led_ranges(cluster, load, name).await?;
    if led.is_empty() {
        return Err(CliFailure::error(format!("{name} leads no region: nothing can be measured")));
    }
    load.restrict_writes(&led);
    Ok(())
}

/// Returns the key ranges whose regions a store leads.
async fn led_ranges(
    cluster: &DemoCluster,
    load: &CheckedLoad,
    name: &str,
) -> CliResult<BTreeSet<usize>> {
    let ids = cluster.local.store_ids(cluster.deadline).await?;
    let store = ids.get(name).copied().map(StoreId);
    let store = store.ok_or_else(|| CliFailure::error(format!("{name} has no store id")))?;
    Ok(led_by(store, &cluster.regions().await?, load.ranges()))
}

/// Waits until every key range under load has had `MIN_WRITES` more acknowledged writes.
async fn wait_until_served(cluster: &mut DemoCluster, load: &CheckedLoad, what: &str) -> CliResult {
    let since = load.elapsed();
    loop {
        let stalled = load.stalled_ranges(since, MIN_WRITES);
        if stalled.is_empty() {
            return Ok(());
        }
        cluster.screen.set_rows(vec![
            load.progress_line(),
            format!("{} key ranges are stalled", stalled.len()),
        ]);
        cluster.check_deadline(what)?;
        cluster.pause().await;
    }
}
