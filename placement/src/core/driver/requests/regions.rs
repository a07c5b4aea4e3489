//! Administrative requests about regions: splits, merges, transfers and replica changes.

use quorate_proto::{NodeId, Region, RegionId, StoreId};
use quorate_wire::placement as wire;

use super::RequestResult;
use super::group::action;
use super::{POLL_INTERVAL, explain};
use crate::core::changes::lifecycle::{MemberChange, ReplicaRole};
use crate::core::changes::operators::{SPLIT_TIMEOUT, TRANSFER_TIMEOUT};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::{MemberAction, PLACEMENT_GROUP};
use crate::core::scheduling::split::{self, SplitRefusal};

pub(super) fn region_of(id: u64) -> Result<RegionId, PlacementRefusal> {
    match id {
        0 => Err(PlacementRefusal::new(RefusalKind::InvalidArgument, "id is 0: name a region")),
        id => Ok(RegionId(id)),
    }
}

/// A request to split at the given keys, or to split one region in half by size. It completes once
/// the splits are reported.
#[derive(Clone, Debug)]
pub struct SplitRegions {
    request: wire::SplitRegionRequest,
    /// The region before it is halved, and the id of the operator that halves it.
    parent: Option<(Region, u64)>,
}

impl From<wire::SplitRegionRequest> for SplitRegions {
    fn from(request: wire::SplitRegionRequest) -> Self {
        Self { request, parent: None }
    }
}

impl SplitRegions {
    /// Starts the missing splits. Returns the regions that start at the keys, once the regions on
    /// both sides of every key have been reported.
    fn at_keys(
        &self,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let wanted = split::check_keys(&self.request.keys)?;
        let candidates = split::plan(ctx.leader.tree(), &wanted)?;
        if candidates.is_empty() {
            let tree = ctx.leader.tree();
            let regions = wanted.iter().map(|key| tree.left_neighbour(key).and(tree.find(key)));
            return Ok(regions.map(|info| Some(info?.region.clone())).collect());
        }
        for candidate in candidates {
            // A busy region is retried at the next evaluation.
            let _ = ctx.leader.split(candidate, ctx.at.now);
        }
        Ok(None)
    }

    /// Starts the split in half. Returns the resulting regions once they are reported.
    fn in_half(
        &mut self,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let region = RegionId(self.request.region_id);
        let Some((parent, operator)) = &self.parent else {
            let candidate = split::halve(ctx.leader.tree(), region)?;
            let known = ctx.leader.tree().get(region).ok_or(SplitRefusal::UnknownRegion(region))?;
            let parent = known.region.clone();
            let started = ctx.leader.operators().of(region).filter(|it| it.goal == candidate.goal);
            let operator = match started.map(|operator| operator.id) {
                Some(operator) => operator,
                None => ctx.leader.split(candidate, ctx.at.now)?,
            };
            self.parent = Some((parent, operator));
            return Ok(None);
        };
        // A store that finds no split key refuses at once, so fail without waiting.
        let ended = ctx.leader.operators().ended().rev().find(|it| it.operator.id == *operator);
        if let Some(ended) = ended.filter(|it| it.outcome.is_failure()) {
            let message = format!("{region} was not split in half ({})", ended.outcome);
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message));
        }
        let tree = ctx.leader.tree();
        let version = tree.get(region).map(|info| info.region.epoch.version);
        let parts = tree.overlapping(&parent.range).map(|info| info.region.clone());
        let parts: Vec<Region> = parts.collect();
        let is_split =
            version.is_none_or(|version| version > parent.epoch.version) && parts.len() > 1;
        Ok(is_split.then_some(parts))
    }
}

impl LeaderRequest for SplitRegions {
    type Response = wire::SplitRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let regions = match self.request.keys.is_empty() && self.request.region_id != 0 {
            true => self.in_half(ctx)?,
            false => self.at_keys(ctx)?,
        };
        match regions {
            Some(regions) => {
                let regions = regions.iter().map(Into::into).collect();
                Ok(RequestStep::Response(wire::SplitRegionResponse { regions }))
            }
            None if ctx.waited < SPLIT_TIMEOUT => Ok(RequestStep::Wait(POLL_INTERVAL)),
            None => Err(PlacementRefusal::new(
                RefusalKind::DeadlineExceeded,
                "not all of the splits were reported in time; those that started may still \
                 happen: check `quorate region list`, then try again",
            )),
        }
    }
}

/// A request to transfer a region's leadership. It completes once the new leader is reported.
#[derive(Clone, Debug)]
pub struct TransferRegionLeader {
    region: RegionId,
    to: StoreId,
    started: bool,
}

impl From<wire::TransferLeaderRequest> for TransferRegionLeader {
    fn from(request: wire::TransferLeaderRequest) -> Self {
        let (region, to) = (RegionId(request.region_id), StoreId(request.to_store));
        Self { region, to, started: false }
    }
}

