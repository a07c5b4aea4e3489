//! Size limits for prefixes.

use std::time::Duration;

use quorate_proto::wire::placement::quotas_client::QuotasClient;
use quorate_proto::wire::placement::{ListQuotasRequest, QuotaChange, QuotaUsage};

use super::PlacementClient;
use crate::base::error::Result;

/// Timeout of one attempt at a change, during which placement waits for the stores.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

impl PlacementClient {
    /// Returns the quotas and their usage. Without the role `monitor`, returns only those whose keys
    /// the caller may read.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn quotas(&self) -> Result<Vec<QuotaUsage>> {
        let call =
            |channel| async move { QuotasClient::new(channel).list(ListQuotasRequest {}).await };
        Ok(self.core.call("quotas", self.deadline(), call).await?.quotas)
    }

    /// Sets or removes a quota, and returns all of them. Needs the role `admin`. Unless it counts
    /// old versions, the limit applies to the newest versions of the keys that exist, so
    /// `used_bytes`, which includes old versions, can exceed it.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn change_quota(&self, change: &QuotaChange) -> Result<Vec<QuotaUsage>> {
        let call =
            |channel, request| async move { QuotasClient::new(channel).change(request).await };
        let changed =
            self.change_with_timeout("change_quota", CHANGE_TIMEOUT, change.clone(), call);
        Ok(changed.await?.quotas)
    }
}
