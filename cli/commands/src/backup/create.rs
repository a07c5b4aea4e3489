//! `backup create`: takes a full backup.

use std::time::Instant;

use quorate_backup::create::{BackupJob, BackupOptions, BackupTarget, CreatedBackup};
use quorate_server::background;
use quorate_server::machine::Machine;
use serde_json::json;

use super::repository::RepositoryArgs;
use super::{STEP_TIMEOUT, report};
use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::output::{self, OutputArgs};

/// Default CPU share in percent. It barely affects writers on two cores (`docs/benchmarks.md`).
const CPU_PERCENT: u8 = 3;
/// The default rate on a small machine. Stores that are smaller than the machine of the backup are
/// protected by the CPU share.
const MIB_PER_SEC: u32 = 32;

/// Arguments of `backup create`.
#[derive(Debug, clap::Args)]
pub struct BackupCreateArgs {
    #[command(flatten)]
    source: BackupSourceArgs,
    /// Start over, and read the existing chunks in a bucket instead of relying on its checksums
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    output_args: OutputArgs,
}

/// The arguments that `backup create` and `backup stream` share.
#[derive(Debug, clap::Args)]
pub(super) struct BackupSourceArgs {
    #[command(flatten)]
    to: RepositoryArgs,
    /// Maximum read rate of a full backup in MiB of keys and values per second; 0 for no limit
    /// [default: 32 for every four cores of this machine, from 32 to 512]
    #[arg(long, value_name = "MIB")]
    mib_per_sec: Option<u32>,
    /// Maximum share of a store's CPU while it serves other requests [default: 3, or 100 with
    /// --mib-per-sec 0]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cpu_percent: Option<u8>,
    /// Average chunk size; only backups with the same value share chunks
    #[arg(long, value_name = "KIB", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(16..=16_384))]
    chunk_kib: u64,
    #[command(flatten)]
    pub(super) connection: ConnectArgs,
}

impl BackupSourceArgs {
    /// Opens or creates the repository, and connects to the cluster.
    pub(super) async fn open(&self, repair: bool) -> CliResult<BackupJob> {
        self.to.refuse_other_owner()?;
        let default_rate = MIB_PER_SEC * Machine::current().scale() as u32;
        let mib_per_sec = self.mib_per_sec.unwrap_or(default_rate);
        let deadline = self.connection.given_timeout().unwrap_or(STEP_TIMEOUT);
        let percent = self.cpu_percent.unwrap_or(if mib_per_sec == 0 { 100 } else { CPU_PERCENT });
        let target = BackupTarget::open(&self.to.options()?).await?;
        let client = self.connection.client().await?.with_deadline(deadline).in_background(percent);
        let options = BackupOptions { mib_per_sec, chunk_kib: self.chunk_kib, repair };
        Ok(BackupJob::open(target, client, options).await?)
    }
}

pub(super) async fn create(args: &BackupCreateArgs) -> CliResult {
    // This process may share its CPUs with a store.
    background::lower_priority();
    let (job, started) = (args.source.open(args.repair).await?, Instant::now());
    let CreatedBackup { name, keys, bytes, written_bytes: written, resumed_keys } =
        job.create().await?;
    let sentence = format!(
        "backup {name}: {}, {}; {} written in {}",
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::bytes(written),
        output::format_duration(started.elapsed())
    );
    let fields = vec![
        ("name", json!(name)),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("written_bytes", json!(written)),
        ("resumed_keys", json!(resumed_keys)),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    report(args.output_args, &sentence, fields)
}
