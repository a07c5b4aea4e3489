//! Administrative requests about regions: splits, merges, transfers and replica changes.

use quorate_proto::wire::placement_state::HoldLeader;
use quorate_proto::wire::{metapb, placement as wire};
use quorate_proto::{NodeId, Region, RegionId, StoreId};

use super::RequestResult;
use super::group::action;
use super::once::{AdminChange, BeginResult, ChangeEffect, ChangeResult};
use super::{POLL_INTERVAL, REPLICATION_TIMEOUT, explain};
use crate::core::changes::lifecycle::{MemberChange, ReplicaRole};
use crate::core::changes::operators::{
    OperatorError, OperatorOutcome, SPLIT_TIMEOUT, TRANSFER_TIMEOUT,
};
use crate::core::cluster::tree::RegionStatus;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::{Handover, MemberAction, PLACEMENT_GROUP, TransferRefusal};
use crate::core::replicated::command::Command;
use crate::core::scheduling::split;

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
    /// The id of the operator that halves the region.
    operator: Option<u64>,
}

impl From<wire::SplitRegionRequest> for SplitRegions {
    fn from(request: wire::SplitRegionRequest) -> Self {
        Self { request, operator: None }
    }
}

impl SplitRegions {
    /// Returns the region to halve, or `None` for a split at keys.
    fn parent(&self, memo: metapb::Region) -> Option<Region> {
        Region::try_from(memo).ok().filter(|_| self.request.keys.is_empty())
    }

    /// Starts the missing splits. Returns the regions that start at the keys, once the regions on
    /// both sides of every key have been reported.
    fn at_keys(
        &self,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let wanted = split::check_keys(&self.request.keys)?;
        // A key has no region while only one part of a split is reported.
        let Ok(candidates) = split::plan(ctx.leader.tree(), &wanted) else { return Ok(None) };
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

    /// Splits `parent` in half, unless its version has changed. Returns the resulting regions once
    /// they are reported.
    fn in_half(
        &mut self,
        parent: &Region,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let (tree, region) = (ctx.leader.tree(), parent.id);
        let version = tree.get(region).map(|info| info.region.epoch.version);
        if version.is_none_or(|version| version > parent.epoch.version) {
            let parts = Vec::from_iter(tree.overlapping(&parent.range).map(|it| it.region.clone()));
            return Ok((parts.len() > 1).then_some(parts));
        }
        if self.operator.is_none() && version == Some(parent.epoch.version) {
            let candidate = split::halve(tree, region)?;
            let started = ctx.leader.operators().of(region).filter(|it| it.goal == candidate.goal);
            let started = started.map(|operator| operator.id);
            // A busy region is retried at the next evaluation.
            self.operator = started.or_else(|| ctx.leader.split(candidate, ctx.at.now).ok());
        }
        // A store that finds no split key refuses at once, so fail without waiting.
        let ended =
            ctx.leader.operators().ended().rfind(|it| Some(it.operator.id) == self.operator);
        if let Some(ended) = ended.filter(|it| matches!(it.outcome, OperatorOutcome::Refused(_))) {
            let message = format!("{region} was not split in half ({})", ended.outcome);
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message));
        }
        if ended.is_some_and(|it| it.outcome == OperatorOutcome::Superseded) {
            self.operator = None;
        }
        Ok(None)
    }
}

/// Returns a region as its leader reported it. A route that a previous placement leader saved may
/// be outdated, so it cannot tell whether a later split or transfer has happened.
fn reported<'a>(
    ctx: &'a LeaderContext<'_>,
    region: RegionId,
) -> Result<&'a RegionStatus, PlacementRefusal> {
    match ctx.leader.tree().get(region) {
        Some(info) if info.leader_reported => Ok(info),
        Some(_) | None => {
            let message = format!("the leader of {region} has not reported yet; try again");
            Err(PlacementRefusal::new(RefusalKind::Unavailable, message))
        }
    }
}

