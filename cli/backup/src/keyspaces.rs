//! Backs up and restores keyspace names and ids. A keyspace's keys are backed up like all others.

use quorate_client::Client;
use quorate_proto::Tso;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{KeyspaceChange, KeyspaceEntry};
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, BackupResult};

/// A keyspace in a manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedKeyspace {
    id: u32,
    name: String,
}

impl SavedKeyspace {
    /// Returns the change that creates the keyspace.
    pub(crate) fn creation(&self) -> KeyspaceChange {
        let name = self.name.clone();
        KeyspaceChange { id: self.id, name, state: State::Enabled.into(), at_ms: 0 }
    }
}

/// Returns the keyspaces that a backup records: the enabled ones, without the default keyspace.
pub(crate) async fn read(client: &Client) -> BackupResult<Vec<SavedKeyspace>> {
    let all = client.placement().keyspaces().await?.into_iter();
    let named = all.filter(|entry| entry.id != 0 && entry.state() == State::Enabled);
    Ok(named.map(|entry| SavedKeyspace { id: entry.id, name: entry.name }).collect())
}

/// Returns the keyspaces that a segment (a file of the change log) records: those that
/// existed after `since`, without the default keyspace.
pub(crate) async fn read_since(client: &Client, since: Tso) -> BackupResult<Vec<KeyspaceEntry>> {
    let mut all = client.placement().keyspaces().await?;
    all.retain(|entry| entry.id != 0 && !is_removed_by(entry, since));
    Ok(all)
}

/// Returns those of a segment's keyspaces that existed at the time `at`.
pub(crate) fn existing_at(logged: Vec<KeyspaceEntry>, at: Tso) -> Vec<SavedKeyspace> {
    let exists =
        |entry: &KeyspaceEntry| entry.created_ms <= at.physical_ms() && !is_removed_by(entry, at);
    logged
        .into_iter()
        .filter(exists)
        .map(|entry| SavedKeyspace { id: entry.id, name: entry.name })
        .collect()
}

fn is_removed_by(entry: &KeyspaceEntry, at: Tso) -> bool {
    entry.state() != State::Enabled && entry.state_changed_ms <= at.physical_ms()
}

/// Fails if the name or id of a saved keyspace conflicts with a keyspace of the target cluster.
/// Changes nothing.
pub(crate) async fn check(client: &Client, saved: &[SavedKeyspace]) -> BackupResult {
    if saved.is_empty() {
        return Ok(());
    }
    for existing in client.placement().keyspaces().await? {
        let conflicts = |it: &&SavedKeyspace| match (it.id == existing.id, it.name == existing.name)
        {
            (true, true) => existing.state() == State::Removing,
            (true, false) => true,
            (false, true) => existing.state() != State::Removed,
            (false, false) => false,
        };
        if let Some(SavedKeyspace { id, name }) = saved.iter().find(conflicts) {
            return Err(BackupError::new(format!(
                "the backup has the keyspace {name:?} with id {id}, and this cluster has {:?} with \
                 id {} ({}): restore into a new cluster, or use --into-prefix",
                existing.name,
                existing.id,
                existing.state().as_str_name().to_lowercase()
            )));
        }
    }
    Ok(())
}

/// Creates the saved keyspaces. Safe to repeat.
pub(crate) async fn create(client: &Client, saved: &[SavedKeyspace]) -> BackupResult {
    for keyspace in saved {
        client.placement().change_keyspace(&keyspace.creation()).await?;
    }
    Ok(())
}
