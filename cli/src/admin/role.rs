//! `quorate role`: who may do what.

use quorate_proto::access::RoleGrant;
use quorate_proto::wire::access::{RoleBinding, RoleChange};
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Table};

pub(crate) const ROLE_HELP: &str = "\
A grant is NAME=ROLE or NAME=ROLE:PREFIX, where NAME stands in a client's certificate:
  read     read and watch keys
  write    that, and change them
  monitor  see status, events, metrics and the console
  admin    everything
Without grants, every client may do everything. From the first one on, only what is granted:
  quorate role grant admin=admin shop=write:shop/";

#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
    /// List the grants
    List(AdminArgs),
    /// Add grants, all or none of them
    #[command(after_help = ROLE_HELP)]
    Grant(GrantArgs),
    /// Remove grants, also for connections that are open; exit code 2 while a store has not confirmed it
    Revoke(GrantArgs),
    /// Remove all grants, so that every client may do everything again
    Clear {
        /// Say that this is meant
        #[arg(long, required = true)]
        yes: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// Such as shop=write:shop/
    #[arg(required = true, value_name = "NAME=ROLE[:PREFIX]")]
    grants: Vec<RoleGrant>,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// Nobody answers, the change is refused, or a store lacks it.
pub(crate) async fn role(command: RoleCommand) -> CliResult {
    let common = match &command {
        RoleCommand::List(common) | RoleCommand::Clear { common, .. } => common,
        RoleCommand::Grant(args) | RoleCommand::Revoke(args) => &args.common,
    };
    let placement = common.connection.placement_client().await?;
    let mut answer = placement.roles().await?;
    let mut change = RoleChange::default();
    match &command {
        RoleCommand::List(_) => {}
        RoleCommand::Clear { yes, .. } => change.clear = *yes,
        RoleCommand::Grant(args) => change.grant.extend(args.grants.iter().map(Into::into)),
        RoleCommand::Revoke(args) => {
            // A slip of the pen must not pass for a right that is gone.
            let known = &answer.rules.get_or_insert_default().bindings;
            if let Some(grant) = args.grants.iter().find(|it| !known.contains(&(*it).into())) {
                return Err(CliFailure::error(format!(
                    "there is no grant {grant}; see `quorate role list`"
                )));
            }
            change.revoke.extend(args.grants.iter().map(Into::into));
        }
    }
    if change != RoleChange::default() {
        answer = placement.change_roles(&change).await?;
    }
    let mut table = Table::new(&["name", "role", "prefix"]);
    for RoleBinding { name, role, prefix } in answer.rules.unwrap_or_default().bindings {
        table.push(vec![json!(name), json!(role), output::written(&prefix)]);
    }
    output::emit(&table.render(common.shape.format()))?;
    if table.is_empty() {
        output::note("no grants: every client that can connect may do everything");
    }
    let behind: Vec<String> = answer.behind_store_ids.iter().map(|id| format!("s{id}")).collect();
    if behind.is_empty() {
        return Ok(());
    }
    let words = format!(
        "changed, but not confirmed by {}: a store goes by the old roles until it reaches placement",
        behind.join(", ")
    );
    Err(CliFailure { code: Code::Degraded, words })
}
