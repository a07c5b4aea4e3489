//! Analytics demo: permanent learners serve scans without slowing down the voters' writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, ReadFrom};
use quorate_commands::cluster::probe;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::output;

use super::demo_cluster::{ClusterShape, DemoCluster};
use super::event_follower::EventFollower;
use super::spread::{Spread, data_regions};
use super::{DemoArgs, DemoOutcome, Faults};
use crate::load::CheckedLoad;

/// Number of regions.
const REGIONS: usize = 12;
/// Number of key ranges that the load writes to.
const KEY_RANGES: usize = 12;
/// Measurement time for each scan mode.
const MEASURE_TIME: Duration = Duration::from_secs(8);
/// Allowed increase in write p99 while learners serve scans, over the worse of no scans and leader
/// scans. Learners share nothing with the voters except the machine's CPUs.
const P99_MARGIN: Duration = Duration::from_millis(250);
/// The settings of the learners' store, and the rules that reserve it for them.
const LEARNER_STORE: &str = r#"labels = ["tier=analytics"]"#;
const RULES: &str = "1 learner where tier=analytics; 3 voters where tier!=analytics";

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: "" };
    let mut cluster = DemoCluster::start("analytics", common, &shape).await?;
    cluster
        .change_settings(&[("lifecycle.stable_ms", "500"), ("store_limit.additions", "1000")])
        .await?;
    cluster.import_all().await?;
    cluster.split_into(REGIONS).await?;
    let load = cluster.start_load(KEY_RANGES)?;
    let regions = cluster.regions().await?;
    let watched = data_regions(&regions).next().map(|info| info.region.id);
    let watched = watched.ok_or_else(|| CliFailure::error("there are no regions"))?;
    let mut events = EventFollower::listen(&cluster.placement);

    cluster.change_settings(&[("placement.rules", RULES)]).await?;
    let (name, store) = cluster.add_store_with(LEARNER_STORE).await?;
    cluster.wait_until_settled(Some(&load)).await?;
    events.print_events(&cluster, watched);
    let learners = cluster.spread().await?.on(store).learners;
    cluster.screen.println(&format!(
        "{learners} regions have a learner on {store} ({name}), which will not be promoted"
    ));

    let baseline = measure(&mut cluster, &load, None, "no scans").await?;
    let leaders =
        measure(&mut cluster, &load, Some(ReadFrom::Leader), "scans from leaders").await?;
    let before = scans_served(&cluster, &name)?;
    let learners =
        measure(&mut cluster, &load, Some(ReadFrom::Learner), "scans from learners").await?;
    let served = scans_served(&cluster, &name)?.saturating_sub(before);
    cluster.screen.clear();
    let regions = cluster.regions().await?;
    let counts = Spread::of(&regions, &[store]).on(store);
    let tally = load.stop(cluster.deadline).await?;

    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!("{} learners stayed learners", counts.learners));
    outcome.check(
        counts.learners == data_regions(&regions).count() as u64 && counts.voters == 0,
        format!("{store} has {} learners and {} voters", counts.learners, counts.voters),
    );
    let records = cluster.records.keys.len() as u64;
    outcome.check(
        learners.min_pairs.is_some_and(|min_pairs| min_pairs >= records),
        format!("a full scan of the learners did not find all {records} records"),
    );
    let pages = records / PAGE as u64;
    outcome.add_measurement(format!("{name} served {served} scans as a learner"));
    outcome.check(
        served >= pages,
        format!("{name} served {served} scans, but one full scan needs {pages}"),
    );
    let allowed = baseline.p99.max(leaders.p99) + P99_MARGIN;
    outcome.check(
        learners.p99 <= allowed,
        format!(
            "with scans from learners the p99 of writes is {}, above the limit of {}",
            output::format_duration(learners.p99),
            output::format_duration(allowed)
        ),
    );
    outcome.add_measurement(format!(
        "p99 of writes {} without scans, {} with scans from leaders ({} pairs/s), {} with scans \
         from learners ({} pairs/s; allowed: {})",
        output::format_duration(baseline.p99),
        output::format_duration(leaders.p99),
        output::count(leaders.pairs_per_second),
        output::format_duration(learners.p99),
        output::count(learners.pairs_per_second),
        output::format_duration(allowed)
    ));
    outcome.check_load(&tally, Faults::None);
    outcome.check_records(cluster.verify().await);
    Ok(outcome)
}