impl AdminChange for SplitRegions {
    type Response = wire::SplitRegionResponse;
    /// The region before it is halved; empty for a split at keys.
    type Memo = metapb::Region;
    const RECORDS_COMPLETION: bool = true;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let (tree, region) = (ctx.leader.tree(), RegionId(self.request.region_id));
        if !self.request.keys.is_empty() || region == RegionId(0) {
            split::check_keys(&self.request.keys)?;
            return Ok((ChangeEffect::None, metapb::Region::default()));
        }
        ctx.leader.check_request(&split::halve(tree, region)?)?;
        Ok((ChangeEffect::None, (&reported(ctx, region)?.region).into()))
    }

    fn replay(&mut self, parent: Self::Memo, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        let tree = ctx.leader.tree();
        let parts: Vec<_> = match self.parent(parent) {
            Some(parent) => tree.overlapping(&parent.range).cloned().collect(),
            None => {
                let keys = split::check_keys(&self.request.keys)?;
                keys.iter().filter_map(|key| tree.find(key)).cloned().collect()
            }
        };
        if ctx.waited < REPLICATION_TIMEOUT && !parts.iter().all(|info| info.leader_reported) {
            return Ok(RequestStep::Wait(POLL_INTERVAL));
        }
        let regions = parts.iter().map(|info| (&info.region).into()).collect();
        Ok(RequestStep::Response(wire::SplitRegionResponse { regions }))
    }

    fn complete(&mut self, parent: Self::Memo, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        let regions = match self.parent(parent) {
            Some(parent) => self.in_half(&parent, ctx)?,
            None => self.at_keys(ctx)?,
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
    /// Whether this attempt has watched the region since before its leader changed.
    is_watching: bool,
    started: bool,
}

impl From<wire::TransferLeaderRequest> for TransferRegionLeader {
    fn from(request: wire::TransferLeaderRequest) -> Self {
        let (region, to) = (RegionId(request.region_id), StoreId(request.to_store));
        Self { region, to, is_watching: false, started: false }
    }
}

impl AdminChange for TransferRegionLeader {
    type Response = wire::TransferLeaderResponse;
    /// The region's term before the transfer.
    type Memo = u64;
    const RECORDS_COMPLETION: bool = true;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        if ctx.state.drained_stores().contains(&self.to) {
            return Err(TransferRefusal::Drained(self.to).into());
        }
        ctx.leader.plan_transfer(self.region, self.to)?;
        let term = reported(ctx, self.region)?.term.0;
        self.is_watching = true;
        let since_ms = ctx.leader.time_ms(ctx.at.now);
        let range = reported(ctx, self.region)?.region.range.clone();
        let hold = HoldLeader {
            store_id: self.to.0,
            since_ms,
            start_key: range.start,
            end_key: range.end,
        };
        Ok((Command::HoldLeader(hold).into(), term))
    }

    fn replay(&mut self, _: u64, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(wire::TransferLeaderResponse {}))
    }

    fn complete(&mut self, term: u64, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        let (region, to) = (self.region, self.to);
        if let Ok(info) = reported(ctx, region) {
            if info.leader.is_some_and(|leader| leader.store == to) {
                return self.replay(term, ctx);
            }
            self.is_watching |= info.term.0 <= term;
            if !self.is_watching {
                // An earlier attempt may have succeeded before the leadership moved on.
                let message = format!("the leader of {region} has changed, but is not on {to} now");
                return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, message));
            }
            // Only the first start replaces another transfer. One that fails is repeated.
            if !self.started || ctx.leader.operators().of(region).is_none() {
                self.started |= ctx.leader.transfer(region, to, ctx.at.now).is_ok();
            }
        }
        if ctx.waited >= 2 * TRANSFER_TIMEOUT {
            let message = format!(
                "timed out waiting for {to} to become the leader of {region}; the transfer may \
                 still complete: check `quorate region list`"
            );
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, message));
        }
        Ok(RequestStep::Wait(POLL_INTERVAL))
    }
}

impl AdminChange for wire::ChangeReplicaRequest {
    type Response = wire::ChangeReplicaResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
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
        let operator_id =
            ctx.leader.change_replica(ctx.state, region, change, false, ctx.at.now)?;
        Ok((ChangeEffect::Scheduled(region), wire::ChangeReplicaResponse { operator_id }))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

impl AdminChange for wire::MergeRegionRequest {
    type Response = wire::MergeRegionResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let source = region_of(self.source_id)?;
        let into = (self.target_id != 0).then_some(RegionId(self.target_id));
        let (operator_id, RegionId(target_id)) =
            ctx.leader.merge(ctx.state, source, into, ctx.at.now)?;
        Ok((ChangeEffect::Scheduled(source), wire::MergeRegionResponse { operator_id, target_id }))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

impl AdminChange for wire::ChangeMemberRequest {
    type Response = wire::ChangeMemberResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let (region, store, force) = (RegionId(self.region_id), StoreId(self.node_id), self.force);
        let (mut action, state, now) = (action(self), ctx.state, ctx.at.now);
        if region == PLACEMENT_GROUP && !force {
            let request = (store.into(), &action);
            match ctx.leader.plan_handover(state, &ctx.raft_progress(), request, now) {
                Some(_) if self.preview => return Ok((ChangeEffect::None, Default::default())),
                Some(Handover::Mark(command)) => {
                    if action == MemberAction::Cancel {
                        let progress = ctx.raft_progress();
                        ctx.leader.cancel_handover(state, &progress, store.into(), now)?;
                    }
                    return Ok((command.into(), Default::default()));
                }
                Some(Handover::Change(change)) => action = MemberAction::Change(change),
                None => {}
            }
        }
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
            return Ok((ChangeEffect::None, Self::Response { operator_id: 0, partner_ids }));
        }
        let operator_id = match region {
            PLACEMENT_GROUP => {
                let (progress, node) = (ctx.raft_progress(), store.into());
                ctx.leader.change_placement_member(state, &progress, node, action, force, now)?;
                0
            }
            region => ctx.leader.change_member(state, region, store, action, force, now)?,
        };
        let response = Self::Response { operator_id, partner_ids: Vec::new() };
        Ok((ChangeEffect::Scheduled(region), response))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

impl AdminChange for wire::CancelOperatorRequest {
    type Response = wire::CancelOperatorResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let id = self.operator_id;
        let running = ctx.leader.operator(id).ok_or(OperatorError::UnknownOperator(id))?;
        let region = running.operator.region;
        ctx.leader.cancel(id, ctx.at.now)?;
        Ok((ChangeEffect::Scheduled(region), wire::CancelOperatorResponse {}))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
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
