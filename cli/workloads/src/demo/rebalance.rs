//! Rebalance demo: a fourth store joins, replicas and leaders rebalance, and then nothing moves.
//! It also reports each store's share of the writes and reads, before and after.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_commands::exit::CliResult;
use quorate_commands::kv::KindArgs;
use quorate_commands::output;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::load_shares::LoadShares;
use super::spread::Spread;
use super::{DemoArgs, DemoOutcome, Faults};

/// Number of key ranges that the load writes to.
const KEY_RANGES: usize = 24;
/// Maximum skew: the largest minus the smallest replica or leader count of a store, in percent of
/// the mean.
const MAX_SKEW: f64 = 10.0;
/// How long the load must run without an operator after rebalancing.
const IDLE_TIME: Duration = Duration::from_secs(15);
/// Maximum number of unexpected operators that are reported.
const MAX_REPORTED_OPERATORS: usize = 5;
/// How long the load runs undisturbed before the store joins.
const WARM_UP: Duration = Duration::from_secs(5);
/// How long the stores' shares of the load are measured after rebalancing.
const SHARES_TIME: Duration = Duration::from_secs(5);

/// Arguments of the rebalance demo.
#[derive(Clone, Debug, clap::Args)]
pub struct RebalanceArgs {
    #[command(flatten)]
    pub(super) common: DemoArgs,
    #[command(flatten)]
    keys: KindArgs,
    /// Number of regions before the store joins
    #[arg(long, value_name = "COUNT", default_value_t = 60,
          value_parser = clap::value_parser!(u16).range(3..=1_000))]
    regions: u16,
    /// Seconds to keep watching after rebalancing and the load end; fail if an operator starts
    #[arg(long, value_name = "SECONDS", default_value_t = 0,
          value_parser = quorate_commands::duration::seconds::<u64>(0..=31_536_000))]
    still: u64,
    /// Keep all cluster settings at their defaults
    #[arg(long)]
    defaults: bool,
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &RebalanceArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: "" };
    let mut cluster = DemoCluster::start("rebalance", &args.common, &shape).await?;
    cluster.use_keys(args.keys.kind());
    if !args.defaults {
        cluster.relax_move_limits().await?;
    }
    cluster.import_all().await?;
    cluster.split_into(args.regions.into()).await?;
    let load = cluster.start_load(KEY_RANGES)?;
    let shares_before = LoadShares::measure(&mut cluster, &load, WARM_UP).await?;
    shares_before.print(&cluster, "before the store joins");
    let baseline = load.with_timeline(|timeline| timeline.stats(WARM_UP / 2, WARM_UP));

    let (name, store) = cluster.add_store().await?;
    let (from, started_at) = (load.elapsed(), cluster.screen.elapsed());
    let mut outcome = DemoOutcome::default();
    let quiet = cluster.wait_until_settled(Some(&load)).await?;
    let took = (cluster.screen.elapsed() - started_at).saturating_sub(quiet);
    let (to, spread) = (from + took, cluster.spread().await?);
    cluster.screen.println(&format!(
        "settled after {}: {}",
        output::format_duration(took),
        spread.summary()
    ));
    let moving = load.with_timeline(|timeline| timeline.stats(from, to));
    cluster.wait_until_idle(&load, IDLE_TIME).await?;
    let shares_after = LoadShares::measure(&mut cluster, &load, SHARES_TIME).await?;
    shares_after.print(&cluster, "after rebalancing");
    let tally = load.stop(cluster.deadline).await?;
    let quiet_period = Duration::from_secs(args.still);
    let started = operators_started_within(&mut cluster, quiet_period).await?;
    cluster.screen.clear();
    let spread = cluster.spread().await?;

    outcome.add_measurement(format!(
        "{name} has its share after {}, skew of replicas {:.1} %, of leaders {:.1} % (wanted: at \
         most {MAX_SKEW} %)",
        output::format_duration(took),
        spread.replica_skew(),
        spread.leader_skew()
    ));
    if started.is_empty() {
        outcome.add_measurement(format!(
            "then nothing moved for {}",
            output::format_duration(IDLE_TIME + quiet_period)
        ));
    }
    outcome.check(started.is_empty(), format!("unexpected operators: {}", started.join("; ")));
    // Counts and load can both be even only if idle regions make up for the busy ones.
    let yields_to_load = !is_balanced(&spread)
        && usize::from(args.regions) < 2 * KEY_RANGES
        && spread.on(store).leaders > 0
        && shares_after.has_even_writes();
    if yields_to_load {
        outcome.add_measurement("too few idle regions to even out both the load and the counts");
    }
    outcome.check(is_balanced(&spread) || yields_to_load, format!("uneven: {}", spread.summary()));
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    outcome.add_measurement(format!(
        "p99 of writes {} before, {} while moving",
        output::format_duration(baseline.p99),
        output::format_duration(moving.p99)
    ));
    outcome.add_measurement(format!(
        "load per store before ({}) and after ({})",
        shares_before.summary(),
        shares_after.summary()
    ));
    Ok(outcome)
}

/// Returns whether the skew is within the limit, or the counts are as even as they can be.
fn is_balanced(spread: &Spread) -> bool {
    spread.is_even() || (spread.replica_skew() <= MAX_SKEW && spread.leader_skew() <= MAX_SKEW)
}

/// Returns the operators that start within `quiet_period`, including those that have already ended.
async fn operators_started_within(
    cluster: &mut DemoCluster,
    quiet_period: Duration,
) -> CliResult<Vec<String>> {
    let known: BTreeSet<u64> =
        cluster.placement.operators(0, true).await?.iter().map(|operator| operator.id).collect();
    let since = cluster.screen.elapsed();
    let mut started = BTreeMap::new();
    while cluster.screen.elapsed() - since < quiet_period && started.len() < MAX_REPORTED_OPERATORS
    {
        for operator in cluster.placement.operators(0, true).await? {
            if !known.contains(&operator.id) {
                started.insert(
                    operator.id,
                    format!("{} of r{} ({})", operator.kind, operator.region_id, operator.reason),
                );
            }
        }
        let left = quiet_period.saturating_sub(cluster.screen.elapsed() - since);
        cluster.screen.set_rows(vec![format!(
            "no operator may start for {} more",
            output::format_duration(left)
        )]);
        cluster.check_deadline("the end of the --still period")?;
        cluster.pause().await;
    }
    Ok(started.into_values().collect())
}