/// Returns the number of successful scans that a store has served, from its metrics.
fn scans_served(cluster: &DemoCluster, name: &str) -> CliResult<u64> {
    let member = cluster.local.member(name)?;
    let page =
        probe::fetch_page(&quorate_client::Dialer::default(), &member.status_address, "/metrics")
            .map_err(|error| {
            CliFailure::error(format!("cannot fetch the metrics of {name}: {error}"))
        })?;
    let wanted = r#"quorate_store_requests_total{kind="raw_scan",outcome="ok"} "#;
    let count = page.body.lines().find_map(|line| line.strip_prefix(wanted)?.trim().parse().ok());
    // The metric is absent before the first scan.
    Ok(count.unwrap_or(0))
}

/// Write latency and scan throughput during one measurement.
struct WriteSample {
    p99: Duration,
    /// Key-value pairs scanned per second.
    pairs_per_second: f64,
    /// The fewest pairs that a full scan found.
    min_pairs: Option<u64>,
}

async fn measure(
    cluster: &mut DemoCluster,
    load: &CheckedLoad,
    read_from: Option<ReadFrom>,
    what: &str,
) -> CliResult<WriteSample> {
    let scanner = match read_from {
        Some(read_from) => {
            Some(Scanner::start(cluster.local.cluster().placement_addresses(), read_from)?)
        }
        None => None,
    };
    let begin = load.elapsed();
    while load.elapsed() - begin < MEASURE_TIME
        || scanner.as_ref().is_some_and(|scanner| scanner.full_scans() == 0)
    {
        cluster.screen.set_rows(vec![what.to_owned(), load.progress_line()]);
        cluster.check_deadline(what)?;
        cluster.pause().await;
    }
    let end = load.elapsed();
    let stats = load.with_timeline(|timeline| timeline.stats(begin, end));
    let (pairs, min_pairs) = match scanner {
        Some(scanner) => {
            let seconds = (end - begin).as_secs_f64();
            let (pairs, min_pairs) = scanner.stop()?;
            (pairs as f64 / seconds, min_pairs)
        }
        None => (0.0, None),
    };
    cluster.screen.println(&format!(
        "{what}: {} writes/s, p99 {}{}",
        output::count(stats.rate),
        output::format_duration(stats.p99),
        if pairs > 0.0 {
            format!(", {} pairs/s scanned", output::count(pairs))
        } else {
            String::new()
        }
    ));
    Ok(WriteSample { p99: stats.p99, pairs_per_second: pairs, min_pairs })
}

/// Scans the whole key space repeatedly, on its own thread.
struct Scanner {
    stop: Arc<AtomicBool>,
    full_scans: Arc<AtomicU64>,
    thread: JoinHandle<CliResult<(u64, Option<u64>)>>,
}

impl Scanner {
    fn start(placement: Vec<String>, read_from: ReadFrom) -> CliResult<Self> {
        let (stop, full_scans) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&full_scans));
        let work = move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(
                    |error| CliFailure::error(format!("cannot start scan runtime: {error}")),
                )?;
            runtime.block_on(scan(placement, read_from, &stopped, &count))
        };
        let thread = std::thread::Builder::new()
            .name("scans".to_owned())
            .spawn(work)
            .map_err(|error| CliFailure::error(format!("cannot start the scan thread: {error}")))?;
        Ok(Self { stop, full_scans, thread })
    }

    /// Returns the number of full scans so far.
    fn full_scans(&self) -> u64 {
        self.full_scans.load(Ordering::Relaxed)
    }

    /// Stops scanning. Returns the total pairs scanned, and the fewest found by a full scan.
    fn stop(self) -> CliResult<(u64, Option<u64>)> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.join() {
            Ok(found) => found,
            Err(_) => Err(CliFailure::error("the scan thread panicked")),
        }
    }
}

/// Pairs per scan request.
const PAGE: usize = 1_000;

async fn scan(
    placement: Vec<String>,
    read_from: ReadFrom,
    stop: &AtomicBool,
    full_scans: &AtomicU64,
) -> CliResult<(u64, Option<u64>)> {
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    let client = client.with_consistency(read_from);
    let (mut all, mut min_pairs) = (0, None);
    loop {
        let (mut start, mut pairs) = (Bytes::new(), 0);
        loop {
            if stop.load(Ordering::Relaxed) {
                return Ok((all, min_pairs));
            }
            let page = client.scan(start.clone(), Bytes::new(), PAGE).await?;
            pairs += page.len() as u64;
            all += page.len() as u64;
            let Some((last, _)) = page.last().filter(|_| page.len() == PAGE) else { break };
            start = [last.as_ref(), &[0]].concat().into();
        }
        full_scans.fetch_add(1, Ordering::Relaxed);
        min_pairs = Some(min_pairs.map_or(pairs, |min_pairs: u64| min_pairs.min(pairs)));
    }
}
