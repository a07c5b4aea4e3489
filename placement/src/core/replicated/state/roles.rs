//! The replicated access control rules.

use std::sync::Arc;

use quorate_engine::WriteBatch;
use quorate_proto::access::AccessRules;
use quorate_proto::keyspace;
use quorate_proto::wire::access::RoleChange;
use quorate_proto::wire::placement::keyspace_entry::State;

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns the access rules, or `None` if this member has not yet received the cluster's state.
    pub fn roles(&self) -> Option<&Arc<AccessRules>> {
        self.cluster.map(|_| &self.roles)
    }

    /// Returns the access rules that `change` would result in, or the reason to refuse it.
    pub(crate) fn roles_after(&self, change: &RoleChange) -> Result<AccessRules, String> {
        let ids = change.grant.iter().filter_map(|grant| keyspace::id_of(&grant.prefix));
        let mut keyspaces = ids.filter_map(|id| self.keyspaces.get(id));
        if !self.accepts_grants_in_removed_keyspaces()
            && let Some(removed) = keyspaces.find(|it| it.state() != State::Enabled)
        {
            return Err(format!("the keyspace {} is removed or being removed", removed.name));
        }
        let rules = self.roles.changed(change)?;
        if rules.is_empty() && !self.passwords.passwords.is_empty() {
            return Err("passwords need roles; first remove those that `quorate password list` \
                        shows, with `quorate password remove NAME`"
                .to_owned());
        }
        Ok(rules)
    }

    /// Applies a role change. It is validated here, in log order, so that two administrators cannot
    /// concurrently remove each other, and no grant outlives its keyspace.
    pub(super) fn change_roles(
        &mut self,
        change: &RoleChange,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        match self.roles_after(change) {
            Ok(rules) => {
                StoredRecord::Roles(rules.clone()).put(batch);
                self.roles = Arc::new(rules);
                CommandOutcome::Done
            }
            Err(message) => CommandOutcome::Refused(message),
        }
    }
}
