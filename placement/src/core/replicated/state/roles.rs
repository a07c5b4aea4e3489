//! The replicated access control rules.

use std::sync::Arc;

use quorate_engine::WriteBatch;
use quorate_proto::access::AccessRules;
use quorate_wire::access::RoleChange;

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

impl ClusterState {
    /// Returns the access rules, or `None` if this member has not yet received the cluster's state.
    pub fn roles(&self) -> Option<&Arc<AccessRules>> {
        self.cluster.map(|_| &self.roles)
    }

    /// Applies a role change. It is validated here, in log order, so that two administrators cannot
    /// concurrently remove each other.
    pub(super) fn change_roles(
        &mut self,
        change: &RoleChange,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        match self.roles.changed(change) {
            Ok(rules) => {
                StoredRecord::Roles(rules.clone()).put(batch);
                self.roles = Arc::new(rules);
                CommandOutcome::Done
            }
            Err(message) => CommandOutcome::Refused(message),
        }
    }
}
