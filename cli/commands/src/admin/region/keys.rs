//! The keys that `region` commands take: the flags that name their kind, and a note if the keys
//! there are of another kind.

use bytes::Bytes;
use quorate_client::PlacementClient;
use quorate_proto::keys::{KeyKind, Scope, TypedKey};
use quorate_proto::{Region, key};

use crate::bounds::{keyspace_kind, keyspace_names, no_keyspace};
use crate::exit::{CliFailure, CliResult};
use crate::kv::KindArgs;
use crate::kv::other_kinds::{has_other_kind, ignored, is_nearer, look_with_client};
use crate::kv::wrong_kind::only_transactional;
use crate::output;

/// Maximum number of a command's keys near which other kinds are looked for.
const MAX_PROBED_KEYS: usize = 8;
/// Maximum number of keyspaces in which they are looked for.
const MAX_PROBED_KEYSPACES: usize = 8;

/// The flags that name the kind of a command's keys.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KindFlags {
    /// Use transactional keys instead of raw keys
    #[arg(long)]
    txn: bool,
    /// Use raw keys (the default), and look for no others near them
    #[arg(long, conflicts_with_all = ["txn", "etcd"])]
    raw_keys: bool,
    /// Use the keys of etcd's API
    #[arg(long, conflicts_with_all = ["txn", "keyspace"])]
    etcd: bool,
    /// Use the raw keys of this keyspace (a name or an id), or with --txn its transactional keys
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
}

impl KindFlags {
    /// Returns the kind, or `None` if no flag is given.
    pub(super) async fn resolve(&self, placement: &PlacementClient) -> CliResult<Option<KeyKind>> {
        Ok(match &self.keyspace {
            Some(name) => Some(keyspace_kind(placement, name, self.txn).await?),
            None if self.etcd => Some(KeyKind::Etcd),
            None => self.txn.then_some(KeyKind::Transactional),
        })
    }
}

/// Refuses to split within a keyspace that does not exist. Its start is allowed, because that ends
/// the keyspace before it.
pub(super) async fn check_keyspace(
    placement: &PlacementClient,
    kind: KeyKind,
    keys: &[Bytes],
) -> CliResult {
    if let Some(id @ 1..) = kind.keyspace()
        && keys.iter().any(|key| !key.is_empty())
        && !keyspace_names(placement).await?.contains_key(&id)
    {
        return Err(no_keyspace(&id.to_string()));
    }
    Ok(())
}

/// Returns the bound of a region that starts at `key`. Placement checks raw keys itself.
pub(super) fn split_bound(kind: KeyKind, key: &[u8]) -> CliResult<Bytes> {
    let limit = kind.max_split_key_bytes();
    if kind != KeyKind::Raw && key.len() > limit {
        return Err(CliFailure::error(format!(
            "a split key of {} bytes is over the limit of {limit} for this kind: split at a prefix \
             of it",
            key.len()
        )));
    }
    // Placement refuses the empty bound, as there are no keys below it.
    Ok(if kind.stored(key).is_empty() { Bytes::new() } else { kind.bound(key) })
}

/// Says if the keys near any of `keys` are not of the kind `used`, which `flags` have selected.
pub(super) async fn note_other_kinds(
    placement: &PlacementClient,
    flags: &KindFlags,
    used: KeyKind,
    keys: &[Bytes],
) {
    // A raw key that is an encoded bound already names the kind that it encodes.
    let is_literal =
        |key: &&Bytes| used != KeyKind::Raw || TypedKey::from_bound(key).kind == KeyKind::Raw;
    let keys: Vec<&Bytes> = keys.iter().filter(|key| !key.is_empty()).filter(is_literal).collect();
    if keys.is_empty() || flags.raw_keys {
        return;
    }
    look_with_client(placement, |client| async move {
        let mut names = keyspace_names(placement).await?;
        let own = used.keyspace().and_then(|id| names.remove_entry(&id));
        let keyspaces = own.into_iter().chain(names).take(MAX_PROBED_KEYSPACES);
        let scopes = [(Scope::Plain, String::new()), (Scope::Etcd, String::new())];
        let keyspaces = keyspaces.map(|(id, name)| (Scope::Keyspace(id), name));
        for (scope, name) in scopes.into_iter().chain(keyspaces) {
            for other in scope.kinds().into_iter().filter(|other| *other != used) {
                for key in keys.iter().step_by(keys.len().div_ceil(MAX_PROBED_KEYS)) {
                    if is_nearer(&client, other, used, key).await? {
                        output::note(&advice(other, &name, key));
                        break;
                    }
                }
            }
        }
        Ok(())
    })
    .await;
}

/// Says if a region has keys of the kind that an export has ignored.
///
/// # Errors
/// The export names no kind and `is_empty`, and the region has transactional keys.
pub(super) async fn check_export(
    placement: &PlacementClient,
    keys: KindArgs,
    region: &Region,
    is_empty: bool,
) -> CliResult {
    let other = keys.kind().other();
    let range = KeyKind::from(other).keys_in(&region.range);
    let Some(range) = range.filter(|_| !keys.names_raw()) else { return Ok(()) };
    let mut has_other = false;
    let found = &mut has_other;
    look_with_client(placement, |client| async move {
        *found = has_other_kind(&client, keys.kind(), &range).await?;
        Ok(())
    })
    .await;
    let name = region.id.to_string();
    if has_other && is_empty && keys.named().is_none() {
        return Err(only_transactional(&name, &[]));
    }
    if has_other {
        output::note(&ignored(&name, other));
    }
    Ok(())
}

fn advice(kind: KeyKind, keyspace: &str, key: &[u8]) -> String {
    let (keys, flags) = match kind {
        KeyKind::Raw => ("raw keys", "no flag for the kind".to_owned()),
        KeyKind::Transactional => ("transactional keys", "--txn".to_owned()),
        KeyKind::Etcd => ("etcd keys", "--etcd".to_owned()),
        KeyKind::KeyspaceRaw(_) => ("raw keys of a keyspace", format!("--keyspace {keyspace}")),
        KeyKind::KeyspaceTransactional(_) => {
            ("transactional keys of a keyspace", format!("--keyspace {keyspace} --txn"))
        }
    };
    format!("note: there are {keys} near {}: select them with {flags}", key::display(key))
}
