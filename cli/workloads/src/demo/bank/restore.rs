//! Restore demo: the bank workload runs with a continuous backup, half of its accounts are deleted
//! by mistake, and a restore to one second earlier must have every account and the right total.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use quorate_client::Timestamp;
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_proto::key;
use serde_json::Value;

use super::workload::{self, BankWorkload};
use super::{ACCOUNTS, SETTINGS, split, wait_for_transfers};
use crate::demo::demo_cluster::{ClusterShape, DemoCluster};
use crate::demo::{DemoArgs, DemoOutcome};

const STREAM: [&str; 5] = ["backup", "stream", "backups", "--interval", "1s"];
const PREFIX: &str = "restored/";
/// Minimum time from the earliest restorable time to the deletion, in milliseconds.
const HISTORY_MS: u64 = 3_000;

/// Runs the demo.
///
/// # Errors
/// The demo cannot run to completion.
pub(in crate::demo) async fn run(common: &DemoArgs) -> CliResult<DemoOutcome> {
    let shape = ClusterShape { placements: 1, stores: 3, store_settings: SETTINGS };
    let mut cluster = DemoCluster::start("restore", common, &shape).await?;
    let bank = BankWorkload::open(
        cluster.local.cluster().placement_addresses(),
        &cluster.records.evenly_spaced_keys(ACCOUNTS),
    )?;
    let accounts = bank.accounts().to_vec();
    wait_for_transfers(&mut cluster, &bank, "the accounts are opened").await?;
    let expected = ACCOUNTS as u64 * workload::DEPOSIT;
    cluster.screen.println(&format!("{ACCOUNTS} accounts hold {expected}; transfers are running"));

    fs::create_dir_all(cluster.dir().join("backups")).map_err(io_failure)?;
    let mut stream = Subprocess::show_and_start(&cluster, &STREAM)?;
    let window_start = wait_for_window(&cluster, &mut stream, Timestamp::from_u64(0)).await?;
    cluster.screen.println(&format!("kill -9 {}: the backup stream", stream.child.id()));
    drop(stream);
    split(&cluster, &accounts, 0, 1).await?;
    let mut stream = Subprocess::show_and_start(&cluster, &STREAM)?;
    while cluster.placement.timestamp().await?.physical_ms < window_start.physical_ms + HISTORY_MS {
        wait_for_transfers(&mut cluster, &bank, "all tellers transfer").await?;
    }
    cluster.screen.clear();
    let report = bank.close(cluster.deadline).await?;

    let mistake = cluster.placement.timestamp().await?;
    let (first, end) = (key::display(&accounts[ACCOUNTS / 2]), workload::ACCOUNTS.1);
    let delete = ["kv", "delete-range", &first, end, "--txn", "--yes"];
    Subprocess::show_and_start(&cluster, &delete)?.output(&cluster).await?;
    let after = cluster.placement.timestamp().await?;
    let remaining_accounts = balances(&cluster, "", after).await?;
    cluster.screen.println(&format!(
        "after the accidental deletion: {} accounts hold {}",
        remaining_accounts.len(),
        total(&remaining_accounts)
    ));
    wait_for_window(&cluster, &mut stream, after).await?;

    let at = Timestamp { physical_ms: mistake.physical_ms - 1_000, ..mistake };
    let time = at.as_u64().to_string();
    let restore = ["backup", "restore", "backups", "--at", &time, "--into-prefix", PREFIX];
    Subprocess::show_and_start(&cluster, &restore)?.output(&cluster).await?;
    let restored = balances(&cluster, PREFIX, cluster.placement.timestamp().await?).await?;

    let mut outcome = DemoOutcome::default();
    outcome.add_measurement(format!("{} transfers", report.transfers));
    outcome.add_measurement(format!("{} accounts deleted", ACCOUNTS - remaining_accounts.len()));
    outcome.add_measurement(format!("{} restored as of 1 s earlier", restored.len()));
    outcome.add_measurement(format!("total {} of {expected}", total(&restored)));
    outcome.check(remaining_accounts.len() < ACCOUNTS, "delete-range deleted no account");
    outcome.check(total(&restored) == expected, "the restored total is wrong");
    outcome.check(
        restored == balances(&cluster, "", at).await?,
        "the restored balances differ from those at that time",
    );
    Ok(outcome)
}

