//! Requests about the placement group itself: joins, membership changes and leader transfers.

use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::wire::placement as wire;

use super::once::{AdminChange, BeginResult, ChangeEffect, ChangeResult};
use super::{REPLICATION_TIMEOUT, RequestResult};
use crate::core::changes::lifecycle::MemberChange;
use crate::core::driver::addresses::has_used;
use crate::core::driver::call::NotLeaderContext;
use crate::core::driver::{
    DriverEffect, LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::MemberAction;
use crate::core::replicated::command::{
    Command, CommandOutcome, MemberJoinRequest, MemberRefusal, PlacementMember,
};

/// Time allowed for a transfer target to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval during a transfer. A leader change also re-evaluates the request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to become a member, or to confirm the requester's membership and address.
impl LeaderRequest for wire::JoinPlacementRequest {
    type Response = wire::JoinPlacementResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let mut joining = MemberJoinRequest {
            cluster_id: self.cluster_id,
            id: (self.member_id != 0).then_some(NodeId(self.member_id)),
            name: self.name.clone(),
            address: self.address.clone(),
            data_id: self.data_id,
        };
        let (state, raft_progress) = (ctx.state, ctx.raft_progress());
        // Without these fields, the requester may be the initial member of any group.
        if (self.cluster_id == 0 || self.known_address.is_empty())
            && let Some(member) = joining.initial_member().and_then(|id| state.members().get(&id))
        {
            joining.address.clone_from(&member.address);
        }
        let known = state.may_join_group(&joining)?;
        ctx.check_binary_version(self.known_version)?;
        if let Some(PlacementMember { id, address, .. }) = state.readdressed_member(&joining)
            && !self.known_address.is_empty()
            && !has_used(self, address)
        {
            let message = format!(
                "placement-{} has moved to {address}; this data directory is an old copy from its \
                 former address {} and must not be used again: move it away",
                id.0, self.known_address
            );
            return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
        }
        let provisional = ctx.work.provisional_addresses.get(&NodeId(self.member_id));
        if !provisional.is_some_and(|it| it.is_running_at(&self.address))
            && let Err(conflict) =
                ctx.leader.may_use_member_address(state, &raft_progress, &joining, known)
        {
            // Another member may have just left the address. Only a newcomer at this leader's
            // address is certainly wrong: a member's own check may reach it after it was elected.
            let may_pass = matches!(conflict, MemberRefusal::AddressInUse { .. })
                && (self.member_id != 0 || self.address != ctx.local.me.address);
            return Err(match may_pass {
                true => PlacementRefusal::new(RefusalKind::Unavailable, conflict.to_string()),
                false => conflict.into(),
            });
        }
        let Some(id) = known else { return Ok(RequestStep::Propose(Command::JoinMember(joining))) };
        ctx.work.provisional_addresses.remove(&id);
        ctx.leader.retry_join(state, id, ctx.at.now);
        let member = |member: &PlacementMember| wire::MemberStatus {
            id: member.id.0,
            name: member.name.clone(),
            address: member.address.clone(),
            leader: member.id == ctx.local.me.id,
            healthy: true,
            learner: !member.votes(),
        };
        Ok(RequestStep::Response(wire::JoinPlacementResponse {
            cluster_id: ctx.cluster_id(),
            member_id: id.0,
            fingerprint: ctx.local.fingerprint,
            members: ctx.local.members(state).map(member).collect(),
            as_of: ctx.local.view.committed().0,
        }))
    }

    fn on_applied(
        &mut self,
        outcome: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        if let CommandOutcome::MemberJoined(id) = outcome {
            tracing::info!(member = id.0, "accepted a request to join the placement group");
        }
        self.evaluate(ctx)
    }

    /// Adds the requester's recorded address to the error, so that the requester can confirm that
    /// it is still a member, even without a leader.
    fn on_not_leader(&mut self, context: NotLeaderContext<'_>) -> RequestResult<Self> {
        let NotLeaderContext { driver: member, now, state, refusal, .. } = context;
        state.check_cluster_id(self.cluster_id)?;
        // The address is empty if the member is unknown here or was removed.
        let id = NodeId(self.member_id);
        let has_left = state.candidates().get(&id).is_some_and(|candidate| candidate.is_removed);
        let me = member.local().me.id;
        // A member does not confirm itself, whichever address has led back to it.
        let known =
            if has_left || id == me { None } else { member.confirm_address(self, state, now) };
        let recorded_address = Some(known.unwrap_or_default());
        let known_group = Some(member.local().known_group(id, state));
        Err(PlacementRefusal { recorded_address, known_group, responder: Some(me), ..refusal })
    }
}

/// A request to transfer the placement group's leadership to the named voter, or to any that is up.
/// The response is the new leader.
#[derive(Clone, Debug, Default)]
pub struct TransferPlacementLeader {
    /// The target; `None` for any voter.
    pub to: Option<NodeId>,
    tried: Vec<NodeId>,
    /// The deadline of the last attempt, measured from the request's arrival.
    until: Duration,
}

