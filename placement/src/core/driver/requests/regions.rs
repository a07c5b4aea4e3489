//! Administrative requests about regions: splits, merges, transfers and replica changes.

use quorate_proto::wire::placement as wire;
use quorate_proto::{NodeId, Region, RegionId, StoreId};

use super::EvaluationResult;
use super::group::action;
use super::{LOOK, explain};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};
use crate::core::leader::{MemberAction, OWN};
use crate::core::lifecycle::{MemberChange, ReplicaRole};
use crate::core::operators::{SPLIT_DEADLINE, TRANSFER_DEADLINE};
use crate::core::split::{self, SplitRefusal};

pub(super) fn region_of(id: u64) -> Result<RegionId, PlacementRefusal> {
    match id {
        0 => Err(PlacementRefusal::new(RefusalKind::InvalidArgument, "name a region")),
        id => Ok(RegionId(id)),
    }
}

/// A request to split at the given keys, or to split one region in half by size. It completes once
/// the splits are reported.
#[derive(Clone, Debug)]
pub struct SplitRegions {
    request: wire::SplitRegionRequest,
    /// The region before it is halved, and the id of the operator that halves it.
    whole: Option<(Region, u64)>,
}

impl From<wire::SplitRegionRequest> for SplitRegions {
    fn from(request: wire::SplitRegionRequest) -> Self {
        Self { request, whole: None }
    }
}

impl SplitRegions {
    /// Starts the missing splits. Returns the regions that start at the keys, once all exist.
    fn at_keys(&self, led: &mut Leading<'_>) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let wanted = split::check_keys(&self.request.keys)?;
        let drafts = split::plan(led.leader.tree(), &wanted)?;
        if drafts.is_empty() {
            let regions = wanted.iter().filter_map(|key| led.leader.tree().find(key));
            return Ok(Some(regions.map(|info| info.region.clone()).collect()));
        }
        for draft in drafts {
            // A busy region is retried at the next evaluation.
            let _ = led.leader.split(draft, led.at.now);
        }
        Ok(None)
    }

    /// Starts the split in half. Returns the resulting regions once they are reported.
    fn in_half(&mut self, led: &mut Leading<'_>) -> Result<Option<Vec<Region>>, PlacementRefusal> {
        let region = RegionId(self.request.region_id);
        let Some((whole, operator)) = &self.whole else {
            let draft = split::halve(led.leader.tree(), region)?;
            let known = led.leader.tree().get(region).ok_or(SplitRefusal::UnknownRegion(region))?;
            let whole = known.region.clone();
            let begun = led.leader.operators().of(region).filter(|it| it.goal == draft.goal);
            let operator = match begun.map(|operator| operator.id) {
                Some(operator) => operator,
                None => led.leader.split(draft, led.at.now)?,
            };
            self.whole = Some((whole, operator));
            return Ok(None);
        };
        // A store that finds no split key refuses at once, so fail without waiting.
        let ended = led.leader.operators().ended().rev().find(|it| it.operator.id == *operator);
        if let Some(ended) = ended.filter(|it| it.end.is_failure()) {
            let words = format!("{region} was not split in half ({})", ended.end);
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
        }
        let tree = led.leader.tree();
        let version = tree.get(region).map(|info| info.region.epoch.version);
        let parts = tree.overlapping(&whole.range).map(|info| info.region.clone());
        let parts: Vec<Region> = parts.collect();
        let is_cut = version.is_none_or(|version| version > whole.epoch.version) && parts.len() > 1;
        Ok(is_cut.then_some(parts))
    }
}

impl LeaderRequest for SplitRegions {
    type Answer = wire::SplitRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let regions = match self.request.keys.is_empty() && self.request.region_id != 0 {
            true => self.in_half(led)?,
            false => self.at_keys(led)?,
        };
        match regions {
            Some(regions) => {
                let regions = regions.iter().map(Into::into).collect();
                Ok(Evaluation::Answer(wire::SplitRegionResponse { regions }))
            }
            None if led.waited < SPLIT_DEADLINE => Ok(Evaluation::Wait(LOOK)),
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
    begun: bool,
}

impl From<wire::TransferLeaderRequest> for TransferRegionLeader {
    fn from(request: wire::TransferLeaderRequest) -> Self {
        let (region, to) = (RegionId(request.region_id), StoreId(request.to_store));
        Self { region, to, begun: false }
    }
}

impl LeaderRequest for TransferRegionLeader {
    type Answer = wire::TransferLeaderResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let (region, to) = (self.region, self.to);
        let leads =
            led.leader.tree().get(region).is_some_and(|info| {
                info.leader.is_some_and(|leader| leader.store == to) && info.led
            });
        if leads {
            return Ok(Evaluation::Answer(wire::TransferLeaderResponse {}));
        }
        if !self.begun {
            led.leader.transfer(region, to, led.at.now)?;
            self.begun = true;
        }
        if led.leader.operators().of(region).is_none() {
            let words = format!(
                "{region} changed meanwhile, and {to} does not lead it; check it and try again"
            );
            return Err(PlacementRefusal::new(RefusalKind::Overtaken, words));
        }
        if led.waited >= TRANSFER_DEADLINE + LOOK {
            let words = format!("{to} was not seen leading {region} in time");
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, words));
        }
        Ok(Evaluation::Wait(LOOK))
    }
}

