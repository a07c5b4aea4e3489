//! Administrative calls to placement: inspection, scheduling and membership changes. The error of a
//! rejected change names the rule that it violates.
//!
//! The calls take and return protobuf messages, and leave presentation to the caller.

use quorate_proto::{
    RegionId,
    wire::placement::{self as wire, admin_client::AdminClient},
};
use tonic::Streaming;

use super::{PlacementClient, calls::DECODE_BYTES};
use crate::{base::error::Result, connection::link::Link};

impl PlacementClient {
    /// Explains a region's state: its replicas, running operators and recent scheduling decisions.
    ///
    /// # Errors
    /// As [`Self::join`]; [`Error::Refused`](crate::Error::Refused) if there is no such region.
    pub async fn explain_region(&self, region: RegionId) -> Result<wire::ExplainRegionResponse> {
        let request = wire::ExplainRegionRequest { region_id: region.0 };
        let call = |channel| async move { admin(channel).explain_region(request).await };
        self.core.call("explain_region", self.deadline(), call).await
    }

    /// Returns one page of regions, filtered and sorted, with their state and traffic.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn list_regions(
        &self,
        request: wire::ListRegionsRequest,
    ) -> Result<wire::ListRegionsResponse> {
        let call = |channel| {
            let request = request.clone();
            async move { admin(channel).list_regions(request).await }
        };
        self.core.call("list_regions", self.deadline(), call).await
    }

    /// Returns the read and write traffic by key for the last complete window of a few seconds, if
    /// that window began after `after_ms`.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn traffic(&self, after_ms: u64) -> Result<Option<wire::TrafficSample>> {
        let request = wire::TrafficRequest { after_ms };
        let call = |channel| async move { admin(channel).traffic(request).await };
        Ok(self.core.call("traffic", self.deadline(), call).await?.sample)
    }

    /// Returns the running operators, and recently ended ones if `ended` is true. `operator`
    /// selects one by id, and 0 selects all.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn operators(&self, operator: u64, ended: bool) -> Result<Vec<wire::OperatorStatus>> {
        let request = wire::OperatorsRequest { operator_id: operator, ended };
        let call = |channel| async move { admin(channel).operators(request).await };
        Ok(self.core.call("operators", self.deadline(), call).await?.operators)
    }

    /// Cancels an operator. Its completed steps are not undone.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if the operator has ended or must run to completion.
    pub async fn cancel_operator(&self, operator: u64) -> Result<()> {
        let request = wire::CancelOperatorRequest { operator_id: operator };
        let call = |channel, request| async move { admin(channel).cancel_operator(request).await };
        self.change("cancel_operator", request, call).await.map(|_| ())
    }

    /// Returns the checkers and schedulers with their latest activity.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn schedulers(&self) -> Result<Vec<wire::SchedulerStatus>> {
        let request = wire::SchedulersRequest {};
        let call = |channel| async move { admin(channel).schedulers(request).await };
        Ok(self.core.call("schedulers", self.deadline(), call).await?.schedulers)
    }

    /// Pauses or resumes a scheduler.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if no scheduler has that name.
    pub async fn set_scheduler(&self, name: &str, paused: bool) -> Result<()> {
        let request = wire::SetSchedulerRequest { name: name.to_owned(), paused };
        let call = |channel, request| async move { admin(channel).set_scheduler(request).await };
        self.change("set_scheduler", request, call).await.map(|_| ())
    }

    /// Returns the lifecycle state (such as joining, syncing or ready) of the replicas in a
    /// membership change, and of all placement members.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn lifecycles(
        &self,
        request: wire::MembersRequest,
    ) -> Result<Vec<wire::MemberLifecycle>> {
        let call = |channel| async move { admin(channel).members(request).await };
        Ok(self.core.call("members", self.deadline(), call).await?.members)
    }

    /// Previews a member change without applying it. Returns the members that would also be removed
    /// or demoted, because voters leave in pairs to keep their number odd.
    ///
    /// # Errors
    /// As [`Self::join`]. Rejected if the change violates a membership rule.
    pub async fn preview_member_change(
        &self,
        request: wire::ChangeMemberRequest,
    ) -> Result<Vec<u64>> {
        let call = |channel| {
            let request = wire::ChangeMemberRequest { preview: true, ..request };
            async move { admin(channel).change_member(request).await }
        };
        Ok(self.core.call("change member", self.deadline(), call).await?.partner_ids)
    }

    /// Requests a change to a Raft group member, such as its promotion or removal. Returns the id
    /// of the operator that performs it, or 0 if none is needed.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if the change violates a membership rule.
    pub async fn change_member(&self, request: wire::ChangeMemberRequest) -> Result<u64> {
        let call = |channel, request| async move { admin(channel).change_member(request).await };
        Ok(self.change("change_member", request, call).await?.operator_id)
    }

    /// Has placement remove the learners of unknown purpose that no rule needs, from one store or
    /// from all. Returns their number. Each is removed once its region's voters are healthy.
    ///
    /// # Errors
    /// As [`Self::change_settings`]. Rejected if the store is unknown.
    pub async fn prune_learners(&self, store: Option<quorate_proto::StoreId>) -> Result<u64> {
        let request = wire::PruneLearnersRequest { store_id: store.map_or(0, |store| store.0) };
        let call = |channel, request| async move { admin(channel).prune_learners(request).await };
        Ok(self.change("prune_learners", request, call).await?.learners)
    }

    /// Adds, removes or moves a replica of a region. Returns the operator's id.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if the change violates a placement rule.
    pub async fn change_replica(&self, request: wire::ChangeReplicaRequest) -> Result<u64> {
        let call = |channel, request| async move { admin(channel).change_replica(request).await };
        Ok(self.change("change_replica", request, call).await?.operator_id)
    }

    /// Merges a region into the neighbour `into`, or into the most suitable one if that is `None`.
    /// Returns the ids of the operator and of the target region.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if the merge violates a placement rule.
    pub async fn merge_region(
        &self,
        source: RegionId,
        into: Option<RegionId>,
    ) -> Result<(u64, RegionId)> {
        let (source_id, target_id) = (source.0, into.map_or(0, |into| into.0));
        let request = wire::MergeRegionRequest { source_id, target_id };
        let call = |channel, request| async move { admin(channel).merge_region(request).await };
        let response = self.change("merge_region", request, call).await?;
        Ok((response.operator_id, RegionId(response.target_id)))
    }

    /// Starts removing a store from the cluster, or cancels an unfinished removal. Returns the
    /// number of replicas that must move.
    ///
    /// # Errors
    /// As [`Self::change_settings`].
    /// Rejected if the removal could never finish.
    pub async fn remove_store(&self, request: wire::RemoveStoreRequest) -> Result<u64> {
        let call = |channel, request| async move { admin(channel).remove_store(request).await };
        Ok(self.change("remove_store", request, call).await?.replicas)
    }

    /// Replaces a dead store with the one named in the request. Returns the number of replicas that
    /// must move, and those that cannot move to the new store, with the reasons.
    ///
    /// # Errors
    /// As [`Self::remove_store`].
    /// Rejected while the old store is alive or the new one is not up.
    pub async fn replace_store(
        &self,
        request: wire::RemoveStoreRequest,
    ) -> Result<wire::RemoveStoreResponse> {
        let call = |channel, request| async move { admin(channel).remove_store(request).await };
        self.change("replace_store", request, call).await
    }

    /// Streams the retained events, followed by new ones if requested. The stream ends when the
    /// leader changes; call again with `after` set to the last event received.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn events(&self, request: wire::EventsRequest) -> Result<Streaming<wire::Event>> {
        let call = |channel| async move { admin(channel).events(request).await };
        self.core.call("events", self.deadline(), call).await
    }

    /// Returns the cluster settings that can be changed at runtime.
    ///
    /// # Errors
    /// As [`Self::join`].
    pub async fn settings(&self) -> Result<Vec<wire::Setting>> {
        let request = wire::SettingsRequest {};
        let call = |channel| async move { admin(channel).settings(request).await };
        Ok(self.core.call("settings", self.deadline(), call).await?.settings)
    }

    /// Atomically changes cluster settings, and returns all settings after the change.
    ///
    /// # Errors
    /// As [`Self::join`]. Rejected if a name is unknown or a value is invalid.
    /// [`Error::Undetermined`](crate::Error::Undetermined) if the change may have been applied or
    /// may still be. After any other error it was not applied, and it is never applied twice.
    pub async fn change_settings(
        &self,
        changes: Vec<(String, String)>,
    ) -> Result<Vec<wire::Setting>> {
        let settings: Vec<wire::Setting> = changes
            .into_iter()
            .map(|(name, value)| wire::Setting { name, value, ..wire::Setting::default() })
            .collect();
        let request = wire::ChangeSettingsRequest { settings };
        let call = |channel, request| async move { admin(channel).change_settings(request).await };
        Ok(self.change("change_settings", request, call).await?.settings)
    }
}

fn admin(channel: Link) -> AdminClient<Link> {
    AdminClient::new(channel).max_decoding_message_size(DECODE_BYTES)
}
