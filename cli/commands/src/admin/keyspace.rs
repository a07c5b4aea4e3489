//! `quorate keyspace`: named keyspaces for clients of API V2 (`docs/design/routing.md#keyspaces`).
//!
//! Placement stores the names and ids. This command performs the steps that involve the stores: it
//! checks that a new keyspace is empty, and deletes the data of a removed one. Every step is
//! idempotent.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, KeyRange, PlacementClient};
use quorate_proto::access::RoleGrant;
use quorate_proto::key;
use quorate_proto::keys::TypedKey;
use quorate_proto::keyspace::{self, MAX_ID};
use quorate_proto::wire::access::RoleBinding;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{KeyspaceChange, KeyspaceEntry};
use serde_json::json;

use super::common::AdminArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::output::{self, Table};

/// Timeout for deleting a keyspace's keys in one region, unless `--timeout` is given.
const DELETE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of bytes of a key shown in a message.
const SHOWN_BYTES: usize = 64;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum KeyspaceCommand {
    /// List the keyspaces with their ids and key prefixes
    List {
        /// Include removed keyspaces, whose ids stay reserved
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Create a keyspace
    Create(CreateArgs),
    /// Remove a keyspace, its grants and all its data; resumes after an interruption
    Remove(RemoveArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub struct CreateArgs {
    /// Keyspace name: up to 64 letters, digits, - and _
    #[arg(value_parser = parse_name)]
    name: String,
    /// Keyspace id [default: the next unused one]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_ID)))]
    id: Option<u32>,
    /// Take over the keys and grants that exist under the prefixes of --id
    #[arg(long, requires = "id")]
    adopt: bool,
    #[command(flatten)]
    common: AdminArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub struct RemoveArgs {
    /// Keyspace name
    #[arg(value_parser = parse_name)]
    name: String,
    /// Confirm that the keyspace's data is to be deleted permanently
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    common: AdminArgs,
}

fn parse_name(name: &str) -> Result<String, String> {
    keyspace::check_name(name).map(|()| name.to_owned())
}

/// Runs the command.
///
/// # Errors
/// The cluster does not respond, or refuses the change.
pub async fn keyspace(command: KeyspaceCommand) -> CliResult {
    let (entries, common) = match &command {
        KeyspaceCommand::List { all, common } => {
            let mut entries = common.connection.placement_client().await?.keyspaces().await?;
            entries.retain(|entry| *all || entry.state() != State::Removed);
            (entries, common)
        }
        KeyspaceCommand::Create(args) => (vec![create(args).await?], &args.common),
        KeyspaceCommand::Remove(args) => (vec![remove(args).await?], &args.common),
    };
    let is_list = matches!(command, KeyspaceCommand::List { .. });
    let emit = if is_list { output::emit } else { output::emit_done };
    emit(&table(&entries).render(common.output_args.format()))
}

/// Returns the keyspace with this name, ignoring removed keyspaces.
///
/// # Errors
/// No such keyspace exists.
pub(super) fn find<'a>(all: &'a [KeyspaceEntry], name: &str) -> CliResult<&'a KeyspaceEntry> {
    all.iter().find(|it| it.name == name && it.state() != State::Removed).ok_or_else(|| {
        CliFailure::error(format!("there is no keyspace {name:?}; see `quorate keyspace list`"))
    })
}

async fn create(args: &CreateArgs) -> CliResult<KeyspaceEntry> {
    let client = args.common.connection.short_client().await?;
    let mut all = client.placement().keyspaces().await?;
    loop {
        let failure = match try_create(args, &client, &all).await {
            Err(failure) if args.id.is_none() && failure.code == Code::Error => failure,
            result => return result,
        };
        // Choose again if a concurrent creation has taken the id.
        let tried = next_id(&all);
        all = client.placement().keyspaces().await?;
        if next_id(&all) == tried {
            return Err(failure);
        }
    }
}

/// Creates the keyspace, with an id that is unused in `all`. Placement refuses an id that has been
/// taken since.
async fn try_create(
    args: &CreateArgs,
    client: &Client,
    all: &[KeyspaceEntry],
) -> CliResult<KeyspaceEntry> {
    let (name, placement) = (&args.name, client.placement());
    if let Ok(existing) = find(all, name) {
        return Err(CliFailure::error(match existing.state() {
            State::Removing => format!(
                "the keyspace {name} is being removed; finish that with `quorate keyspace remove`"
            ),
            State::Enabled | State::Removed => {
                format!("the keyspace {name} exists already, with id {}", existing.id)
            }
        }));
    }
    let id = args.id.or_else(|| next_id(all));
    let id = id.ok_or_else(|| CliFailure::error(format!("all {MAX_ID} keyspace ids are used")))?;
    let grants = placement.roles().await?.rules.unwrap_or_default().bindings;
    // Skip the check if the id belongs to another name: placement then gives a better error.
    if !args.adopt && all.iter().all(|other| other.id != id || other.name == *name) {
        check_unused(client, id, &grants).await.map_err(|failure| {
            let message = format!("{name} was not created: {}", failure.message);
            CliFailure { message, ..failure }
        })?;
    }
    change(placement, id, name, State::Enabled).await
}

/// Returns the id after the highest one. If the highest is [`MAX_ID`], returns the lowest unused
/// one.
fn next_id(all: &[KeyspaceEntry]) -> Option<u32> {
    let next = all.last().map_or(1, |last| last.id.saturating_add(1));
    let is_unused = |id: &u32| all.binary_search_by_key(id, |entry| entry.id).is_err();
    (next..=MAX_ID).chain(1..=MAX_ID).find(is_unused)
}

/// Fails if keys or grants already exist under the prefixes of `id`. They may belong to API V1
/// clients, or to a keyspace whose name was lost.
async fn check_unused(client: &Client, id: u32, grants: &[RoleBinding]) -> CliResult {
    let prefixes = keyspace::prefixes(id);
    // A grant on `r` was not meant for keyspaces, but its prefix covers their keys. One on all keys was.
    let is_wider = |it: &&RoleBinding| {
        !it.prefix.is_empty()
            && prefixes.iter().any(|own| own.len() > it.prefix.len() && own.starts_with(&it.prefix))
    };
    if let Some(grant) = grants.iter().find(is_wider) {
        return Err(CliFailure::error(format!(
            "the grant {} would cover its keys; revoke that, or accept it with --id {id} --adopt",
            format_grant(grant)
        )));
    }
    let grant = grants.iter().find(|grant| keyspace::id_of(&grant.prefix) == Some(id));
    let mut found = grant.map(|grant| format!("the grant {}", format_grant(grant)));
    // Look for raw and transactional keys under both prefixes, because a keyspace grant would
    // give access to all of them.
    for range in ranges(id) {
        let key = first_key(client, &range, &range).await?;
        found = key.map(|key| format!("the key {key}")).or(found);
    }
    match found {
        None => Ok(()),
        Some(found) => Err(CliFailure::error(format!(
            "{found} is in the key range of keyspace id {id}; choose another --id, or adopt the \
             existing keys with --id {id} --adopt"
        ))),
    }
}

async fn remove(args: &RemoveArgs) -> CliResult<KeyspaceEntry> {
    let (name, connection) = (&args.name, &args.common.connection);
    let client = connection.client().await?;
    let placement = client.placement();
    let id = find(&placement.keyspaces().await?, name)?.id;
    if !args.yes {
        return Err(CliFailure::error(format!(
            "this deletes all raw and transactional keys of {name} (id {id}) permanently, and revokes \
             its grants; stop its clients, then add --yes"
        )));
    }
    change(placement, id, name, State::Removing).await?;
    let finish = async {
        let deadline = connection.given_timeout().unwrap_or(DELETE_TIMEOUT);
        delete_data(&client.with_deadline(deadline), id).await?;
        change(placement, id, name, State::Removed).await
    };
    finish.await.map_err(|failure| {
        let message =
            format!("{}; run the same command again to finish the removal", failure.message);
        CliFailure { message, ..failure }.after("the removal has begun")
    })
}

async fn delete_data(client: &Client, id: u32) -> CliResult {
    let [raw, transactional] = ranges(id);
    // One call per region, so that the deadline does not limit the size of a keyspace.
    let mut start = raw.start.clone();
    while start < raw.end {
        let end = client.locate(start.clone()).await?.region.range.end;
        let end = if end.is_empty() { raw.end.clone() } else { end.min(raw.end.clone()) };
        client.delete_range(start, end.clone()).await?;
        start = end;
    }
    client.destroy_txn_range(transactional.start.clone(), transactional.end.clone()).await?;
    match first_key(client, &raw, &transactional).await? {
        None => Ok(()),
        Some(key) => Err(CliFailure::error(format!(
            "a client still writes to the keyspace (the key {key}): stop it"
        ))),
    }
}

async fn change(
    placement: &PlacementClient,
    id: u32,
    name: &str,
    state: State,
) -> CliResult<KeyspaceEntry> {
    let change = KeyspaceChange { id, name: name.to_owned(), state: state.into(), at_ms: 0 };
    let response = placement.change_keyspace(&change).await?;
    for store in response.behind_store_ids {
        output::note(&format!("warning: s{store} has not confirmed that the grants are revoked"));
    }
    Ok(response.keyspace.unwrap_or_default())
}

/// Returns the ranges of a keyspace's raw keys and of its transactional keys.
fn ranges(id: u32) -> [KeyRange; 2] {
    keyspace::prefixes(id).map(|prefix| KeyRange::with_prefix(&prefix))
}

/// Formats the first raw key in `raw`, or else the first transactional key in `transactional`.
async fn first_key(
    client: &Client,
    raw: &KeyRange,
    transactional: &KeyRange,
) -> CliResult<Option<String>> {
    let mut pairs = client.scan(raw.start.clone(), raw.end.clone(), 1).await?;
    if pairs.is_empty() {
        let KeyRange { start, end } = transactional.clone();
        pairs = client.begin().await?.scan(start, end, 1).await?;
    }
    let format_key = |key: &Bytes| {
        // API V2 stores its raw keys in encoded form.
        let typed = TypedKey::from_bound(key);
        let key = typed.kind.stored(&typed.key);
        format!("`{}`", key::display(&key[..key.len().min(SHOWN_BYTES)]))
    };
    Ok(pairs.first().map(|(key, _)| format_key(key)))
}

fn format_grant(grant: &RoleBinding) -> String {
    RoleGrant::try_from(grant.clone()).map_or_else(|_| grant.name.clone(), |it| it.to_string())
}

fn table(entries: &[KeyspaceEntry]) -> Table {
    let mut table = Table::new(&["name", "id", "state", "created", "raw prefix", "txn prefix"]);
    for entry in entries {
        let [raw, transactional] = keyspace::prefixes(entry.id);
        table.push(vec![
            json!(entry.name),
            json!(entry.id),
            json!(entry.state().as_str_name().to_lowercase()),
            json!((entry.created_ms != 0).then(|| output::utc_time(entry.created_ms))),
            output::escaped(&raw),
            output::escaped(&transactional),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_id_follows_the_highest_and_then_fills_gaps() {
        let next = |ids: &mut dyn Iterator<Item = u32>| {
            next_id(&ids.map(|id| KeyspaceEntry { id, ..Default::default() }).collect::<Vec<_>>())
        };
        assert_eq!(next(&mut [0].into_iter()), Some(1));
        assert_eq!(next(&mut [0, 7].into_iter()), Some(8));
        assert_eq!(next(&mut [0, 1, MAX_ID].into_iter()), Some(2));
        assert_eq!(next(&mut (0..=MAX_ID)), None);
    }
}
