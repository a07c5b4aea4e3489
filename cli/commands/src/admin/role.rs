//! `quorate role`: role-based access control.

use quorate_proto::access::RoleGrant;
use quorate_proto::keyspace;
use quorate_proto::wire::access::{RoleBinding, RoleChange};
use quorate_proto::wire::placement::KeyspaceEntry;
use quorate_proto::wire::placement::keyspace_entry::State;
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Format, Table};

pub const ROLE_HELP: &str = "\
A grant is NAME=ROLE or NAME=ROLE:PREFIX, where NAME is the name in a client's certificate:
  read     read and watch keys
  write    read, watch and write keys
  monitor  see status, events, metrics and the console
  admin    everything
Without grants, every client may do everything. Once a grant exists, clients need one:
  quorate role grant admin=admin shop=write:shop/
With --keyspace, a grant covers the raw and the transactional keys of that keyspace:
  quorate role grant shop=write --keyspace shop";

#[derive(Clone, Debug, clap::Subcommand)]
pub enum RoleCommand {
    /// List the grants
    List(AdminArgs),
    /// Add grants atomically
    #[command(after_help = ROLE_HELP)]
    Grant(GrantArgs),
    /// Remove grants, also for open connections; exit code 2 if a store has not confirmed the
    /// change
    Revoke(GrantArgs),
    /// Remove all grants, so that every client may do everything again
    Clear {
        /// Confirm that all grants are to be removed
        #[arg(long, required = true)]
        yes: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct GrantArgs {
    /// Grants, such as shop=write:shop/
    #[arg(required = true, value_name = "NAME=ROLE[:PREFIX]")]
    grants: Vec<RoleGrant>,
    /// Apply the grants to this keyspace; PREFIX is then relative to the keyspace
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    #[command(flatten)]
    common: AdminArgs,
}

impl GrantArgs {
    /// Returns the grants as they are stored. A keyspace grant becomes two: one for the keyspace's
    /// raw prefix and one for its transactional prefix.
    fn expanded(&self, keyspaces: &[KeyspaceEntry], is_grant: bool) -> CliResult<Vec<RoleGrant>> {
        let Some(name) = &self.keyspace else { return Ok(self.grants.clone()) };
        let entry = super::keyspace::find(keyspaces, name)?;
        if is_grant && entry.state() != State::Enabled {
            return Err(CliFailure::error(format!("the keyspace {name} is being removed")));
        }
        let mut expanded = Vec::new();
        for grant in &self.grants {
            let binding = RoleBinding::from(grant);
            for outer in keyspace::prefixes(entry.id) {
                let prefix = [outer, binding.prefix.clone()].concat().into();
                let inner = RoleGrant::try_from(RoleBinding { prefix, ..binding.clone() });
                expanded.push(inner.map_err(|reason| {
                    CliFailure::error(format!("{grant} is invalid with --keyspace: {reason}"))
                })?);
            }
        }
        Ok(expanded)
    }
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond or rejects the change, or a store has not confirmed it.
pub async fn role(command: RoleCommand) -> CliResult {
    let common = match &command {
        RoleCommand::List(common) | RoleCommand::Clear { common, .. } => common,
        RoleCommand::Grant(args) | RoleCommand::Revoke(args) => &args.common,
    };
    let placement = common.connection.placement_client().await?;
    let mut response = placement.roles().await?;
    let keyspaces = placement.keyspaces().await?;
    let mut change = RoleChange::default();
    match &command {
        RoleCommand::List(_) => {}
        RoleCommand::Clear { yes, .. } => change.clear = *yes,
        RoleCommand::Grant(args) => {
            change.grant.extend(args.expanded(&keyspaces, true)?.iter().map(Into::into));
        }
        RoleCommand::Revoke(args) => {
            let grants = args.expanded(&keyspaces, false)?;
            // A mistyped grant must not look like a successful revocation.
            let known = &response.rules.get_or_insert_default().bindings;
            if let Some(grant) = grants.iter().find(|it| !known.contains(&(*it).into())) {
                return Err(CliFailure::error(format!(
                    "there is no grant {grant}; see `quorate role list`"
                )));
            }
            change.revoke.extend(grants.iter().map(Into::into));
        }
    }
    let is_change = change != RoleChange::default();
    if is_change {
        response = placement.change_roles(&change).await?;
    }
    let mut table = Table::new(&["name", "role", "prefix", "keyspace"]);
    for RoleBinding { name, role, prefix } in response.rules.unwrap_or_default().bindings {
        let id = keyspace::id_of(&prefix);
        let keyspace = keyspaces.iter().find(|it| Some(it.id) == id).map(|it| &it.name);
        table.push(vec![json!(name), json!(role), output::escaped(&prefix), json!(keyspace)]);
    }
    // Scripts read the prefix as the last field of a plain line.
    if common.output_args.format() == Format::Plain {
        table = table.without(&["keyspace"]);
    }
    let emit = if is_change { output::emit_done } else { output::emit };
    emit(&table.render(common.output_args.format()))?;
    if table.is_empty() {
        output::note("no grants: every client that can connect may do everything");
    }
    let unconfirmed: Vec<String> =
        response.behind_store_ids.iter().map(|id| format!("s{id}")).collect();
    if unconfirmed.is_empty() {
        return Ok(());
    }
    let message = format!(
        "roles changed, but not confirmed by {}: a store enforces the old roles until it can \
         contact placement",
        unconfirmed.join(", ")
    );
    Err(CliFailure::new(Code::Degraded, message))
}
