//! Bank demo: transactions move money between accounts in many regions, while stores are killed and
//! regions split. Every snapshot of all accounts must have the same total.

mod office;

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::memcomparable;
use quorate_proto::wire::placement::SplitRegionRequest;

use self::office::{Office, Report};
use super::spread::ordinary;
use super::stage::{DemoStage, StageShape};
use super::{DemoArgs, DemoVerdict};
use crate::cluster::end;
use crate::exit::CliResult;
use crate::output;

/// Default settings, so that failover takes as long as in production.
const SETTINGS: &str = "";
/// Number of accounts. They are named after records, so that they span the key space.
const ACCOUNTS: usize = 240;
/// Initial number of regions. As many are added after each killed store.
const REGIONS: usize = 12;
/// Undisturbed time before the first kill.
const BEFORE: Duration = Duration::from_secs(5);
/// Transfers that every teller must complete to show that the bank has recovered.
const ENOUGH: u64 = 5;

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(super) async fn run(common: &DemoArgs) -> CliResult<DemoVerdict> {
    let shape = StageShape { placements: 3, stores: 3, store_settings: SETTINGS };
    let mut stage = DemoStage::set("bank", common, &shape).await?;
    let names = stage.records.spread(ACCOUNTS);
    let office = Office::open(stage.local.cluster().placement(), &names)?;
    let accounts = office.accounts().to_vec();
    works(&mut stage, &office, "the accounts are opened").await?;
    stage.screen.say(&format!(
        "{ACCOUNTS} accounts with {} each; {} tellers transfer, {} auditors add up",
        office::DEPOSIT,
        office::TELLERS,
        office::AUDITORS
    ));

    let stores = stage.stores();
    let rounds = stores.len() + 1;
    split(&stage, &accounts, 0, rounds).await?;
    stage.balanced().await?;
    let calm = stage.screen.elapsed() + BEFORE;
    while stage.screen.elapsed() < calm {
        stage.screen.rows(vec![office.line()]);
        stage.pause().await;
    }
    for (round, name) in (1..).zip(&stores) {
        let process = stage.local.process(name)?.pid;
        end::kill(&[stage.local.member(name)?])?;
        stage.screen.say(&format!("kill -9 {process}: {name}"));
        works(&mut stage, &office, "all tellers transfer again").await?;
        split(&stage, &accounts, round, rounds).await?;
        works(&mut stage, &office, "all tellers transfer after splits").await?;
        stage.local.start(name)?;
        stage.local.ready(|member| member.name() == *name, stage.deadline).await?;
        stage.local.healthy(stage.deadline).await?;
        stage.screen.say(&format!("{name} is back"));
    }
    works(&mut stage, &office, "all tellers transfer in the end").await?;
    stage.screen.clear();
    let report = office.close(stage.deadline).await?;
    let regions = ordinary(&stage.regions().await?).count();
    let mut verdict = DemoVerdict::default();
    verdict.figure(format!("{} stores killed, {regions} regions", stores.len()));
    verdict.check(regions >= rounds * REGIONS, format!("only {regions} regions"));
    judge(&mut verdict, &report);
    Ok(verdict)
}

/// Splits regions between accounts, at different ones in each round. In transactional data, a
/// split key must be in memcomparable encoding.
async fn split(stage: &DemoStage, accounts: &[Bytes], round: usize, rounds: usize) -> CliResult {
    let step = accounts.len() / (REGIONS * rounds);
    let at = |number: usize| &accounts[(number * rounds + round) * step];
    // Splitting at the very first account would create an empty region.
    let numbers = usize::from(round == 0)..REGIONS;
    let keys: Vec<Bytes> = numbers.map(|number| memcomparable::encode(at(number)).into()).collect();
    let count = keys.len();
    stage.placement.split_region(SplitRegionRequest { keys, region_id: 0 }).await?;
    stage.screen.say(&format!("{count} regions split, between accounts"));
    Ok(())
}

/// Waits until every teller has made some transfers.
async fn works(stage: &mut DemoStage, office: &Office, what: &str) -> CliResult {
    let before = office.transfers();
    while !office.transfers().iter().zip(&before).all(|(now, before)| *now >= before + ENOUGH) {
        stage.screen.rows(vec![office.line()]);
        office.still_open()?;
        stage.in_time(what)?;
        stage.pause().await;
    }
    Ok(())
}

fn judge(verdict: &mut DemoVerdict, report: &Report) {
    let Report { transfers, lost, audits, wrong, undetermined, failures, p50, p99 } = report;
    verdict.figure(format!("{lost} of {transfers} transfers lost"));
    verdict.figure(format!("{} of {audits} sums wrong", wrong.len()));
    verdict.figure(format!("transfers p50 {} p99 {}", output::time(*p50), output::time(*p99)));
    if *undetermined > 0 {
        verdict.figure(format!("{undetermined} transfers undetermined"));
    }
    for (words, count) in failures {
        verdict.figure(format!("{count} times: {words}"));
    }
    verdict.check(*lost == 0, format!("{lost} acknowledged transfers are gone"));
    verdict.check(wrong.is_empty(), wrong.iter().take(3).cloned().collect::<Vec<_>>().join("; "));
    verdict.check(*transfers >= 500, format!("only {transfers} transfers committed"));
    verdict.check(*audits >= 50, format!("only {audits} sums were taken"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        Report { transfers: 1_000, audits: 100, ..Report::default() }
    }

    fn failed(report: &Report) -> Vec<String> {
        let mut verdict = DemoVerdict::default();
        judge(&mut verdict, report);
        verdict.failed
    }

    #[test]
    fn a_bank_passes_that_lost_nothing_and_was_looked_at() {
        assert!(failed(&report()).is_empty());
        let undetermined = Report { undetermined: 2, ..report() };
        assert!(failed(&undetermined).is_empty());
        let wrong = vec!["the sum was 1".to_owned()];
        assert_eq!(failed(&Report { wrong, ..report() }), ["the sum was 1"]);
        assert_eq!(failed(&Report { lost: 1, ..report() }).len(), 1);
        assert_eq!(failed(&Report { transfers: 10, ..report() }).len(), 1);
        assert_eq!(failed(&Report { audits: 10, ..report() }).len(), 1);
    }
}
