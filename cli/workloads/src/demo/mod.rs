//! `quorate demo NAME`: runs a scenario on a temporary cluster and reports PASS or FAIL.
//!
//! Each demo starts real processes in a temporary directory, loads records, disturbs the
//! cluster while clients write and read, and checks every response. Progress goes to stderr; the
//! result is the only line on stdout. Exit code 0 is PASS, 1 is FAIL.
//!
//! Demos use smaller regions and shorter delays than the defaults, so that they finish quickly.
//! All schedulers run, and each demo prints the changed settings as its cluster reports them.

mod analytics;
mod bank;
mod decommission;
mod demo_cluster;
mod event_follower;
mod failover;
mod grow;
mod impact;
mod join;
mod lineage;
mod load_shares;
mod merging;
mod rebalance;
mod records;
mod settings;
mod split;
mod spread;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_commands::exit::{CliFailure, CliResult, Code};
use quorate_commands::output;

use crate::load::{LoadError, LoadTally};

/// The demo scenarios.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Demo {
    /// Grow from 1 node to 3 and 5, then remove the two oldest
    Grow(DemoArgs),
    /// Load records and watch regions split; delete the records and watch the regions merge
    Split(split::SplitArgs),
    /// Kill every store in turn; measure how long writes stall and check that no write is lost
    Failover(failover::FailoverArgs),
    /// Add a fourth store; check that replicas and leaders rebalance and then stay put
    Rebalance(rebalance::RebalanceArgs),
    /// Promote learners in pairs from 3 to 5 voters; an unpaired learner stays a learner
    Join(DemoArgs),
    /// Remove a store under load; check that an impossible removal is refused
    Decommission(DemoArgs),
    /// Serve scans from permanent learners
    Analytics(DemoArgs),
    /// Transfer money between accounts in many regions while stores are killed; check the total
    Bank(DemoArgs),
    /// Delete bank accounts by mistake; restore a continuous backup to one second earlier
    Restore(DemoArgs),
    /// Compare write p99 before and during replica additions, removals, moves and a store join
    Impact(impact::ImpactArgs),
}

/// Arguments shared by all demos.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// KEY TAB VALUE lines to load [default: generated records, at most 1000000]
    #[arg(long, value_name = "FILE", env = "QUORATE_RECORDS")]
    records: Option<PathBuf>,
    /// Maximum number of records to load
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    count: usize,
    /// Time limit in seconds; the demo fails if it takes longer
    #[arg(long, value_name = "SECONDS", default_value_t = 180,
          value_parser = quorate_commands::duration::seconds::<u64>(0..=31_536_000))]
    limit: u64,
    /// Keep the directory with data and logs
    #[arg(long)]
    keep: bool,
}

/// The result of a demo.
#[derive(Debug, Default)]
struct DemoOutcome {
    /// Measurements, printed in order whether the demo passes or fails.
    measurements: Vec<String>,
    /// Descriptions of the failed checks.
    failed: Vec<String>,
}

impl DemoOutcome {
    /// Adds a measurement to the final line.
    fn add_measurement(&mut self, text: impl Into<String>) {
        self.measurements.push(text.into());
    }
    /// Records `failure` unless the condition holds.
    fn check(&mut self, holds: bool, failure: impl Into<String>) {
        if !holds {
            self.failed.push(failure.into());
        }
    }
    /// Checks the load's results: no write is lost, no read is wrong, and enough operations ran for
    /// that to be meaningful. Unless stores were killed, no operation may have failed either.
    fn check_load(&mut self, tally: &LoadTally, faults: Faults) {
        let LoadTally {
            acknowledged,
            lost,
            reads,
            violation_count: violated,
            violations,
            undetermined,
            failures,
        } = tally;
        self.add_measurement(format!("{lost} of {acknowledged} acknowledged writes lost"));
        self.add_measurement(format!("{violated} of {reads} reads wrong"));
        if *undetermined > 0 {
            self.add_measurement(format!("{undetermined} writes undetermined"));
        }
        self.check(*lost == 0, format!("{lost} acknowledged writes were lost"));
        self.check(*violated == 0, violations.join("; "));
        self.check(*acknowledged >= 500, format!("only {acknowledged} writes were acknowledged"));
        self.check(*reads >= 100, format!("only {reads} reads succeeded"));
        // Undetermined writes are reported above and allowed: a leader transfer may cause one.
        let failed = failures.iter().filter(|(kind, _)| **kind != UNDETERMINED);
        let counts: Vec<String> = failed.map(|(kind, count)| format!("{count} {kind}")).collect();
        if !counts.is_empty() {
            self.add_measurement(format!("operations that failed: {}", counts.join(", ")));
        }
        let allowed: &[&str] = match faults {
            Faults::None => &[],
            Faults::Killed => &ALLOWED_AFTER_KILLS,
        };
        for (kind, count) in failures.iter().filter(|(kind, _)| **kind != UNDETERMINED) {
            let holds = allowed.contains(kind);
            self.check(holds, format!("{count} operations failed with `{kind}`"));
        }
    }
    /// Checks that the demo finished within its time limit.
    fn check_duration(&mut self, took: Duration, limit: Duration) {
        let message = format!(
            "{} of {} allowed",
            output::format_duration(took),
            output::format_duration(limit)
        );
        self.check(took <= limit, format!("it took {message}"));
        self.add_measurement(message);
    }
    /// Records the result of reading back and comparing all records.
    fn check_records(&mut self, compared: CliResult<u64>) {
        match compared {
            Ok(count) => self.add_measurement(format!("{count} records equal")),
            Err(failure) => self.check(false, failure.message),
        }
    }
}

