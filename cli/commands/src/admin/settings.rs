//! `quorate settings list|set|reset|correct-rules`: cluster-wide settings, which can be changed at
//! runtime.
//!
//! Per-process settings come from files, environment variables and flags; see
//! `quorate config show`.

use quorate_client::PlacementClient;
use quorate_placement::core::cluster::rule::Rule;
use quorate_placement::core::replicated::settings::{BadSetting, CLUSTER_VERSION_NAME, RULES};
use quorate_proto::KeyRange;
use quorate_proto::keys::ETCD_PREFIX;
use quorate_proto::wire::placement::Setting;
use serde_json::json;

use super::common::AdminArgs;
use super::losses::confirm_settings;
use crate::exit::{CliFailure, CliResult};
use crate::health::report::{ClusterReport, warn_of_rules};
use crate::kv::other_kinds::note_if_meant_for_etcd;
use crate::output::{self, Table};
use crate::settings::dynamic::process_setting_advice;

/// Manages cluster-wide settings.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum SettingsCommand {
    /// List the settings with their values, defaults and descriptions
    List {
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Change settings atomically; takes effect immediately and is persistent
    Set {
        /// Assignments, such as replicas=5, gc.retention_ms=2h or merge.max_bytes=10MiB
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = assignment)]
        settings: Vec<(String, String)>,
        /// Do not ask before dropping placement rules or lowering the voters of all keys
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Reset settings to their defaults
    Reset {
        /// Setting names, such as gc.retention_ms
        #[arg(required = true, value_name = "NAME", value_parser = setting_name)]
        names: Vec<String>,
        /// Do not ask before lowering the voters of all keys
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Extend the placement rules that miss transactional keys, and list the ranges that will move
    CorrectRules {
        /// Only list the ranges
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
}

/// Pairs each name with its default in `known`, the list reported by the running cluster.
fn defaults(names: Vec<String>, known: &[Setting]) -> CliResult<Vec<(String, String)>> {
    let default = |name: String| match known.iter().find(|setting| setting.name == name) {
        // The default of `cluster_version` is the newest version, and raising it cannot be undone.
        Some(_) if name == CLUSTER_VERSION_NAME => Err(CliFailure::error(
            "cluster_version cannot be reset; raise it with `quorate settings set`",
        )),
        Some(setting) => Ok((name, setting.default_value.clone())),
        None => Err(CliFailure::error(BadSetting::Unknown(name).to_string())),
    };
    names.into_iter().map(default).collect()
}

/// Rejects the name of a process setting. Placement checks all others, because it may run a newer
/// release with more settings.
fn setting_name(name: &str) -> Result<String, String> {
    process_setting_advice(name).map_or_else(|| Ok(name.to_owned()), Err)
}

fn assignment(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.trim().is_empty() => {
            Ok((setting_name(name.trim())?, value.trim().to_owned()))
        }
        Some(_) | None => Err(
            "expected NAME=VALUE, such as replicas=5; for one process, use `quorate config set`"
                .to_owned(),
        ),
    }
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or rejects a name or value.
pub async fn settings(command: SettingsCommand) -> CliResult {
    let (settings, changed, common) = match command {
        SettingsCommand::List { common } => {
            (common.connection.placement_client().await?.settings().await?, None, common)
        }
        SettingsCommand::Set { settings, yes, common } => {
            let placement = common.connection.placement_client().await?;
            if !yes {
                confirm_settings(&placement, &settings, false).await?;
            }
            let all = placement.change_settings(settings.clone()).await?;
            let affects_rules = |name: &str| name == RULES || name == CLUSTER_VERSION_NAME;
            warn_of_rules(&placement, settings.iter().any(|(name, _)| affects_rules(name))).await;
            if let Some((_, rules)) = settings.iter().rfind(|(name, _)| name == RULES) {
                note_rules_meant_for_etcd(&placement, rules).await;
            }
            if settings.iter().any(|(name, _)| name == CLUSTER_VERSION_NAME) {
                super::version::wait_for_stores(&placement, common.connection.timeout()).await;
            }
            (all, Some(settings), common)
        }
        SettingsCommand::Reset { names, yes, common } => {
            let placement = common.connection.placement_client().await?;
            let settings = defaults(names, &placement.settings().await?)?;
            if !yes {
                confirm_settings(&placement, &settings, true).await?;
            }
            (placement.change_settings(settings.clone()).await?, Some(settings), common)
        }
        SettingsCommand::CorrectRules { dry_run, common } => {
            return correct_rules(dry_run, &common).await;
        }
    };
    let is_selected = |setting: &&Setting| {
        changed.as_ref().is_none_or(|changed| changed.iter().any(|(name, _)| *name == setting.name))
    };
    let emit = if changed.is_some() { output::emit_done } else { output::emit };
    emit(&table(settings.iter().filter(is_selected)).render(common.output_args.format()))
}

/// Names the rules that seem to lack `for etcd`. One without a range covers those keys too.
async fn note_rules_meant_for_etcd(placement: &PlacementClient, text: &str) {
    let mut rules = Rule::parse_all(text).unwrap_or_default();
    let etcd = KeyRange::with_prefix(ETCD_PREFIX);
    rules.retain(|rule| !rule.scope.has_keyword() && !rule.range.overlaps(&etcd));
    let subjects = Vec::from_iter(rules.into_iter().map(|it| (format!("`{it}`"), it.range)));
    note_if_meant_for_etcd(placement, &subjects, "`for etcd`").await;
}

/// Corrects the rules that miss transactional keys, and prints the ranges that come under them.
async fn correct_rules(dry_run: bool, common: &AdminArgs) -> CliResult {
    let placement = common.connection.placement_client().await?;
    let warnings = if dry_run {
        ClusterReport::fetch(&placement).await?.rule_warnings().to_vec()
    } else {
        placement.correct_rules().await?
    };
    let mut table = Table::new(&["transactional_keys", "rule"]);
    for warning in &warnings {
        for keys in &warning.moves {
            table.push(vec![json!(keys), json!(warning.rule)]);
        }
    }
    output::note(match (warnings.iter().all(|it| it.moves.is_empty()), dry_run) {
        (true, _) => "there is no rule to correct",
        (false, true) => "these ranges would move to the stores that their rules choose",
        (false, false) => "these ranges will move to the stores that their rules choose",
    });
    let text = table.render(common.output_args.format());
    if dry_run {
        return output::emit(&text);
    }
    warn_of_rules(&placement, true).await;
    output::emit_done(&text)
}

fn table<'a>(settings: impl Iterator<Item = &'a Setting>) -> Table {
    let mut table =
        Table::new(&["setting", "value", "default", "meaning"]).with_sentences(&["meaning"]);
    for setting in settings {
        let Setting { name, value, default_value, help } = setting;
        table.push([name, value, default_value, help].map(|text| json!(text)).to_vec());
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_a_name_and_a_value() {
        let pair = |name: &str, value: &str| Ok((name.to_owned(), value.to_owned()));
        assert_eq!(assignment("replicas=5"), pair("replicas", "5"));
        assert_eq!(assignment("a.b = x=y"), pair("a.b", "x=y"));
        assert!(assignment("replicas").is_err());
        assert!(assignment("=5").is_err());
    }
}
