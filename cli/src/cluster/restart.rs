//! `quorate rolling-restart`: every process of the local cluster, one after the other.
//!
//! A process is told to end, hands its leaders over, and is started again; the next one's turn
//! comes when the cluster is whole: every process ready, every region with all its replicas and a
//! leader, and `quorate may-stop` agrees. If that is not so, ending one more could cost a quorum, so
//! the command stops and says what is missing. Placement members come last: stores that leave need
//! placement.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_client::{PlacementClient, PlacementOptions};

use super::description::ProcessRole;
use super::end;
use super::find;
use super::local::LocalCluster;
use super::probe;
use super::spawn::Bond;
use crate::admin::{StopVerdict, health, stop_verdict};
use crate::exit::{CliFailure, CliResult, Code};
use crate::output;

/// Between two looks at whether a process has caught up.
const POLL: Duration = Duration::from_millis(200);

/// Restarts every process, one after the other.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RestartArgs {
    /// The data folder given to `quorate up` [default: the nearest data/dev, or the last one]
    #[arg(long, value_name = "FOLDER")]
    data: Option<PathBuf>,
    /// Only the stores, or only the placement members
    #[arg(long, value_name = "ROLE")]
    only: Option<Only>,
    /// Seconds to wait for each process until the cluster is whole again
    #[arg(long, value_name = "SECONDS", default_value_t = 120,
          value_parser = clap::value_parser!(u64).range(1..=86_400))]
    wait: u64,
}

/// A part of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Only {
    /// The stores.
    Stores,
    /// The placement members.
    Placement,
}

/// Runs the command.
///
/// # Errors
/// The cluster is not whole, or a process does not end or come back in time.
pub(crate) async fn restart(args: &RestartArgs) -> CliResult {
    let folder = find::folder(args.data.as_deref())?;
    let mut local = LocalCluster::open(&folder, Bond::None)?;
    let begun = Instant::now();
    if !local.cluster().may_answer() {
        return Err(CliFailure::unavailable(
            "the cluster does not run: start it with `quorate up`",
        ));
    }
    local.forget_left(begun + Duration::from_secs(args.wait)).await?;
    let names: Vec<String> = [ProcessRole::Store, ProcessRole::Placement]
        .into_iter()
        .filter(|role| match args.only {
            Some(Only::Stores) => *role == ProcessRole::Store,
            Some(Only::Placement) => *role == ProcessRole::Placement,
            None => true,
        })
        .flat_map(|role| local.cluster().of(role).map(|member| member.name()).collect::<Vec<_>>())
        .collect();
    for (number, name) in (1..).zip(&names) {
        let deadline = Instant::now() + Duration::from_secs(args.wait);
        whole(&local, name, deadline).await?;
        let took = one(&mut local, name, deadline).await?;
        output::note(&format!("{number} of {}: {name}, {took}", names.len()));
    }
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    local.healthy(deadline).await?;
    output::emit(&format!(
        "restarted {} in {}\n",
        output::plural(names.len() as u64, "process").replace("processs", "processes"),
        output::time(begun.elapsed())
    ))
}

/// Ends one and starts it again; how long each took, in words.
async fn one(local: &mut LocalCluster, name: &str, deadline: Instant) -> CliResult<String> {
    let begun = Instant::now();
    let member = local.member(name)?.clone();
    if member.role == ProcessRole::Placement {
        step_down(local, &member.address, deadline).await?;
    }
    let left = end::stop(&[&member], false)?;
    if !left.is_empty() {
        return Err(CliFailure::error(format!(
            "{name} does not end; see its log, and go on with `quorate down --force` and `quorate \
             up`"
        )));
    }
    let ended = begun.elapsed();
    local.start(name)?;
    local.ready(|other| other.name() == name, deadline).await?;
    Ok(format!(
        "handed over and ended in {}, ready again after {}",
        output::time(ended),
        output::time(begun.elapsed())
    ))
}

/// Lets another placement member lead, where this one does.
async fn step_down(local: &LocalCluster, address: &str, deadline: Instant) -> CliResult {
    let status = local.status(deadline).await?;
    let others = status.members.len() > 1;
    let leads = status.members.iter().any(|member| member.leader && member.address == address);
    if leads && others {
        client(local, deadline).await?.transfer_placement_leader(0).await?;
    }
    Ok(())
}

async fn client(local: &LocalCluster, deadline: Instant) -> CliResult<PlacementClient> {
    let deadline = deadline.saturating_duration_since(Instant::now()).max(POLL);
    let options = PlacementOptions { deadline, ..PlacementOptions::default() };
    local.cluster().connect(options).await
}

/// Waits until one more process may be ended without harm.
async fn whole(local: &LocalCluster, next: &str, deadline: Instant) -> CliResult {
    loop {
        let Some(why) = in_the_way(local, next, deadline).await? else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(CliFailure {
                code: Code::Degraded,
                words: format!(
                    "stopped before {next}: {why}; ending one more process could cost a quorum. \
                     Repair that (see `quorate status`), then run this again"
                ),
            });
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns why the process `next` must not be stopped now, if there is a reason.
async fn in_the_way(
    local: &LocalCluster,
    next: &str,
    deadline: Instant,
) -> CliResult<Option<String>> {
    let members = &local.cluster().members;
    if let Some(away) = members.iter().find(|member| member.running().is_none()) {
        return Ok(Some(format!("{} does not run", away.name())));
    }
    let dialer = local.cluster().dialer()?;
    let is_ready =
        |address: &str| probe::page(&dialer, address, "/ready").is_ok_and(|p| p.status == 200);
    if let Some(busy) = members.iter().find(|member| !is_ready(&member.status_address)) {
        return Ok(Some(format!("{} is not ready", busy.name())));
    }
    let health = health::judge(&local.report(deadline).await?);
    if !health.is_settled() {
        return Ok(health.troubles.first().cloned());
    }
    let placement = client(local, deadline).await?;
    match stop_verdict(&placement, &local.member(next)?.address).await? {
        StopVerdict::Safe(_) => Ok(None),
        // No better moment will come.
        StopVerdict::OnlyVoter(reason) => {
            output::note(&format!("{reason}: requests to it wait until {next} is back"));
            Ok(None)
        }
        StopVerdict::Unsafe(reason) => Ok(Some(reason)),
    }
}
