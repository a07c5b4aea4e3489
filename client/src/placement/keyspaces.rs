//! Named keyspaces of API V2: for administrators and backups.

use std::time::Duration;

use quorate_proto::wire::placement::keyspaces_client::KeyspacesClient;
use quorate_proto::wire::placement::{
    KeyspaceChange, KeyspaceChangeResponse, KeyspaceEntry, ListKeyspacesRequest,
};

use super::PlacementClient;
use super::calls::DECODE_BYTES;
use crate::base::error::Result;

/// Timeout of one attempt at a keyspace change, during which placement waits for the stores to
/// revoke the keyspace's role grants.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

impl PlacementClient {
    /// Returns all keyspaces in id order, including the tombstones of removed ones.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn keyspaces(&self) -> Result<Vec<KeyspaceEntry>> {
        let call = |channel| async move {
            let mut client = KeyspacesClient::new(channel).max_decoding_message_size(DECODE_BYTES);
            client.list(ListKeyspacesRequest {}).await
        };
        Ok(self.core.call("keyspaces", self.deadline(), call).await?.keyspaces)
    }

    /// Creates a keyspace, or records a step of its removal. Neither reads nor deletes any key.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// [`Error::Refused`](crate::Error::Refused) if the name or the id is
    /// invalid or taken.
    pub async fn change_keyspace(&self, change: &KeyspaceChange) -> Result<KeyspaceChangeResponse> {
        let call =
            |channel, request| async move { KeyspacesClient::new(channel).change(request).await };
        self.change_with_timeout("change_keyspace", CHANGE_TIMEOUT, change.clone(), call).await
    }
}
