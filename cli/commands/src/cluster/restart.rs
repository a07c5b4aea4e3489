//! `quorate rolling-restart`: restarts the processes of the local cluster one at a time.
//!
//! Each process gets SIGTERM, transfers its leaders away, and is started again. The next one is
//! stopped only when the cluster is fully healthy: every process is ready, every region has all its
//! replicas and a leader, and `quorate may-stop` agrees. Otherwise stopping another process could
//! cost a quorum, so the command aborts and reports why. Placement members come last, because
//! stores need placement to shut down gracefully.
//!
//! No process is left stopped. A trial of its start comes first, and a signal ends the command only
//! between two processes.

use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};

use quorate_client::{PlacementClient, PlacementOptions};

use super::description::ProcessRole;
use super::find;
use super::local::LocalCluster;
use super::probe;
use super::shutdown;
use super::spawn::Attachment;
use crate::exit::{CliFailure, CliResult, Code};
use crate::health;
use crate::health::stop::{StopSafety, check_stop};
use crate::{output, terminal};

/// Interval for polling whether a process has caught up.
const POLL: Duration = Duration::from_millis(200);

/// Restarts every process, one at a time.
#[derive(Clone, Debug, clap::Args)]
pub struct RestartArgs {
    /// The data directory given to `quorate up` [default: the nearest data/dev, else the last one
    /// started]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Restart only the stores, or only the placement members
    #[arg(long, value_name = "ROLE")]
    only: Option<Only>,
    /// Seconds to wait, per process, for the cluster to become healthy again
    #[arg(long, value_name = "SECONDS", default_value_t = 120,
          value_parser = crate::duration::seconds::<u64>(1..=86_400))]
    wait: u64,
}

/// The process role to restart.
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
/// The cluster is not healthy, or a process could not start again or does not come back in time.
pub async fn restart(args: &RestartArgs) -> CliResult {
    let dir = find::dir(args.data.as_deref())?;
    let mut local = LocalCluster::open(&dir, Attachment::None)?;
    let started_at = Instant::now();
    if !local.cluster().may_be_reachable() {
        return Err(CliFailure::unavailable(
            "the cluster is not running: start it with `quorate up`",
        ));
    }
    local.forget_removed(started_at + Duration::from_secs(args.wait)).await?;
    let names: Vec<String> = [ProcessRole::Etcd, ProcessRole::Store, ProcessRole::Placement]
        .into_iter()
        .filter(|role| match args.only {
            Some(Only::Stores) => *role == ProcessRole::Store,
            Some(Only::Placement) => *role == ProcessRole::Placement,
            None => true,
        })
        .flat_map(|role| {
            local.cluster().members_with_role(role).map(|member| member.name()).collect::<Vec<_>>()
        })
        .collect();
    // A fault in the settings of the last process must not leave the cluster half restarted.
    names.iter().try_for_each(|name| local.check_restart(name))?;
    let mut interrupt = pin!(terminal::exit_signal()?);
    for (number, name) in (1..).zip(&names) {
        let deadline = Instant::now() + Duration::from_secs(args.wait);
        unless(&mut interrupt, wait_until_safe(&local, name, deadline)).await?;
        local.check_restart(name)?;
        let timings = restart_one(&mut local, name, deadline).await?;
        output::note(&format!("{number} of {}: {name}, {timings}", names.len()));
    }
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    unless(&mut interrupt, local.wait_healthy(deadline)).await?;
    output::emit_done(&format!(
        "restarted {} in {}\n",
        output::plural(names.len() as u64, "process").replace("processs", "processes"),
        output::format_duration(started_at.elapsed())
    ))
}

/// Runs `step`, unless `interrupt` resolves first.
async fn unless<T>(
    interrupt: impl Future<Output = ()>,
    step: impl Future<Output = CliResult<T>>,
) -> CliResult<T> {
    tokio::select! {
        biased;
        () = interrupt => Err(CliFailure::undetermined("interrupted; no process was left stopped")),
        result = step => result,
    }
}

/// Stops one process and starts it again. Returns a description of how long each step took.
async fn restart_one(local: &mut LocalCluster, name: &str, deadline: Instant) -> CliResult<String> {
    let started_at = Instant::now();
    let member = local.member(name)?.clone();
    if member.role == ProcessRole::Placement {
        step_down(local, &member.address, deadline).await?;
    }
    // A process that outlasts the wait after SIGTERM would exit later and stay stopped. The others
    // keep their quorums without it, so it may be killed.
    let still_running = shutdown::stop(&[&member], true)?;
    if !still_running.is_empty() {
        return Err(CliFailure::error(format!(
            "{name} did not exit after SIGKILL; check its disk, then run `quorate up`"
        )));
    }
    let stop_time = started_at.elapsed();
    local.start(name)?;
    local.wait_ready(|other| other.name() == name, deadline).await?;
    Ok(format!(
        "stopped in {}, ready again after {}",
        output::format_duration(stop_time),
        output::format_duration(started_at.elapsed())
    ))
}

/// Transfers placement's leadership away if this member is the leader.
async fn step_down(local: &LocalCluster, address: &str, deadline: Instant) -> CliResult {
    let status = local.status(deadline).await?;
    let has_other_members = status.members.len() > 1;
    let leads = status.members.iter().any(|member| member.leader && member.address == address);
    if leads && has_other_members {
        client(local, deadline).await?.transfer_placement_leader(0).await?;
    }
    Ok(())
}

async fn client(local: &LocalCluster, deadline: Instant) -> CliResult<PlacementClient> {
    let deadline = deadline.saturating_duration_since(Instant::now()).max(POLL);
    let options = PlacementOptions { deadline, ..PlacementOptions::default() };
    local.cluster().connect(options).await
}

/// Waits until the process `next` can be stopped safely.
async fn wait_until_safe(local: &LocalCluster, next: &str, deadline: Instant) -> CliResult {
    loop {
        let Some(why) = stop_blocker(local, next, deadline).await? else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(CliFailure::new(
                Code::Degraded,
                format!(
                    "aborted before restarting {next}: {why}; stopping one more process \
                     could cost a quorum. Fix that (see `quorate status`), then run this again"
                ),
            ));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns why the process `next` must not be stopped now, if there is a reason.
async fn stop_blocker(
    local: &LocalCluster,
    next: &str,
    deadline: Instant,
) -> CliResult<Option<String>> {
    let members = &local.cluster().members;
    if let Some(not_running) = members.iter().find(|member| member.running_process().is_none()) {
        return Ok(Some(format!("{} is not running", not_running.name())));
    }
    let dialer = local.cluster().dialer()?;
    let is_ready = |address: &str| {
        probe::fetch_page(&dialer, address, "/ready?local=1").is_ok_and(|p| p.status == 200)
    };
    if let Some(not_ready) = members.iter().find(|member| !is_ready(&member.status_address)) {
        return Ok(Some(format!("{} is not ready", not_ready.name())));
    }
    let health = health::evaluate(&local.report(deadline).await?);
    if !health.is_settled() {
        return Ok(health.problems.first().cloned());
    }
    let member = local.member(next)?;
    if member.role == ProcessRole::Etcd {
        return Ok(None);
    }
    let placement = client(local, deadline).await?;
    match check_stop(&placement, &member.address).await? {
        StopSafety::Safe(_) => Ok(None),
        // The process is a Raft group's only voter. Waiting cannot help, so proceed.
        StopSafety::OnlyVoter(reason) => {
            output::note(&format!("{reason}: that group is unavailable until {next} is back"));
            Ok(None)
        }
        StopSafety::Unsafe(reason) => Ok(Some(reason)),
    }
}
