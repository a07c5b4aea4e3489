//! Administration of the passwords of etcd's clients.

use quorate_proto::wire::access::passwords_client::PasswordsClient;
use quorate_proto::wire::access::{Password, PasswordChange, PasswordList, PasswordsRequest};

use super::PlacementClient;
use crate::base::error::Result;

impl PlacementClient {
    /// Returns the names that have passwords, unless their revision is still `known_revision`. Pass 0
    /// to get them in any case. Needs the role `admin`.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn passwords(&self, known_revision: u64) -> Result<PasswordList> {
        let call = |channel| async move {
            let request = PasswordsRequest { known_revision };
            PasswordsClient::new(channel).list(request).await
        };
        self.core.call("passwords", self.deadline(), call).await
    }

    /// Sets a password, or removes it if `password` has no hash. Needs the role `admin`.
    ///
    /// # Errors
    /// As [`Self::change_settings`]. Rejected if the cluster has no roles.
    pub async fn change_password(&self, password: &Password) -> Result<PasswordList> {
        let change = PasswordChange { password: Some(password.clone()) };
        let call =
            |channel, request| async move { PasswordsClient::new(channel).change(request).await };
        self.change("change_password", change, call).await
    }
}