/// Waits until the backup's window of restorable times reaches `at`, and returns its start.
async fn wait_for_window(
    cluster: &DemoCluster,
    stream: &mut Subprocess,
    at: Timestamp,
) -> CliResult<Timestamp> {
    loop {
        let list =
            Subprocess::start(cluster, &["backup", "list", "backups", "--windows", "-o", "json"])?;
        let windows: Value = serde_json::from_str(&list.output(cluster).await?).unwrap_or_default();
        let field = |name: &str| windows[0][name].as_str()?.parse().ok().map(Timestamp::from_u64);
        if let Some(from) = field("from_timestamp")
            && field("until_timestamp") >= Some(at)
        {
            return Ok(from);
        }
        stream.has_finished()?;
        cluster.check_deadline("the backup stream catches up")?;
    }
}

/// Returns the accounts under `prefix`, without that prefix.
async fn balances(
    cluster: &DemoCluster,
    prefix: &str,
    at: Timestamp,
) -> CliResult<Vec<(Bytes, Bytes)>> {
    let (start, end) = workload::ACCOUNTS;
    let pairs = cluster
        .client
        .snapshot(at)
        .scan(format!("{prefix}{start}"), format!("{prefix}{end}"), usize::MAX)
        .await?;
    Ok(pairs.into_iter().map(|(key, value)| (key.slice(prefix.len()..), value)).collect())
}

fn total(balances: &[(Bytes, Bytes)]) -> u64 {
    balances.iter().filter_map(|(_, value)| str::from_utf8(value).ok()?.parse::<u64>().ok()).sum()
}

/// A client command that runs against the demo's cluster. It is killed on drop.
struct Subprocess {
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Subprocess {
    /// Shows the command line and starts the command.
    fn show_and_start(cluster: &DemoCluster, arguments: &[&str]) -> CliResult<Self> {
        cluster.screen.println(&format!("$ quorate {}", arguments.join(" ")));
        Self::start(cluster, arguments)
    }

    fn start(cluster: &DemoCluster, arguments: &[&str]) -> CliResult<Self> {
        let [stdout, stderr] =
            ["out", "log"].map(|kind| cluster.dir().join(format!("logs/{}.{kind}", arguments[1])));
        let mut command = Command::new(std::env::current_exe().map_err(io_failure)?);
        command.args(arguments).current_dir(cluster.dir()).stdin(Stdio::null());
        command.env("QUORATE_PLACEMENT", cluster.local.cluster().placement_addresses().join(","));
        for variable in ["QUORATE_TLS_CA", "QUORATE_TLS_CERT", "QUORATE_TLS_KEY"] {
            command.env_remove(variable);
        }
        command.stdout(File::create(&stdout).map_err(io_failure)?);
        command.stderr(File::create(&stderr).map_err(io_failure)?);
        #[cfg(target_os = "linux")]
        // SAFETY: prctl is allowed between fork and exec, and nothing is allocated.
        unsafe {
            std::os::unix::process::CommandExt::pre_exec(&mut command, || {
                use rustix::process::{Signal, set_parent_process_death_signal};
                // If this fails, the child can only outlive a killed demo.
                let _ = set_parent_process_death_signal(Some(Signal::KILL));
                Ok(())
            });
        }
        Ok(Self { child: command.spawn().map_err(io_failure)?, stdout, stderr })
    }

    /// Returns whether the command has exited. Fails with its messages if it has failed.
    fn has_finished(&mut self) -> CliResult<bool> {
        match self.child.try_wait().map_err(io_failure)? {
            Some(status) if !status.success() => {
                let messages = fs::read_to_string(&self.stderr).map_err(io_failure)?;
                Err(CliFailure::error(format!("a command failed ({status}): {messages}")))
            }
            status => Ok(status.is_some()),
        }
    }

    async fn output(mut self, cluster: &DemoCluster) -> CliResult<String> {
        while !self.has_finished()? {
            cluster.check_deadline("the command finishes")?;
            cluster.pause().await;
        }
        fs::read_to_string(&self.stdout).map_err(io_failure)
    }
}

impl Drop for Subprocess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn io_failure(error: io::Error) -> CliFailure {
    CliFailure::error(format!("cannot run a command of the demo: {error}"))
}