impl From<LoadError> for CliFailure {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Client(error) => error.into(),
            LoadError::ReadBack(error) => error.into(),
            LoadError::TimedOut => {
                Self::error(format!("{error} (allow more with --limit SECONDS)"))
            }
            LoadError::Start(_) | LoadError::Panicked => Self::error(error.to_string()),
        }
    }
}

/// The faults injected while the load ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    /// No fault was injected. Clients may see pauses, but no errors.
    None,
    /// Stores were killed.
    Killed,
}

/// The failure kind of a write whose outcome is unknown.
const UNDETERMINED: &str = "undetermined";
/// Failure kinds that are acceptable while processes are killed.
const ALLOWED_AFTER_KILLS: [&str; 3] = ["timeout", "unavailable", "without quorum"];

/// Runs a demo and prints its result.
///
/// # Errors
/// The demo failed; the reason is already printed.
pub async fn demo(demo: Demo) -> CliResult {
    let started_at = Instant::now();
    let (name, common) = match &demo {
        Demo::Grow(common) => ("grow", common),
        Demo::Split(args) => ("split", &args.common),
        Demo::Failover(args) => ("failover", &args.common),
        Demo::Rebalance(args) => ("rebalance", &args.common),
        Demo::Join(common) => ("join", common),
        Demo::Decommission(common) => ("decommission", common),
        Demo::Analytics(common) => ("analytics", common),
        Demo::Bank(common) => ("bank", common),
        Demo::Restore(common) => ("restore", common),
        Demo::Impact(args) => ("impact", &args.common),
    };
    let limit = Duration::from_secs(common.limit);
    let interrupted = quorate_commands::terminal::exit_signal()?;
    let scenario = async {
        match demo {
            Demo::Grow(common) => grow::run(&common).await,
            Demo::Split(args) => split::run(&args).await,
            Demo::Failover(args) => failover::run(&args).await,
            Demo::Rebalance(args) => rebalance::run(&args).await,
            Demo::Join(common) => join::run(&common).await,
            Demo::Decommission(common) => decommission::run(&common).await,
            Demo::Analytics(common) => analytics::run(&common).await,
            Demo::Bank(common) => bank::run(&common).await,
            Demo::Restore(common) => bank::restore::run(&common).await,
            Demo::Impact(args) => impact::run(&args).await,
        }
    };
    let result = tokio::select! {
        result = scenario => result,
        () = interrupted => Err(CliFailure::error("interrupted")),
    };
    let took = started_at.elapsed();
    let result = result.map(|mut outcome| {
        outcome.check_duration(took, limit);
        outcome
    });
    let took = output::format_duration(took);
    let (passed, message) = match result {
        Ok(outcome) if outcome.failed.is_empty() => (true, outcome.measurements.join(", ")),
        Ok(outcome) => {
            let measurements = outcome.measurements.join(", ");
            (false, format!("{} ({measurements})", outcome.failed.join("; ")))
        }
        Err(failure) => (false, failure.message),
    };
    let verdict = if passed { "PASS" } else { "FAIL" };
    output::emit(&format!("{verdict}: {name}: {} ({took})\n", message.replace('\n', " ")))?;
    if passed { Ok(()) } else { Err(CliFailure::quiet(Code::Error)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally() -> LoadTally {
        LoadTally { acknowledged: 1_000, reads: 1_000, ..LoadTally::default() }
    }

    #[test]
    fn a_load_that_lost_nothing_passes() {
        let mut outcome = DemoOutcome::default();
        outcome.check_load(&tally(), Faults::None);
        assert!(outcome.failed.is_empty(), "{:?}", outcome.failed);
        assert_eq!(outcome.measurements[0], "0 of 1000 acknowledged writes lost");
    }

    #[test]
    fn a_lost_write_a_wrong_read_and_an_idle_load_fail() {
        let bad = [
            LoadTally { lost: 1, ..tally() },
            LoadTally { violation_count: 1, violations: vec!["went back".to_owned()], ..tally() },
            LoadTally { acknowledged: 10, ..tally() },
            LoadTally { failures: [("wrong cluster", 1)].into(), ..tally() },
        ];
        for tally in bad {
            let mut outcome = DemoOutcome::default();
            outcome.check_load(&tally, Faults::Killed);
            assert_eq!(outcome.failed.len(), 1, "{tally:?}: {:?}", outcome.failed);
        }
    }

    #[test]
    fn failures_are_always_reported_and_allowed_only_after_kills() {
        let failures = [("timeout", 2), ("unavailable", 1), ("undetermined", 3)];
        let tally = LoadTally { failures: failures.into(), undetermined: 3, ..tally() };
        let mut killed = DemoOutcome::default();
        killed.check_load(&tally, Faults::Killed);
        assert!(killed.failed.is_empty(), "{:?}", killed.failed);
        let mut no_faults = DemoOutcome::default();
        no_faults.check_load(&tally, Faults::None);
        assert_eq!(no_faults.failed.len(), 2, "{:?}", no_faults.failed);
        for outcome in [killed, no_faults] {
            let measurements = outcome.measurements.join(", ");
            assert!(measurements.contains("failed: 2 timeout, 1 unavailable"), "{measurements}");
        }
    }

    #[test]
    fn a_demo_that_took_too_long_fails() {
        let (second, limit) = (Duration::from_secs(1), Duration::from_secs(180));
        let mut outcome = DemoOutcome::default();
        outcome.check_duration(limit - second, limit);
        assert!(outcome.failed.is_empty() && outcome.measurements[0].contains("allowed"));
        outcome.check_duration(limit + second, limit);
        assert_eq!(outcome.failed.len(), 1);
    }
}