impl LeaderRequest for TransferRegionLeader {
    type Response = wire::TransferLeaderResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let (region, to) = (self.region, self.to);
        let is_transferred = ctx.leader.tree().get(region).is_some_and(|info| {
            info.leader.is_some_and(|leader| leader.store == to) && info.leader_reported
        });
        if is_transferred {
            return Ok(RequestStep::Response(wire::TransferLeaderResponse {}));
        }
        if !self.started {
            ctx.leader.transfer(region, to, ctx.at.now)?;
            self.started = true;
        }
        if ctx.leader.operators().of(region).is_none() {
            let message = format!(
                "{region} changed before {to} became its leader; check the region and try again"
            );
            return Err(PlacementRefusal::new(RefusalKind::Superseded, message));
        }
        if ctx.waited >= TRANSFER_TIMEOUT + POLL_INTERVAL {
            let message = format!(
                "timed out waiting for {to} to become the leader of {region}; the transfer may \
                 still complete: check `quorate region list`"
            );
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, message));
        }
        Ok(RequestStep::Wait(POLL_INTERVAL))
    }
}

impl LeaderRequest for wire::ChangeReplicaRequest {
    type Response = wire::ChangeReplicaResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let region = region_of(self.region_id)?;
        let role = match self.analytics {
            true => ReplicaRole::PermanentLearner,
            false => ReplicaRole::Standard,
        };
        let change = match (self.add_store_id, self.remove_store_id) {
            (0, 0) => {
                let message = "name a store to add a replica on, one to remove it from, or both";
                return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
            }
            (to, 0) => MemberChange::Add { to: NodeId(to), role },
            (0, from) => MemberChange::Remove { from: NodeId(from) },
            (to, from) => MemberChange::Move { from: NodeId(from), to: NodeId(to) },
        };
        let started = ctx.start_operator(|leader, state, now| {
            leader.change_replica(state, region, change, false, now)
        });
        Ok(started?.map(|operator_id| wire::ChangeReplicaResponse { operator_id }))
    }
}

impl LeaderRequest for wire::MergeRegionRequest {
    type Response = wire::MergeRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let source = region_of(self.source_id)?;
        let into = (self.target_id != 0).then_some(RegionId(self.target_id));
        let target_id = &mut self.target_id;
        let started = ctx.start_operator(|leader, state, now| {
            let (id, chosen) = leader.merge(state, source, into, now)?;
            // Remember the chosen target, so that a re-evaluation returns the same one.
            *target_id = chosen.0;
            Ok(id)
        });
        let target_id = self.target_id;
        Ok(started?.map(|operator_id| wire::MergeRegionResponse { operator_id, target_id }))
    }
}

impl LeaderRequest for wire::ChangeMemberRequest {
    type Response = wire::ChangeMemberResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let (region, store, force) = (RegionId(self.region_id), StoreId(self.node_id), self.force);
        let (action, state, now) = (action(self), ctx.state, ctx.at.now);
        if self.preview {
            let partners =
                match (action, region) {
                    (MemberAction::Change(change), PLACEMENT_GROUP) => ctx
                        .leader
                        .placement_partners(state, &ctx.raft_progress(), &change, force, now)?,
                    (MemberAction::Change(change), region) => {
                        ctx.leader.voters_leaving_with(state, region, &change, force, now)?
                    }
                    (MemberAction::Hold | MemberAction::Release | MemberAction::Cancel, _) => {
                        Vec::new()
                    }
                };
            let partner_ids = partners.into_iter().map(NodeId::get).collect();
            return Ok(RequestStep::Response(wire::ChangeMemberResponse {
                operator_id: 0,
                partner_ids,
            }));
        }
        let started = match region {
            PLACEMENT_GROUP => {
                ctx.change_placement_member(store.into(), action, force)?.map(|()| 0)
            }
            region => ctx.start_operator(|leader, state, now| {
                leader.change_member(state, region, store, action, force, now)
            })?,
        };
        let partner_ids = Vec::new();
        Ok(started.map(|operator_id| wire::ChangeMemberResponse { operator_id, partner_ids }))
    }
}

impl LeaderRequest for wire::CancelOperatorRequest {
    type Response = wire::CancelOperatorResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if ctx.side_effect_id.is_none() {
            ctx.leader.cancel(self.operator_id, ctx.at.now)?;
            *ctx.side_effect_id = Some(self.operator_id);
        }
        Ok(RequestStep::Response(wire::CancelOperatorResponse {}))
    }
}

impl LeaderRequest for wire::OperatorsRequest {
    type Response = wire::OperatorsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let operators = explain::operators(ctx.leader, self.operator_id, self.ended);
        if self.operator_id != 0 && operators.is_empty() {
            let message =
                format!("operator {} is not running and has not ended recently", self.operator_id);
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        }
        Ok(RequestStep::Response(wire::OperatorsResponse { operators }))
    }
}

impl LeaderRequest for wire::ExplainRegionRequest {
    type Response = wire::ExplainRegionResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let region = region_of(self.region_id)?;
        Ok(RequestStep::Response(explain::region(ctx.leader, ctx.state, region, ctx.at.now)?))
    }
}
