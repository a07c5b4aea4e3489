//! Keyspaces in the replicated state.

use quorate_engine::WriteBatch;
use quorate_proto::keyspace;
use quorate_proto::wire::access::{RoleBindings, RoleChange};
use quorate_proto::wire::placement::KeyspaceChange;
use quorate_proto::wire::placement::keyspace_entry::State;

use super::ClusterState;
use crate::core::cluster::keyspaces::KeyspaceRegistry;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns the keyspaces.
    pub fn keyspaces(&self) -> &KeyspaceRegistry {
        &self.keyspaces
    }

    /// Applies a keyspace change. Starting or completing a removal also revokes the keyspace's
    /// role grants and removes its quotas, in the same write batch.
    pub(super) fn change_keyspace(
        &mut self,
        change: &KeyspaceChange,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        let entry = match self.keyspaces.validate_change(change) {
            Ok(entry) => entry,
            Err(reason) => return CommandOutcome::Refused(reason),
        };
        StoredRecord::Keyspace(entry.clone()).put(batch);
        self.keyspaces.insert(entry);
        if change.state() != State::Enabled {
            self.remove_quotas_of(change.id, change.at_ms, batch);
        }
        let mut revoke = RoleBindings::from(self.roles.as_ref()).bindings;
        revoke.retain(|grant| keyspace::id_of(&grant.prefix) == Some(change.id));
        if change.state() == State::Enabled || revoke.is_empty() {
            return CommandOutcome::Done;
        }
        // This cannot be refused for removing the last administrator, because an administrator's
        // grant is never limited to a keyspace.
        self.change_roles(&RoleChange { revoke, at_ms: change.at_ms, ..Default::default() }, batch)
    }
}
