//! Administration of role-based access control.

use std::time::Duration;

use quorate_proto::wire::access::{
    RoleChange, RolesRequest, RolesResponse, access_client::AccessClient,
};

use super::PlacementClient;
use crate::base::error::Result;

/// Timeout of one attempt at a role change. Placement waits for the stores to apply the change
/// before it responds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

impl PlacementClient {
    /// Returns all role grants.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn roles(&self) -> Result<RolesResponse> {
        let call = |channel| async move { AccessClient::new(channel).roles(RolesRequest {}).await };
        self.core.call("roles", self.deadline(), call).await
    }

    /// Atomically grants and revokes roles.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if no administrator would remain, or if the cluster does not
    /// require TLS.
    pub async fn change_roles(&self, change: &RoleChange) -> Result<RolesResponse> {
        let call = |channel, request| async move {
            AccessClient::new(channel).change_roles(request).await
        };
        self.change_with_timeout("change_roles", CHANGE_TIMEOUT, change.clone(), call).await
    }
}
