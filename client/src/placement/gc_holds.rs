//! Administration of GC holds, which [`PlacementClient::hold_safe_point`] sets.

use quorate_proto::wire::placement::gc_holds_client::GcHoldsClient;
use quorate_proto::wire::placement::{GcHoldEntry, ListGcHoldsRequest, RemoveGcHoldRequest};

use super::PlacementClient;
use crate::base::error::Result;

impl PlacementClient {
    /// Returns the unexpired GC holds, oldest safe point first. Needs the role `monitor`.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn gc_holds(&self) -> Result<Vec<GcHoldEntry>> {
        let call =
            |channel| async move { GcHoldsClient::new(channel).list(ListGcHoldsRequest {}).await };
        Ok(self.core.call("gc_holds", self.deadline(), call).await?.holds)
    }

    /// Removes a GC hold, if it exists. Needs the role `admin`.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn remove_gc_hold(&self, name: &str) -> Result<()> {
        let request = RemoveGcHoldRequest { name: name.to_owned() };
        let call =
            |channel, request| async move { GcHoldsClient::new(channel).remove(request).await };
        self.change("remove_gc_hold", request, call).await.map(drop)
    }
}