impl LeaderRequest for wire::ChangeReplicaRequest {
    type Answer = wire::ChangeReplicaResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let region = region_of(self.region_id)?;
        let role = match self.analytics {
            true => ReplicaRole::Analytics,
            false => ReplicaRole::Standard,
        };
        let change = match (self.add_store_id, self.remove_store_id) {
            (0, 0) => {
                let words = "name a store to add a replica on, one to remove it from, or both";
                return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, words));
            }
            (to, 0) => MemberChange::Add { to: NodeId(to), role },
            (0, from) => MemberChange::Remove { from: NodeId(from) },
            (to, from) => MemberChange::Move { from: NodeId(from), to: NodeId(to) },
        };
        let begun = led.operator(|leader, state, now| {
            leader.change_replica(state, region, change, false, now)
        });
        Ok(begun?.map(|operator_id| wire::ChangeReplicaResponse { operator_id }))
    }
}

impl LeaderRequest for wire::MergeRegionRequest {
    type Answer = wire::MergeRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let source = region_of(self.source_id)?;
        let into = (self.target_id != 0).then_some(RegionId(self.target_id));
        let target_id = &mut self.target_id;
        let begun = led.operator(|leader, state, now| {
            let (id, chosen) = leader.merge(state, source, into, now)?;
            // Remember the chosen target, so that a re-evaluation returns the same one.
            *target_id = chosen.0;
            Ok(id)
        });
        let target_id = self.target_id;
        Ok(begun?.map(|operator_id| wire::MergeRegionResponse { operator_id, target_id }))
    }
}

impl LeaderRequest for wire::ChangeMemberRequest {
    type Answer = wire::ChangeMemberResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let (region, store, force) = (RegionId(self.region_id), StoreId(self.node_id), self.force);
        let (action, state, now) = (action(self), led.state, led.at.now);
        if self.preview {
            let partners = match (action, region) {
                (MemberAction::Change(change), OWN) => {
                    led.leader.own_partners(state, &led.standing(), &change, force, now)?
                }
                (MemberAction::Change(change), region) => {
                    led.leader.partners(state, region, &change, force, now)?
                }
                (MemberAction::Hold | MemberAction::Release | MemberAction::Cancel, _) => {
                    Vec::new()
                }
            };
            let partner_ids = partners.into_iter().map(NodeId::get).collect();
            return Ok(Evaluation::Answer(wire::ChangeMemberResponse {
                operator_id: 0,
                partner_ids,
            }));
        }
        let begun = match region {
            OWN => led.change_own(store.into(), action, force)?.map(|()| 0),
            region => led.operator(|leader, state, now| {
                leader.change_member(state, region, store, action, force, now)
            })?,
        };
        let partner_ids = Vec::new();
        Ok(begun.map(|operator_id| wire::ChangeMemberResponse { operator_id, partner_ids }))
    }
}

impl LeaderRequest for wire::CancelOperatorRequest {
    type Answer = wire::CancelOperatorResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if led.begun.is_none() {
            led.leader.cancel(self.operator_id, led.at.now)?;
            *led.begun = Some(self.operator_id);
        }
        Ok(Evaluation::Answer(wire::CancelOperatorResponse {}))
    }
}

impl LeaderRequest for wire::OperatorsRequest {
    type Answer = wire::OperatorsResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let operators = explain::operators(led.leader, self.operator_id, self.ended);
        if self.operator_id != 0 && operators.is_empty() {
            let words =
                format!("operator {} is not running and has not ended recently", self.operator_id);
            return Err(PlacementRefusal::new(RefusalKind::NotFound, words));
        }
        Ok(Evaluation::Answer(wire::OperatorsResponse { operators }))
    }
}

impl LeaderRequest for wire::ExplainRegionRequest {
    type Answer = wire::ExplainRegionResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let region = region_of(self.region_id)?;
        Ok(Evaluation::Answer(explain::region(led.leader, led.state, region, led.at.now)?))
    }
}
