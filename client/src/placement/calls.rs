//! Calls that stores and administrators make to placement.

use std::time::Instant;

use futures::Stream;
use quorate_proto::metadata::MAX_WAIT_MS;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::placement_client::PlacementClient as Wire;
use quorate_proto::{Region, RegionId, StoreId};
use tonic::Streaming;

use super::PlacementClient;
use super::leader_link::until_retired;
use crate::{
    base::error::{Error, Result},
    connection::link::Link,
};

/// Maximum response size.
pub(super) const DECODE_BYTES: usize = 32 * 1024 * 1024;

impl PlacementClient {
    /// Registers a store with placement.
    ///
    /// # Errors
    /// [`Error::Refused`] with placement's message (wrong cluster, duplicate store id…);
    /// [`Error::Unavailable`] if no leader responds within the deadline.
    pub async fn join(&self, request: wire::JoinRequest) -> Result<wire::JoinResponse> {
        let call = |channel| {
            let request = request.clone();
            async move { admin(channel).join(request).await }
        };
        self.core.call("join", self.deadline(), call).await
    }

    /// Opens a store's heartbeat stream, which sends reports and receives placement's scheduling
    /// commands (`StoreOrders`). Makes **one attempt** at the current leader, because a stream
    /// cannot be replayed. If the call or the stream fails, back off and call again with a new
    /// stream; the leader is rediscovered automatically.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn heartbeat(
        &self,
        reports: impl Stream<Item = wire::StoreReport> + Send + 'static,
    ) -> Result<Streaming<wire::StoreOrders>> {
        let call = |channel| async move {
            let reports = until_retired(&channel, reports);
            admin(channel).heartbeat(reports).await
        };
        self.core.call_once("heartbeat", call).await
    }

    /// Reports a process's ongoing problems, such as a full or stalled disk. Not retried, because
    /// reports are periodic.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn report_conditions(&self, report: wire::ConditionReport) -> Result<()> {
        let call = |channel| async move {
            wire::conditions_client::ConditionsClient::new(channel).report(report).await
        };
        self.core.call_once("report_conditions", call).await.map(drop)
    }

    /// Reports the disk latency that a store has measured. Not retried, because reports are
    /// periodic.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn report_disk_latency(&self, report: wire::DiskLatencyReport) -> Result<()> {
        let call = |channel| async move {
            wire::disk_latency_client::DiskLatencyClient::new(channel).report(report).await
        };
        self.core.call_once("report_disk_latency", call).await.map(drop)
    }

    /// Reports that a client's connection to placement belongs to a raw API V1 client, which needs
    /// unencoded region boundaries instead of memcomparable ones. Called by stores, and not
    /// retried.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn report_raw_client(&self, report: wire::RawClientReport) -> Result<()> {
        let call = |channel| async move {
            wire::routes_client::RoutesClient::new(channel).report_raw_client(report).await
        };
        self.core.call_once("report_raw_client", call).await.map(drop)
    }

    /// Allocates ids for the new regions of a split.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn ask_split(
        &self,
        request: wire::AskSplitRequest,
    ) -> Result<wire::AskSplitResponse> {
        let call = |channel| {
            let request = request.clone();
            async move { admin(channel).ask_split(request).await }
        };
        self.core.call("ask_split", self.deadline(), call).await
    }

    /// Reports a lock wait and returns the wait-for path from the lock holder to the waiter, which
    /// is empty if no deadlock is detected. Not retried, because a transaction that still waits
    /// calls again.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn detect_deadlock(&self, wait: wire::LockWait) -> Result<Vec<wire::LockWait>> {
        let request = wire::DetectDeadlockRequest { cluster_id: 0, wait: Some(wait) };
        let call = |channel| async move { admin(channel).detect_deadlock(request).await };
        Ok(self.core.call_once("detect_deadlock", call).await?.way)
    }

    /// Lists the transactions that are waiting for another transaction's lock. Very short waits are
    /// not included.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn lock_waits(&self) -> Result<Vec<wire::LockWait>> {
        let call = |channel| {
            let request = wire::DetectDeadlockRequest { cluster_id: 0, wait: None };
            async move { admin(channel).detect_deadlock(request).await }
        };
        Ok(self.core.call("lock_waits", self.deadline(), call).await?.way)
    }

    /// Returns a summary of the cluster's state.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn status(&self) -> Result<wire::StatusResponse> {
        let deadline = self.deadline();
        let call = |channel| async move {
            admin(channel).status(status_request(wire::StatusRequest {}, deadline)).await
        };
        self.core.call("status", deadline, call).await
    }

    /// Splits regions at the given keys, or one region in half. Returns the resulting regions.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn split_region(&self, request: wire::SplitRegionRequest) -> Result<Vec<Region>> {
        let call = |channel, request| async move { admin(channel).split_region(request).await };
        // Placement responds only after the split has finished.
        let timeout = self.core.options().deadline;
        let response = self.change_with_timeout("split_region", timeout, request, call).await?;
        let parsed: Result<Vec<Region>, _> =
            response.regions.into_iter().map(Region::try_from).collect();
        parsed.map_err(|invalid| Error::Refused {
            operation: "split_region",
            reason: format!("placement sent an invalid region: {invalid}"),
        })
    }

    /// Requests a transfer of the leadership of `region` to its peer on store `to`.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn transfer_leader(&self, region: RegionId, to: StoreId) -> Result<()> {
        let request = wire::TransferLeaderRequest { region_id: region.0, to_store: to.0 };
        let call = |channel, request| async move { admin(channel).transfer_leader(request).await };
        // Placement responds only after the transfer has finished.
        let timeout = self.core.options().deadline;
        self.change_with_timeout("transfer_leader", timeout, request, call).await.map(|_| ())
    }

    /// Transfers placement's leadership to `to_member`, or to any other member if that is 0.
    /// Returns the new leader's id.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    pub async fn transfer_placement_leader(&self, to_member: u64) -> Result<u64> {
        let request = wire::TransferPlacementLeaderRequest { to_member };
        let call = |channel, request| async move {
            admin(channel).transfer_placement_leader(request).await
        };
        // Placement responds only after the transfer has finished.
        let timeout = self.core.options().deadline;
        let response =
            self.change_with_timeout("transfer_placement_leader", timeout, request, call).await?;
        Ok(response.leader)
    }
}

fn admin(channel: Link) -> Wire<Link> {
    Wire::new(channel).max_decoding_message_size(DECODE_BYTES)
}

/// Returns a status request that may wait for unresponsive members for half of the time left.
pub(super) fn status_request<M>(message: M, deadline: Instant) -> tonic::Request<M> {
    let max_wait = deadline.saturating_duration_since(Instant::now()) / 2;
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(MAX_WAIT_MS, (max_wait.as_millis() as u64).into());
    request
}
