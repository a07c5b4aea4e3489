//! `quorate quota`: size limits for prefixes, keyspaces and etcd's keys.

use quorate_placement::core::replicated::settings::SettingUnit;
use quorate_proto::KeyRange;
use quorate_wire::keys::Scope;
use quorate_wire::placement::{Quota, QuotaChange, QuotaKeys, QuotaUsage};
use quorate_wire::quota::{self, Measure};
use quorate_wire::reason;
use quorate_wire::version::Feature;
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::CliResult;
use crate::kv::other_kinds::note_if_meant_for_etcd;
use crate::kv::parse_bytes;
use crate::output::{self, Format, Table};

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
/// Placement does not respond, or rejects the change.
pub async fn quota(command: QuotaCommand) -> CliResult {
    let (change, common) = match command {
        QuotaCommand::List(common) => {
            let (all, format) = (
                common.connection.placement_client().await?.quota_usage().await?,
                common.output_args.format(),
            );
            return output::emit(&table(&all, format).render(format));
        }
        QuotaCommand::Set { keys, size, count_old_versions, common } => {
            let change = QuotaChange {
                keys: keys.parse()?,
                limit_bytes: size.unwrap_or(0),
                counts_old_versions: count_old_versions,
                remove: false,
            };
            (change, common)
        }
        QuotaCommand::Remove { keys, common } => {
            (QuotaChange { keys: keys.parse()?, remove: true, ..QuotaChange::default() }, common)
        }
    };
    let placement = common.connection.placement_client().await?;
    let before = if change.remove { Vec::new() } else { placement.quota_usage().await? };
    let all = placement.update_quota(&change).await?;
    if let Some(note) =
        find(&all, &change).and_then(|new| note(&change, find(&before, &change), new))
    {
        output::note(&note);
    }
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

/// Describes an effect of `change` that its user may not expect.
fn note(change: &QuotaChange, old: Option<&Quota>, new: &Quota) -> Option<String> {
    let old = old.filter(|old| old.limit_bytes > 0);
    if new.limit_bytes == 0 {
        let old = old?;
        let flag = if old.limits_live_data { "" } else { " --count-old-versions" };
        let limit = old.limit_bytes;
        Some(format!("warning: this has lifted the limit; to restore it, add --size {limit}{flag}"))
    } else if !new.limits_live_data && !change.counts_old_versions {
        let reason = reason::version_too_low("limits on live data need", Feature::LiveQuotas);
        Some(format!("warning: this quota counts old versions, because {reason}, and set it again"))
    } else if new.limits_live_data && old.is_some_and(|old| !old.limits_live_data) {
        Some(
            "this quota now limits only live data; to undo that, add --count-old-versions"
                .to_owned(),
        )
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
