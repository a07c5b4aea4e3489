//! Bank demo: transactions move money between accounts in many regions, while stores are killed and
//! regions split. Every snapshot of all accounts must have the same total.

pub(super) mod restore;
mod workload;

use std::time::Duration;

use bytes::Bytes;
use quorate_commands::cluster::shutdown;
use quorate_commands::exit::CliResult;
use quorate_commands::output;
use quorate_proto::keys::KeyKind;
use quorate_proto::wire::placement::SplitRegionRequest;

use self::workload::{BankWorkload, Report};
use super::demo_cluster::{ClusterShape, DemoCluster};
use super::spread::data_regions;
use super::{DemoArgs, DemoOutcome};

/// Default settings, so that failover takes as long as in production.
const SETTINGS: &str = "";
/// Number of accounts. Their names are keys of the demo's records, so they span the key space.
const ACCOUNTS: usize = 240;
/// Initial number of regions. The same number is added after each store is killed.
const REGIONS: usize = 12;
/// Undisturbed time before the first kill.
const WARM_UP: Duration = Duration::from_secs(5);
/// Transfers that every teller (a client that moves money) must complete to show recovery.
const MIN_TRANSFERS: u64 = 5;

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut cluster = DemoCluster::start("bank", common, &shape).await?;
    let names = cluster.records.evenly_spaced_keys(ACCOUNTS);
    let bank = BankWorkload::open(cluster.local.cluster().placement_addresses(), &names)?;
    let accounts = bank.accounts().to_vec();
    wait_for_transfers(&mut cluster, &bank, "the accounts are opened").await?;
    cluster.screen.println(&format!(
        "{ACCOUNTS} accounts with {} each; {} tellers transfer, {} auditors check the total",
        workload::DEPOSIT,
        workload::TELLERS,
        workload::AUDITORS
    ));

    let stores = cluster.stores();
    let rounds = stores.len() + 1;
    split(&cluster, &accounts, 0, rounds).await?;
    cluster.wait_until_settled(None).await?;
    let warm_up_end = cluster.screen.elapsed() + WARM_UP;
    while cluster.screen.elapsed() < warm_up_end {
        cluster.screen.set_rows(vec![bank.progress_line()]);
        cluster.pause().await;
    }
    for (round, name) in (1..).zip(&stores) {
        let process = cluster.local.process(name)?.pid;
        shutdown::kill(&[cluster.local.member(name)?])?;
        cluster.screen.println(&format!("kill -9 {process}: {name}"));
        wait_for_transfers(&mut cluster, &bank, "all tellers transfer again").await?;
        split(&cluster, &accounts, round, rounds).await?;
        wait_for_transfers(&mut cluster, &bank, "all tellers transfer after splits").await?;
        cluster.local.start(name)?;
        cluster.local.wait_ready(|member| member.name() == *name, cluster.deadline).await?;
        cluster.local.wait_healthy(cluster.deadline).await?;
        cluster.screen.println(&format!("{name} is back"));
    }
    wait_for_transfers(&mut cluster, &bank, "a final transfer by every teller").await?;
    cluster.screen.clear();
    let report = bank.close(cluster.deadline).await?;
    let regions = data_regions(&cluster.regions().await?).count();
    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!("{} stores killed, {regions} regions", stores.len()));
    outcome.check(regions >= rounds * REGIONS, format!("only {regions} regions"));
    check_report(&mut outcome, &report);
    Ok(outcome)
}

/// Splits regions at account keys, using different accounts in each round.
async fn split(
    cluster: &DemoCluster,
    accounts: &[Bytes],
    round: usize,
    rounds: usize,
) -> CliResult {
    let step = accounts.len() / (REGIONS * rounds);
    let at = |number: usize| &accounts[(number * rounds + round) * step];
    // Splitting at the very first account would create an empty region.
    let numbers = usize::from(round == 0)..REGIONS;
    let keys: Vec<Bytes> = numbers.map(|number| KeyKind::Transactional.bound(at(number))).collect();
    let count = keys.len();
    cluster.placement.split_region(SplitRegionRequest { keys, region_id: 0 }).await?;
    cluster.screen.println(&format!("{count} regions split at account keys"));
    Ok(())
}

/// Waits until every teller has made some transfers.
async fn wait_for_transfers(
    cluster: &mut DemoCluster,
    bank: &BankWorkload,
    what: &str,
) -> CliResult {
    let before = bank.transfers();
    while !bank.transfers().iter().zip(&before).all(|(now, before)| *now >= before + MIN_TRANSFERS)
    {
        cluster.screen.set_rows(vec![bank.progress_line()]);
        bank.check_running()?;
        cluster.check_deadline(what)?;
        cluster.pause().await;
    }
    Ok(())
}

fn check_report(outcome: &mut DemoOutcome, report: &Report) {
    let Report { transfers, lost, audits, violations: wrong, undetermined, failures, p50, p99 } =
        report;
    outcome.add_measurement(format!("{lost} of {transfers} transfers lost"));
    outcome.add_measurement(format!("{} of {audits} sums wrong", wrong.len()));
    outcome.add_measurement(format!(
        "transfers p50 {} p99 {}",
        output::format_duration(*p50),
        output::format_duration(*p99)
    ));
    if *undetermined > 0 {
        outcome.add_measurement(format!("{undetermined} transfers undetermined"));
    }
    for (message, count) in failures {
        outcome.add_measurement(format!("{count} times: {message}"));
    }
    outcome.check(*lost == 0, format!("{lost} acknowledged transfers were lost"));
    outcome.check(wrong.is_empty(), wrong.iter().take(3).cloned().collect::<Vec<_>>().join("; "));
    outcome.check(*transfers >= 500, format!("only {transfers} transfers committed"));
    outcome.check(*audits >= 50, format!("only {audits} audits completed"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        Report { transfers: 1_000, audits: 100, ..Report::default() }
    }

    fn failed_checks(report: &Report) -> Vec<String> {
        let mut outcome = DemoOutcome::default();
        check_report(&mut outcome, report);
        outcome.failed
    }

    #[test]
    fn the_demo_passes_with_no_losses_and_enough_audits() {
        assert!(failed_checks(&report()).is_empty());
        let undetermined = Report { undetermined: 2, ..report() };
        assert!(failed_checks(&undetermined).is_empty());
        let violations = vec!["the sum was 1".to_owned()];
        assert_eq!(failed_checks(&Report { violations, ..report() }), ["the sum was 1"]);
        assert_eq!(failed_checks(&Report { lost: 1, ..report() }).len(), 1);
        assert_eq!(failed_checks(&Report { transfers: 10, ..report() }).len(), 1);
        assert_eq!(failed_checks(&Report { audits: 10, ..report() }).len(), 1);
    }
}