impl TransferPlacementLeader {
    /// Creates a request to transfer to `member`, or to any voter.
    pub fn to(member: Option<NodeId>) -> Self {
        Self { to: member, ..Self::default() }
    }

    /// Returns the transfer targets to try, best first.
    fn candidates(&self, ctx: &LeaderContext<'_>) -> Result<Vec<NodeId>, PlacementRefusal> {
        let refuse = |kind, message: String| Err(PlacementRefusal::new(kind, message));
        let members = ctx.local.members(ctx.state);
        let voters = members.clone().filter(|member| member.votes()).map(|member| member.id);
        let Some(to) = self.to else {
            let progress = ctx.raft_progress().others;
            let is_silent = |id| progress.iter().any(|it| it.member == id && it.silent_ms > 0);
            let others: Vec<NodeId> = voters.filter(|id| *id != ctx.local.me.id).collect();
            let mut up: Vec<NodeId> = others.iter().copied().filter(|id| !is_silent(*id)).collect();
            up.sort_by_key(|id| ctx.leader.member_eviction(ctx.state, *id).is_some());
            return match (others.is_empty(), up.is_empty()) {
                (true, _) => refuse(
                    RefusalKind::FailedPrecondition,
                    "the placement group has no other voter".to_owned(),
                ),
                (false, true) => refuse(
                    RefusalKind::FailedPrecondition,
                    "no other voter of the placement group is up: start one first".to_owned(),
                ),
                (false, false) => Ok(up),
            };
        };
        if let Some(why) = ctx.leader.member_eviction(ctx.state, to) {
            let message = format!("placement-{} would hand leadership back: its store {why}", to.0);
            return refuse(RefusalKind::FailedPrecondition, message);
        }
        if voters.clone().any(|id| id == to) {
            return Ok(vec![to]);
        }
        if members.clone().any(|member| member.id == to) {
            let message =
                format!("placement-{} is a learner, which cannot lead; name a voter", to.0);
            return refuse(RefusalKind::FailedPrecondition, message);
        }
        let list: Vec<String> =
            members.map(|member| format!("{}={}", member.id.0, member.address)).collect();
        let list = list.join(",");
        let message =
            format!("{} is not a member of the placement group; its members are {list}", to.0);
        refuse(RefusalKind::NotFound, message)
    }
}

impl LeaderRequest for TransferPlacementLeader {
    type Response = NodeId;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if self.to == Some(ctx.local.me.id) {
            return Ok(RequestStep::Response(ctx.local.me.id));
        }
        if ctx.waited < self.until {
            return Ok(RequestStep::Wait(POLL_INTERVAL));
        }
        let next = self.candidates(ctx)?.into_iter().find(|id| !self.tried.contains(id));
        let Some(next) = next else {
            let message = "the leader transfer timed out; check that the other members are up";
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, message));
        };
        self.tried.push(next);
        self.until = ctx.waited + TRANSFER_TIMEOUT;
        ctx.work.effects.push(DriverEffect::TransferLeader(next));
        Ok(RequestStep::Wait(POLL_INTERVAL))
    }

    /// Treats a loss of leadership after an attempt as success, and responds with the new leader.
    /// That may not be the target, because another voter can win the election.
    fn on_not_leader(&mut self, context: NotLeaderContext<'_>) -> RequestResult<Self> {
        match context.driver.leader(context.state) {
            _ if self.tried.is_empty() => Err(context.refusal),
            Some(leader) => Ok(RequestStep::Response(leader.id)),
            None if context.waited < self.until + REPLICATION_TIMEOUT => {
                Ok(RequestStep::Wait(POLL_INTERVAL))
            }
            None => Err(context.refusal),
        }
    }

    /// A transfer attempted by a deposed leader is harmless.
    fn needs_leader_check(&self) -> bool {
        false
    }
}

impl AdminChange for TransferPlacementLeader {
    type Response = NodeId;
    /// The term of the leader that is to step down.
    type Memo = u64;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        self.candidates(ctx)?;
        Ok((ChangeEffect::None, ctx.leader.term().0))
    }

    fn complete(&mut self, term: u64, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        match ctx.leader.term().0 == term || !self.tried.is_empty() {
            true => self.evaluate(ctx),
            // The election that an earlier attempt asked for has taken place.
            false => Ok(RequestStep::Response(ctx.local.me.id)),
        }
    }

    fn on_deposed(&mut self, context: NotLeaderContext<'_>) -> ChangeResult<Self> {
        self.on_not_leader(context)
    }
}

/// Converts a request to the action on the member.
pub(super) fn action(request: &wire::ChangeMemberRequest) -> MemberAction {
    use wire::change_member_request::Action;
    let node = NodeId(request.node_id);
    MemberAction::Change(match request.action() {
        Action::Promote => MemberChange::Promote { nodes: vec![node] },
        Action::Demote => MemberChange::Demote { nodes: vec![node] },
        Action::Remove => MemberChange::Remove { from: node },
        Action::Replace => MemberChange::Move { from: node, to: NodeId(request.with_node_id) },
        Action::Hold => return MemberAction::Hold,
        Action::Release => return MemberAction::Release,
        Action::Cancel => return MemberAction::Cancel,
    })
}
