//! Failover demo: kills each store in turn with SIGKILL while clients write and read.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::StoreId;

use super::spread::led_by;
use super::stage::{DemoStage, StageShape};
use super::{DemoArgs, DemoVerdict, Faults};
use crate::cluster::end;
use crate::exit::{CliFailure, CliResult};
use crate::load::{CheckedLoad, WritePace};
use crate::output;

/// Default settings, so that failover takes as long as in production.
const SETTINGS: &str = "";
/// Acknowledged writes per key range that show that it is served again.
const ENOUGH: usize = 10;
/// How long the load runs undisturbed before the first kill.
const BEFORE: Duration = Duration::from_secs(5);
/// Target for the longest write gap, with default settings on a machine that is not overloaded.
const WANTED: Duration = Duration::from_millis(1_500);
/// Gaps are measured from this long before a kill, so that the last write before it counts.
const LOOK_BACK: Duration = Duration::from_millis(300);

/// Arguments of the failover demo.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FailoverArgs {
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
    /// Write only to the regions that the next victim leads, to keep the load low with many regions
    #[arg(long)]
    led_only: bool,
    /// Milliseconds between a response and the same writer's next write
    #[arg(long, value_name = "MS", default_value_t = 20,
          value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pause: u16,
    /// Fail if any region accepts no write for this many milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1_500)]
    within: u64,
}

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(args: &FailoverArgs) -> CliResult<DemoVerdict> {
    let shape = StageShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut stage = DemoStage::set("failover", &args.common, &shape).await?;
    stage.screen.say("demo settings: none, all defaults");
    stage.import_all().await?;
    let regions = usize::from(args.regions);
    stage.split_into(regions).await?;
    let pace = WritePace::After(Duration::from_millis(args.pause.into()));
    let load = stage.paced_load(regions, pace)?;
    if args.led_only {
        focus(&stage, &load, &stage.stores()[0]).await?;
    }
    served(&mut stage, &load, "the load begins").await?;
    while load.elapsed() < BEFORE {
        stage.screen.rows(vec![load.line()]);
        stage.pause().await;
    }
    let calm = load.with_timeline(|timeline| timeline.figures(BEFORE / 2, load.elapsed()));
    stage.screen.say(&format!(
        "undisturbed: {} writes/s, p50 {}, p99 {}",
        output::count(calm.rate),
        output::time(calm.p50),
        output::time(calm.p99)
    ));

    let mut gaps = Vec::new();
    let victims = stage.stores().into_iter().cycle().take(args.kills.into());
    for (number, name) in victims.enumerate() {
        if args.led_only {
            focus(&stage, &load, &name).await?;
            served(&mut stage, &load, "its regions are written").await?;
        }
        let gap = kill(&mut stage, &load, &name).await?;
        gaps.push(gap);
        stage.screen.say(&format!(
            "kill {} of {}: every region is written again; the longest gap was {}",
            number + 1,
            args.kills,
            output::time(gap)
        ));
        stage.local.start(&name)?;
        stage.local.ready(|member| member.name() == name, stage.deadline).await?;
        stage.local.healthy(stage.deadline).await?;
        stage.balanced().await?;
        stage.screen.say(&format!("{name} is back, has caught up, and leads its share"));
    }
    stage.screen.clear();
    let tally = load.stop(stage.deadline).await?;

    gaps.sort_unstable();
    let (longest, median) = (gaps[gaps.len() - 1], gaps[gaps.len() / 2]);
    let mut verdict = DemoVerdict::default();
    verdict.figure(format!(
        "{} stores killed, longest gap of any region {}, median of the kills {} (wanted: under {})",
        args.kills,
        output::time(longest),
        output::time(median),
        output::time(WANTED)
    ));
    let limit = Duration::from_millis(args.within);
    verdict
        .check(longest < limit, format!("a region was not written for {}", output::time(longest)));
    verdict.load(&tally, Faults::Killed);
    verdict.records(stage.verify().await);
    Ok(verdict)
}

/// Kills a store and waits until every key range is written again. Returns the longest write gap.
async fn kill(stage: &mut DemoStage, load: &CheckedLoad, name: &str) -> CliResult<Duration> {
    let led = led_places(stage, load, name).await?;
    let process = stage.local.process(name)?.pid;
    let from = load.elapsed().saturating_sub(LOOK_BACK);
    end::kill(&[stage.local.member(name)?])?;
    let count = led.len();
    stage.screen.say(&format!("kill -9 {process}: {name}, which led {count} of the regions"));
    served(stage, load, "all key ranges are written again").await?;
    let (busy, to) = (load.busy(), load.elapsed());
    let counts = |place| busy.contains(&place);
    Ok(load.with_timeline(|timeline| timeline.longest_gap_of(counts, from, to)).0)
}

/// Restricts the load to the regions that a store leads.
async fn focus(stage: &DemoStage, load: &CheckedLoad, name: &str) -> CliResult {
    let led = led_places(stage, load, name).await?;
    if led.is_empty() {
        return Err(CliFailure::error(format!("{name} leads no region: nothing can be measured")));
    }
    load.focus(&led);
    Ok(())
}

/// Returns the key ranges whose regions a store leads.
async fn led_places(
    stage: &DemoStage,
    load: &CheckedLoad,
    name: &str,
) -> CliResult<BTreeSet<usize>> {
    let ids = stage.local.store_ids(stage.deadline).await?;
    let store = ids.get(name).copied().map(StoreId);
    let store = store.ok_or_else(|| CliFailure::error(format!("{name} has no id")))?;
    Ok(led_by(store, &stage.regions().await?, load.places()))
}

/// Waits until every key range has had enough acknowledged writes.
async fn served(stage: &mut DemoStage, load: &CheckedLoad, what: &str) -> CliResult {
    let since = load.elapsed();
    loop {
        let silent = load.silent(since, ENOUGH);
        if silent.is_empty() {
            return Ok(());
        }
        stage.screen.rows(vec![load.line(), format!("{} key ranges are waiting", silent.len())]);
        stage.in_time(what)?;
        stage.pause().await;
    }
}
