//! `quorate quota`: size limits for prefixes, keyspaces and etcd's keys.

use quorate_placement::core::replicated::settings::SettingUnit;
use quorate_proto::KeyRange;
use quorate_proto::keys::Scope;
use quorate_proto::quota::{self, Measure};
use quorate_proto::wire::placement::{Quota, QuotaChange, QuotaKeys, QuotaUsage};
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::CliResult;
use crate::kv::other_kinds::note_if_meant_for_etcd;
use crate::kv::parse_bytes;
use crate::output::{self, Format, Table};
use crate::terminal;

pub const QUOTA_HELP: &str = "\
A quota limits live data: the newest versions of the keys that exist.
At its limit, a prefix refuses writes of values. Reads and deletions still work.
  quorate quota set shop/ --size 10GiB           raw and transactional keys
  quorate quota set --keyspace shop --size 1TiB  a keyspace, or a prefix in it
  quorate quota set /vault/ --etcd --size 2GiB   etcd's keys, or a prefix of them
  quorate quota set logs/                        only measures";

/// Manages quotas.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum QuotaCommand {
    /// List the quotas and their usage
    List(AdminArgs),
    /// Set or change a limit
    #[command(after_help = QUOTA_HELP)]
    Set {
        #[command(flatten)]
        keys: KeysArgs,
        /// The limit, such as 500MiB, 8Gi or 2TB; without it, the keys are only measured
        #[arg(long, value_parser = parse_size)]
        size: Option<u64>,
        /// Also count old versions and deleted keys, until GC removes them
        #[arg(long, requires = "size")]
        count_old_versions: bool,
        /// Do not ask before lifting a limit, or before it stops counting old versions
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Remove a quota; its keys stay
    Remove {
        #[command(flatten)]
        keys: KeysArgs,
        #[command(flatten)]
        common: AdminArgs,
    },
}

/// The keys of a quota.
#[derive(Clone, Debug, clap::Args)]
pub struct KeysArgs {
    /// The prefix; with --etcd or --keyspace, all keys by default
    #[arg(required_unless_present_any = ["etcd", "keyspace"],
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// The keys of etcd's clients
    #[arg(long, conflicts_with = "keyspace")]
    etcd: bool,
    /// The raw and the transactional keys of this keyspace
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    keyspace: Option<String>,
}

impl KeysArgs {
    fn parse(self) -> CliResult<Option<QuotaKeys>> {
        Ok(Some(QuotaKeys {
            prefix: parse_bytes(&self.prefix.unwrap_or_default(), "prefix")?,
            is_etcd: self.etcd,
            keyspace: self.keyspace.unwrap_or_default(),
            ..QuotaKeys::default()
        }))
    }
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = SettingUnit::Size(1).parse(text).filter(|bytes| *bytes > 0);
    size.ok_or_else(|| {
        "expected a whole number of bytes above 0, such as 500MiB or 2TiB".to_owned()
    })
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond or rejects the change, or the user does not confirm it.
pub async fn quota(command: QuotaCommand) -> CliResult {
    let (change, is_confirmed, common) = match command {
        QuotaCommand::List(common) => {
            let (all, format) = (
                common.connection.placement_client().await?.quotas().await?,
                common.output_args.format(),
            );
            return output::emit(&table(&all, format).render(format));
        }
        QuotaCommand::Set { keys, size, count_old_versions, yes, common } => {
            let change = QuotaChange {
                keys: keys.parse()?,
                limit_bytes: size.unwrap_or(0),
                counts_old_versions: count_old_versions,
                remove: false,
            };
            (change, yes, common)
        }
        QuotaCommand::Remove { keys, common } => (
            QuotaChange { keys: keys.parse()?, remove: true, ..QuotaChange::default() },
            true,
            common,
        ),
    };
    let mut placement = common.connection.placement_client().await?;
    if !is_confirmed
        && let Some(old) = find(&placement.quotas().await?, &change)
        && let Some(effect) = loosening(old, &change)
    {
        terminal::require_consent(&effect).await?;
        // The wait for the answer must not count towards `--timeout`.
        placement = common.connection.placement_client().await?;
    }
    let all = placement.change_quota(&change).await?;
    if let Some(keys) = change.keys.filter(|it| !change.remove && quota::scope(it) == Scope::Plain)
    {
        let subject = ("this quota".to_owned(), KeyRange::with_prefix(&keys.prefix));
        note_if_meant_for_etcd(&placement, &[subject], "--etcd").await;
    }
    let format = common.output_args.format();
    output::emit_done(&table(&all, format).render(format))
}

/// Returns the quota that `change` names.
fn find<'a>(all: &'a [QuotaUsage], change: &QuotaChange) -> Option<&'a Quota> {
    // Only placement knows the id of a keyspace.
    let without_id = |it: &Quota| QuotaKeys { keyspace_id: 0, ..quota::keys(it) };
    all.iter().flat_map(|usage| &usage.quota).find(|it| Some(without_id(it)) == change.keys)
}

/// Describes the part of an existing limit that `change` drops, because it omits a flag.
fn loosening(old: &Quota, change: &QuotaChange) -> Option<String> {
    let keys = quota::describe(&quota::keys(old));
    let limit = old.limit_bytes;
    let counts_old_versions = !old.limits_live_data;
    if limit == 0 {
        None
    } else if change.limit_bytes == 0 {
        let flag = if counts_old_versions { " --count-old-versions" } else { "" };
        Some(format!("lifts the limit of {keys}, which `--size {limit}{flag}` would keep"))
    } else if counts_old_versions && !change.counts_old_versions {
        Some(format!("stops counting old versions of {keys}, unlike `--count-old-versions`"))
    } else {
        None
    }
}

/// Lists quotas. Only a table for people rounds their sizes.
pub fn table(all: &[QuotaUsage], format: Format) -> Table {
    let size =
        |bytes| if format == Format::Table { json!(output::bytes(bytes)) } else { json!(bytes) };
    let mut table =
        Table::new(&["scope", "keyspace", "prefix", "used", "limit", "state", "live", "counts"]);
    for QuotaUsage { quota: known, used_bytes, live_bytes, is_complete } in all {
        let known = known.clone().unwrap_or_default();
        let keys = quota::keys(&known);
        let state = match (known.is_exceeded, is_complete, known.is_nearly_full) {
            (true, ..) => "exceeded",
            (false, false, _) => "measuring",
            (false, true, true) => "nearly-full",
            (false, true, false) => "ok",
        };
        let limited_column = match quota::measure(&known) {
            Measure::Live => "live",
            Measure::Stored => "used",
        };
        let has_limit = known.limit_bytes > 0;
        table.push(vec![
            json!(quota::scope_name(&keys)),
            json!(Some(&keys.keyspace).filter(|name| !name.is_empty())),
            output::escaped(&keys.prefix),
            size(*used_bytes),
            json!(has_limit.then(|| size(known.limit_bytes))),
            json!(state),
            json!(live_bytes.map(size)),
            json!(has_limit.then_some(limited_column)),
        ]);
    }
    table
}
