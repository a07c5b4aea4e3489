//! Who may do what: for administrators.

use std::time::Duration;

use quorate_proto::wire::access::{
    RoleChange, RolesRequest, RolesResponse, access_client::AccessClient,
};

use super::PlacementClient;
use crate::Result;

/// Placement waits for the stores before it answers a change.
const CHANGE: Duration = Duration::from_secs(8);

impl PlacementClient {
    /// All grants.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn roles(&self) -> Result<RolesResponse> {
        let call = |channel| async move { AccessClient::new(channel).roles(RolesRequest {}).await };
        self.core.call("roles", self.deadline(), call).await
    }

    /// Grants and revokes, all or nothing.
    ///
    /// # Errors
    /// As [`Self::join`]; refused where no administrator would be left, or TLS is not required.
    pub async fn change_roles(&self, change: &RoleChange) -> Result<RolesResponse> {
        let call =
            |channel| async move { AccessClient::new(channel).change_roles(change.clone()).await };
        self.core.call_patiently("change_roles", CHANGE, self.deadline(), call).await
    }
}
