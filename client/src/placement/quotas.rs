//! Size limits for prefixes.

use std::time::Duration;

use prost::Message;
use quorate_proto::wire::placement::quotas_client::QuotasClient;
use quorate_proto::wire::placement::{self as public, ListQuotasRequest, QuotaChange, QuotaUsage};

use super::PlacementClient;
use super::history::empty_if_older;
use crate::base::error::Result;

/// Timeout of one attempt at a change, during which placement waits for the stores.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

impl PlacementClient {
    /// Returns the quotas and their usage. Without the role `monitor`, returns only those whose keys
    /// the caller may read.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn quotas(&self) -> Result<Vec<public::QuotaUsage>> {
        Ok(self.quota_usage().await?.iter().map(convert).collect())
    }

    /// Like [`Self::quotas`], with all fields of the response.
    ///
    /// # Errors
    /// As [`Self::join`].
    #[doc(hidden)]
    pub async fn quota_usage(&self) -> Result<Vec<QuotaUsage>> {
        let call = |channel| async move {
            QuotasClient::new(channel).list(ListQuotasRequest {}).await.or_else(empty_if_older)
        };
        Ok(self.core.call("quotas", self.deadline(), call).await?.quotas)
    }

    /// Sets or removes a quota, and returns all of them. Needs the role `admin`. From
    /// `cluster_version` 19, the limit applies to the newest versions of the keys that exist, so
    /// `used_bytes`, which includes old versions, can exceed it.
    ///
    /// # Errors
    /// As [`Self::change_settings`]. Rejected if `cluster_version` is below 18.
    pub async fn change_quota(
        &self,
        change: &public::QuotaChange,
    ) -> Result<Vec<public::QuotaUsage>> {
        Ok(self.update_quota(&convert(change)).await?.iter().map(convert).collect())
    }

    /// Like [`Self::change_quota`], with all fields of the request and the response.
    ///
    /// # Errors
    /// As [`Self::change_quota`].
    #[doc(hidden)]
    pub async fn update_quota(&self, change: &QuotaChange) -> Result<Vec<QuotaUsage>> {
        let call =
            |channel, request| async move { QuotasClient::new(channel).change(request).await };
        let changed =
            self.change_with_timeout("change_quota", CHANGE_TIMEOUT, change.clone(), call);
        Ok(changed.await?.quotas)
    }
}

/// Converts between the public and the full type of a message.
fn convert<To: Message + Default>(from: &impl Message) -> To {
    quorate_proto::transcode(from).expect("both types are the same protobuf message")
}
