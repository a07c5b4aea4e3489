//! Rebalance demo: a fourth store joins, replicas and leaders rebalance, and then nothing moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::spread::Spread;
use super::stage::{DemoStage, StageShape};
use super::{DemoArgs, DemoVerdict, Faults};
use crate::exit::CliResult;
use crate::load::CheckedLoad;
use crate::output;

/// Number of key ranges that the load writes to.
const PLACES: usize = 24;
/// Maximum allowed skew, in percent of the mean.
const WANTED: f64 = 10.0;
/// Rebalancing counts as finished after this long without an operator.
const RESTS: Duration = Duration::from_secs(15);
/// Maximum number of unexpected operators that are reported.
const SHOWN: usize = 5;
/// How long the load runs undisturbed before the store joins.
const BEFORE: Duration = Duration::from_secs(5);

/// Arguments of the rebalance demo.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RebalanceArgs {
    #[command(flatten)]
    pub(super) common: DemoArgs,
    /// Number of regions before the store joins
    #[arg(long, value_name = "COUNT", default_value_t = 60,
          value_parser = clap::value_parser!(u16).range(3..=1_000))]
    regions: u16,
    /// Seconds after rebalancing and the load have ended during which no operator may start
    #[arg(long, value_name = "SECONDS", default_value_t = 0,
          value_parser = clap::value_parser!(u64).range(..=31_536_000))]
    still: u64,
    /// Keep all settings at their defaults
    #[arg(long)]
    defaults: bool,
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &RebalanceArgs) -> CliResult<DemoVerdict> {
    let shape = StageShape { placements: 3, stores: 3, store_settings: "" };
    let mut stage = DemoStage::set("rebalance", &args.common, &shape).await?;
    if args.defaults {
        stage.screen.say("demo settings: none, all defaults");
    } else {
        stage.move_fast().await?;
    }
    stage.import_all().await?;
    stage.split_into(args.regions.into()).await?;
    let load = stage.load(PLACES)?;
    while load.elapsed() < BEFORE {
        stage.screen.rows(vec![load.line()]);
        stage.pause().await;
    }
    let calm = load.with_timeline(|timeline| timeline.figures(BEFORE / 2, BEFORE));

    let (name, _) = stage.add_store().await?;
    let (from, began) = (load.elapsed(), stage.screen.elapsed());
    let mut verdict = DemoVerdict::default();
    let spread = level(&mut stage, &load).await?;
    let (to, took) = (load.elapsed(), stage.screen.elapsed() - began);
    stage.screen.say(&format!("balanced after {}: {}", output::time(took), spread.words()));
    let moving = load.with_timeline(|timeline| timeline.figures(from, to));
    stage.rests(&load, RESTS).await?;
    let rested = stage.screen.elapsed() - began - RESTS;
    stage
        .screen
        .say(&format!("the last operator ended {} after the arrival", output::time(rested)));
    let tally = load.stop(stage.deadline).await?;
    let still = Duration::from_secs(args.still);
    let begun = begun_within(&mut stage, still).await?;
    stage.screen.clear();
    let spread = Spread::of(&stage.regions().await?, &stage.ids().await?);

    verdict.figure(format!(
        "{name} has its share after {}, skew of replicas {:.1} %, of leaders {:.1} % (wanted: at \
         most {WANTED} %)",
        output::time(took),
        spread.replica_skew(),
        spread.leader_skew()
    ));
    if begun.is_empty() {
        verdict.figure(format!("then nothing moved for {}", output::time(RESTS + still)));
    }
    verdict.check(begun.is_empty(), format!("unexpected operators: {}", begun.join("; ")));
    verdict.check(is_level(&spread), format!("uneven: {}", spread.words()));
    verdict.load(&tally, Faults::None);
    verdict.records(stage.verify().await);
    verdict.figure(format!(
        "p99 of writes {} before, {} while moving",
        output::time(calm.p99),
        output::time(moving.p99)
    ));
    Ok(verdict)
}

/// Returns whether the skew is within the limit, or the counts are as even as they can be.
fn is_level(spread: &Spread) -> bool {
    spread.is_even() || (spread.replica_skew() <= WANTED && spread.leader_skew() <= WANTED)
}

/// Waits until the skew is within the limit.
async fn level(stage: &mut DemoStage, load: &CheckedLoad) -> CliResult<Spread> {
    let stores = stage.ids().await?;
    loop {
        let spread = Spread::of(&stage.regions().await?, &stores);
        if is_level(&spread) {
            return Ok(spread);
        }
        show(stage, load, &spread);
        stage.in_time(&format!("replicas and leaders are balanced ({})", spread.words()))?;
        stage.pause().await;
    }
}

/// Returns the operators that start within `still`, including those that have already ended.
async fn begun_within(stage: &mut DemoStage, still: Duration) -> CliResult<Vec<String>> {
    let known: BTreeSet<u64> =
        stage.placement.operators(0, true).await?.iter().map(|one| one.id).collect();
    let since = stage.screen.elapsed();
    let mut begun = BTreeMap::new();
    while stage.screen.elapsed() - since < still && begun.len() < SHOWN {
        for one in stage.placement.operators(0, true).await? {
            if !known.contains(&one.id) {
                begun
                    .insert(one.id, format!("{} of r{} ({})", one.kind, one.region_id, one.reason));
            }
        }
        let left = still.saturating_sub(stage.screen.elapsed() - since);
        stage.screen.rows(vec![format!("no operator may start for {} more", output::time(left))]);
        stage.in_time("no operator has started for long enough")?;
        stage.pause().await;
    }
    Ok(begun.into_values().collect())
}

fn show(stage: &mut DemoStage, load: &CheckedLoad, spread: &Spread) {
    let mut rows = spread.rows();
    rows.push(load.line());
    stage.screen.rows_or(rows, || format!("{} · {}", spread.words(), load.line()));
}
