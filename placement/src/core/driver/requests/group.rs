//! Requests about the placement group itself: joins, membership changes and leader transfers.

use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::wire::placement as wire;

use super::{EvaluationResult, REPLICATED};
use crate::core::command::{Command, CommandOutcome, JoiningMember, PlacementMember};
use crate::core::driver::call::NotLed;
use crate::core::driver::{
    DriverEffect, Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind,
};
use crate::core::leader::{MemberAction, OWN};
use crate::core::lifecycle::MemberChange;

/// Time allowed for a transfer target to take over.
const OFFER: Duration = Duration::from_secs(2);
/// The polling interval during a transfer. A leader change also wakes the call.
const LOOK: Duration = Duration::from_millis(100);

/// A request to become a member, or to confirm the requester's membership and address.
impl LeaderRequest for wire::JoinPlacementRequest {
    type Answer = wire::JoinPlacementResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let joining = JoiningMember {
            cluster_id: self.cluster_id,
            id: (self.member_id != 0).then_some(NodeId(self.member_id)),
            name: self.name.clone(),
            address: self.address.clone(),
            data_id: self.data_id,
        };
        let (state, standing) = (led.state, led.standing());
        let known = state.may_join_group(&joining)?;
        led.check_program(self.known_version)?;
        if let Some(PlacementMember { id, address, .. }) = state.moves(&joining)
            && !self.known_address.is_empty()
            && self.known_address != *address
        {
            let words = format!(
                "placement-{} has moved to {address}, with its data directory: this directory, from when it \
                 was at {}, is an old copy and must not be used again; move it away",
                id.0, self.known_address
            );
            return Err(PlacementRefusal::new(RefusalKind::NotFound, words));
        }
        led.leader.may_use_member_address(state, &standing, &joining, known)?;
        let Some(id) = known else { return Ok(Evaluation::Propose(Command::JoinMember(joining))) };
        led.leader.ask_again(state, id, led.at.now);
        let member = |member: &PlacementMember| wire::MemberStatus {
            id: member.id.0,
            name: member.name.clone(),
            address: member.address.clone(),
            leader: member.id == led.local.me.id,
            healthy: true,
            learner: !member.votes(),
        };
        Ok(Evaluation::Answer(wire::JoinPlacementResponse {
            cluster_id: led.cluster_id(),
            member_id: id.0,
            fingerprint: led.local.fingerprint,
            members: led.local.members(state).map(member).collect(),
            as_of: led.local.view.committed().0,
        }))
    }

    fn applied(
        &mut self,
        answer: &CommandOutcome,
        led: &mut Leading<'_>,
    ) -> EvaluationResult<Self> {
        if let CommandOutcome::MemberJoined(id) = answer {
            tracing::info!(member = id.0, "asked to join the placement group");
        }
        self.answer(led)
    }

    /// Returns the address at which this follower knows the requester, for use without a leader.
    fn not_led(&mut self, not_led: NotLed<'_>) -> EvaluationResult<Self> {
        let NotLed { member, state, refusal, .. } = not_led;
        state.is_for_us(self.cluster_id)?;
        // The address is empty if the member is unknown here or was removed.
        let id = NodeId(self.member_id);
        let is_out = state.candidates().get(&id).is_some_and(|candidate| candidate.left);
        let known = member.address(id, state).filter(|_| !is_out);
        let known_at = Some(known.unwrap_or_default().to_owned());
        let known_group = Some(member.local().known_group(id, state));
        Err(PlacementRefusal { known_at, known_group, ..refusal })
    }
}

impl Leading<'_> {
    /// Applies an action to a placement member exactly once, and completes when it is replicated.
    pub(super) fn change_own(
        &mut self,
        node: NodeId,
        action: MemberAction,
        force: bool,
    ) -> Result<Evaluation<()>, PlacementRefusal> {
        if self.begun.is_none() {
            let standing = self.standing();
            self.leader.change_own(self.state, &standing, node, action, force, self.at.now)?;
            *self.begun = Some(OWN.0);
        }
        Ok(self.once(self.leader.members().is_durable(OWN, self.state)))
    }
}

/// A request to transfer the placement group's leadership to the named voter, or to any that is up.
/// The response is the new leader.
#[derive(Clone, Debug, Default)]
pub struct TransferPlacementLeader {
    /// The target; `None` for any voter.
    pub to: Option<NodeId>,
    offered: Vec<NodeId>,
    /// The deadline of the last attempt, measured from the request's arrival.
    until: Duration,
}

impl TransferPlacementLeader {
    /// Creates a request to transfer to `member`, or to any voter.
    pub fn to(member: Option<NodeId>) -> Self {
        Self { to: member, ..Self::default() }
    }

    /// Returns the transfer targets to try, best first.
    fn candidates(&self, led: &Leading<'_>) -> Result<Vec<NodeId>, PlacementRefusal> {
        let refuse = |kind, words: String| Err(PlacementRefusal::new(kind, words));
        let members = led.local.members(led.state);
        let voters = members.clone().filter(|member| member.votes()).map(|member| member.id);
        let Some(to) = self.to else {
            let heard = led.standing().others;
            let is_silent = |id| heard.iter().any(|it| it.member == id && it.silent_ms > 0);
            let others: Vec<NodeId> = voters.filter(|id| *id != led.local.me.id).collect();
            let up: Vec<NodeId> = others.iter().copied().filter(|id| !is_silent(*id)).collect();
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
        if voters.clone().any(|id| id == to) {
            return Ok(vec![to]);
        }
        if members.clone().any(|member| member.id == to) {
            let words = format!("placement-{} is a learner, which cannot lead; name a voter", to.0);
            return refuse(RefusalKind::FailedPrecondition, words);
        }
        let list: Vec<String> =
            members.map(|member| format!("{}={}", member.id.0, member.address)).collect();
        let list = list.join(",");
        let words =
            format!("{} is not a member of the placement group; its members are {list}", to.0);
        refuse(RefusalKind::NotFound, words)
    }
}

impl LeaderRequest for TransferPlacementLeader {
    type Answer = NodeId;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        if self.to == Some(led.local.me.id) {
            return Ok(Evaluation::Answer(led.local.me.id));
        }
        if led.waited < self.until {
            return Ok(Evaluation::Wait(LOOK));
        }
        let next = self.candidates(led)?.into_iter().find(|id| !self.offered.contains(id));
        let Some(next) = next else {
            let words = "no other member took over in time; are they up?";
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, words));
        };
        self.offered.push(next);
        self.until = led.waited + OFFER;
        led.work.effects.push(DriverEffect::TransferLeader(next));
        Ok(Evaluation::Wait(LOOK))
    }

    /// Losing leadership after an attempt means that the transfer succeeded.
    fn not_led(&mut self, not_led: NotLed<'_>) -> EvaluationResult<Self> {
        match not_led.member.leader(not_led.state) {
            _ if self.offered.is_empty() => Err(not_led.refusal),
            Some(leader) => Ok(Evaluation::Answer(leader.id)),
            None if not_led.waited < self.until + REPLICATED => Ok(Evaluation::Wait(LOOK)),
            None => Err(not_led.refusal),
        }
    }

    /// A transfer attempted by a deposed leader is harmless.
    fn needs_proof(&self) -> bool {
        false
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
