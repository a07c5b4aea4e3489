//! `backup restore`: restores a backup, or with `--at` a past time.

use std::str::FromStr;
use std::time::Instant;

use quorate_backup::change_log::{show_end, show_time};
use quorate_backup::restore::{ReplayedLog, RestoreJob, RestoreOptions, RestoredBackup};
use quorate_backup::restore_point::{RestorePoint, TimeForm};
use quorate_client::{Client, ClientOptions, Timestamp};
use quorate_proto::Tso;
use serde_json::json;

use super::repository::RepositoryArgs;
use super::{STEP_TIMEOUT, report};
use crate::cluster::find::ConnectArgs;
use crate::exit::CliResult;
use crate::kv::{self, as_of::AsOf};
use crate::output::{self, OutputArgs};
use crate::stream_gaps::warn_of_bulk_write;

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
pub struct BackupRestoreArgs {
    #[command(flatten)]
    from: RepositoryArgs,
    /// Backup name from `backup list`, or `latest` for the newest data, including the change log;
    /// with --at, the backup to start from
    #[arg(required_unless_present = "at")]
    name: Option<String>,
    /// Restore the data as of this time: a duration ago (5m), an RFC 3339 time, a timestamp, or
    /// `latest`
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "overwrite")]
    at: Option<RestoreTime>,
    /// Prepend this prefix to every key; only the range under the prefix must be empty
    #[arg(long, value_name = "PREFIX")]
    into_prefix: Option<String>,
    /// Restore over existing data: keys in the backup are replaced, all others are kept
    #[arg(long)]
    overwrite: bool,
    /// Leave out the backup's roles, passwords, quotas, placement rules and settings
    #[arg(long)]
    data_only: bool,
    /// Maximum write rate in MiB of keys and values per second; 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 0)]
    mib_per_sec: u32,
    /// Number of regions restored concurrently
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,
    /// Size of the regions created by pre-splitting
    #[arg(long, value_name = "MIB", default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..))]
    region_mib: u32,
    #[command(flatten)]
    output_args: OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// The value of `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RestoreTime {
    /// The newest state in the repository.
    Latest,
    Time(AsOf),
}

impl FromStr for RestoreTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim() {
            "latest" => Ok(Self::Latest),
            time => time.parse().map(Self::Time).map_err(|help| format!("{help}; or `latest`")),
        }
    }
}

impl RestoreTime {
    async fn resolve(self, client: &Client) -> CliResult<RestorePoint> {
        let Self::Time(time) = self else { return Ok(RestorePoint::Latest) };
        let now = match time {
            AsOf::Ago(_) => client.placement().timestamp().await?,
            // The change log's restorable periods decide whether an absolute time is valid. The
            // clock of the target cluster is irrelevant.
            AsOf::Time(_) | AsOf::Timestamp(_) => Timestamp::from_u64(u64::MAX),
        };
        Ok(RestorePoint::Time {
            at: Tso(time.resolve(now).unwrap_or(now).as_u64()),
            argument: time.to_string(),
            form: match time {
                AsOf::Timestamp(_) => TimeForm::Timestamp,
                AsOf::Time(_) => TimeForm::Date,
                AsOf::Ago(_) => TimeForm::Ago,
            },
        })
    }
}

pub(super) async fn restore(args: &BackupRestoreArgs) -> CliResult {
    let prefix = kv::parse_bytes(args.into_prefix.as_deref().unwrap_or_default(), "prefix")?;
    let repository = args.from.open().await?;
    let options = ClientOptions { batch_concurrency: 4, ..ClientOptions::default() };
    let client = args.connection.client_with(options).await?;
    let client = client.with_deadline(args.connection.given_timeout().unwrap_or(STEP_TIMEOUT));
    let show_at = if matches!(args.at, Some(RestoreTime::Time(_))) { show_time } else { show_end };
    let at = match args.at {
        Some(time) => Some(time.resolve(&client).await?),
        None => None,
    };
    let options = RestoreOptions {
        name: args.name.clone(),
        at,
        prefix,
        overwrite: args.overwrite,
        data_only: args.data_only,
        mib_per_sec: args.mib_per_sec,
        concurrency: args.concurrency,
        region_mib: args.region_mib,
        stall_limit: args.connection.given_timeout(),
    };
    let job = RestoreJob::prepare(repository, client.clone(), options).await?;
    warn_of_bulk_write(&client, job.raw_bytes()).await;

    let started = Instant::now();
    let restored = job.run().await?;
    let RestoredBackup { name, keys, bytes, expired_keys: expired, .. } = restored;
    let mut sentence = format!(
        "restored {name}: {} ({expired} expired since), {} in {}",
        output::plural(keys, "key"),
        output::bytes(bytes),
        output::format_duration(started.elapsed())
    );
    let mut fields = vec![
        ("name", json!(name)),
        ("keys", json!(keys)),
        ("bytes", json!(bytes)),
        ("expired_keys", json!(expired)),
        ("ingested_bytes", json!(restored.ingested_bytes)),
        ("resumed_chunks", json!(restored.resumed_chunks)),
        ("seconds", json!(started.elapsed().as_secs_f64())),
    ];
    if let Some(ReplayedLog { at, segments, changes }) = restored.replay {
        sentence += &format!(
            ", and replayed {} up to {} from {}",
            output::plural(changes, "change"),
            show_at(at),
            output::plural(segments, "log segment")
        );
        fields.extend([
            ("at", json!(show_at(at))),
            ("timestamp", json!(at.to_string())),
            ("replayed_segments", json!(segments)),
            ("replayed_changes", json!(changes)),
        ]);
    }
    if !restored.passwords_to_set.is_empty() {
        output::note(&format!(
            "the backup lacks these passwords, so set each again with `quorate password set NAME`: {}",
            restored.passwords_to_set.join(", ")
        ));
    }
    fields.push(("passwords_to_set", json!(restored.passwords_to_set)));
    report(args.output_args, &sentence, fields)
}
