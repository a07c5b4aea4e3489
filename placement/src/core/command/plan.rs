//! Encoding of operators, lifecycles and events. Commands and stored records share this format.

use quorate_proto::{Epoch, NodeId, PeerId, RegionId, StoreId, Term};
use quorate_wire::placement_state::goal::{self, Kind};
use quorate_wire::placement_state::{self as wire, LifecycleState as Stage};

use super::notes::{ended_from_wire, ended_to_wire};
use super::{BadCommand, MERGES_SINCE, PLANS_SINCE, Plan};
use crate::core::ended::MAX_NOTES;
use crate::core::events::{ClusterEvent, EventBatch, MAX_BATCH, News, Severity};
use crate::core::lifecycle::{
    Aim, CatchUpPace, MemberChange, MemberRecord, MemberState, ReplicaRole,
};
use crate::core::operators::{Goal, Operator};

impl From<&Plan> for wire::SavePlan {
    fn from(plan: &Plan) -> Self {
        Self {
            operators: plan.operators.iter().map(Into::into).collect(),
            ended: plan.ended.clone(),
            lifecycles: plan
                .lifecycles
                .iter()
                .map(|(region, records)| lifecycle_to_wire(*region, records))
                .collect(),
            term: plan.events.term.0,
            first_news: plan.events.first,
            news: plan.events.news.iter().map(Into::into).collect(),
            notes: plan.notes.iter().map(|ended| ended_to_wire(ended, 0)).collect(),
        }
    }
}

impl TryFrom<wire::SavePlan> for Plan {
    type Error = BadCommand;

    fn try_from(wire: wire::SavePlan) -> Result<Self, BadCommand> {
        if wire.news.len() > MAX_BATCH {
            return Err(BadCommand::Bound("events per batch"));
        }
        if wire.notes.len() > MAX_NOTES {
            return Err(BadCommand::Bound("operator outcomes per batch"));
        }
        let news = wire.news.into_iter().map(News::try_from).collect::<Result<_, _>>()?;
        Ok(Self {
            operators: wire
                .operators
                .into_iter()
                .map(Operator::try_from)
                .collect::<Result<_, _>>()?,
            ended: wire.ended,
            lifecycles: wire
                .lifecycles
                .into_iter()
                .map(lifecycle_from_wire)
                .collect::<Result<_, _>>()?,
            events: EventBatch { term: Term(wire.term), first: wire.first_news, news },
            notes: wire
                .notes
                .into_iter()
                .map(|note| ended_from_wire(note).map(|(_, ended)| ended))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl Operator {
    /// Returns the cluster version that introduced this kind of operator.
    pub(crate) fn since(&self) -> u32 {
        match self.goal.merges_with() {
            Some(_) => MERGES_SINCE,
            None => PLANS_SINCE,
        }
    }
}

impl From<&Operator> for wire::Operator {
    fn from(operator: &Operator) -> Self {
        Self {
            id: operator.id,
            region_id: operator.region.0,
            epoch: Some(operator.epoch.into()),
            goal: Some(wire::Goal { kind: Some(goal_to_wire(&operator.goal)) }),
            by: operator.by.clone(),
            reason: operator.reason.clone(),
            began_ms: operator.began_ms,
            deadline_ms: operator.deadline_ms,
        }
    }
}

impl TryFrom<wire::Operator> for Operator {
    type Error = BadCommand;

    fn try_from(wire: wire::Operator) -> Result<Self, BadCommand> {
        let goal =
            wire.goal.and_then(|goal| goal.kind).ok_or(BadCommand::Missing("an operator kind"))?;
        Ok(Self {
            id: wire.id,
            region: RegionId(wire.region_id),
            epoch: wire.epoch.map(Epoch::from).ok_or(BadCommand::Missing("an epoch"))?,
            goal: goal_from_wire(goal),
            by: wire.by,
            reason: wire.reason,
            began_ms: wire.began_ms,
            deadline_ms: wire.deadline_ms,
        })
    }
}

fn goal_to_wire(goal: &Goal) -> Kind {
    let numbers = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    match goal {
        Goal::TransferLeader { from, to } => {
            Kind::TransferLeader(goal::TransferLeader { from: from.0, to: to.0 })
        }
        Goal::Split { keys } => Kind::Split(goal::Split { keys: keys.clone() }),
        Goal::Members(MemberChange::Add { to, role }) => {
            let analytics = *role == ReplicaRole::Analytics;
            Kind::AddReplica(goal::AddReplica { to: to.0, analytics })
        }
        Goal::Members(MemberChange::Move { from, to }) => {
            Kind::MoveReplica(goal::MoveReplica { from: from.0, to: to.0 })
        }
        Goal::Members(MemberChange::Remove { from }) => {
            Kind::RemoveReplica(goal::RemoveReplica { from: from.0 })
        }
        Goal::Members(MemberChange::Promote { nodes }) => {
            Kind::Promote(goal::Promote { stores: numbers(nodes) })
        }
        Goal::Members(MemberChange::Demote { nodes }) => {
            Kind::Demote(goal::Demote { stores: numbers(nodes) })
        }
        Goal::LeaveJoint => Kind::LeaveJoint(goal::LeaveJoint {}),
        Goal::MergeInto { target, start } => {
            Kind::MergeInto(goal::MergeInto { target: target.0, start: start.clone() })
        }
        Goal::RollBackMerge { target, start } => {
            Kind::RollBackMerge(goal::RollBackMerge { target: target.0, start: start.clone() })
        }
    }
}

fn goal_from_wire(goal: Kind) -> Goal {
    let nodes = |numbers: Vec<u64>| numbers.into_iter().map(NodeId).collect();
    let change = match goal {
        Kind::TransferLeader(goal) => {
            return Goal::TransferLeader { from: StoreId(goal.from), to: StoreId(goal.to) };
        }
        Kind::Split(goal) => return Goal::Split { keys: goal.keys },
        Kind::LeaveJoint(goal::LeaveJoint {}) => return Goal::LeaveJoint,
        Kind::MergeInto(goal) => {
            return Goal::MergeInto { target: RegionId(goal.target), start: goal.start };
        }
        Kind::RollBackMerge(goal) => {
            return Goal::RollBackMerge { target: RegionId(goal.target), start: goal.start };
        }
        Kind::AddReplica(goal) => MemberChange::Add {
            to: NodeId(goal.to),
            role: match goal.analytics {
                true => ReplicaRole::Analytics,
                false => ReplicaRole::Standard,
            },
        },
        Kind::MoveReplica(goal) => {
            MemberChange::Move { from: NodeId(goal.from), to: NodeId(goal.to) }
        }
        Kind::RemoveReplica(goal) => MemberChange::Remove { from: NodeId(goal.from) },
        Kind::Promote(goal) => MemberChange::Promote { nodes: nodes(goal.stores) },
        Kind::Demote(goal) => MemberChange::Demote { nodes: nodes(goal.stores) },
    };
    Goal::Members(change)
}

pub(crate) fn lifecycle_to_wire(
    region: RegionId,
    records: &[MemberRecord],
) -> wire::GroupLifecycle {
    wire::GroupLifecycle {
        region_id: region.0,
        members: records.iter().map(record_to_wire).collect(),
    }
}

pub(crate) fn lifecycle_from_wire(
    wire: wire::GroupLifecycle,
) -> Result<(RegionId, Vec<MemberRecord>), BadCommand> {
    let records = wire.members.into_iter().map(record_from_wire).collect::<Result<_, _>>()?;
    Ok((RegionId(wire.region_id), records))
}

fn record_to_wire(record: &MemberRecord) -> wire::Lifecycle {
    let (aim, aim_node) = aim_to_wire(record.aim);
    let (state, ready_ms, deadline_ms) = match record.state {
        MemberState::Joining { deadline_ms } => (Stage::StateJoining, 0, deadline_ms),
        MemberState::Syncing => (Stage::Syncing, 0, 0),
        MemberState::Ready { ready_ms } => (Stage::Ready, ready_ms, 0),
        MemberState::Pairing { ready_ms, deadline_ms } => (Stage::Pairing, ready_ms, deadline_ms),
        MemberState::Promoting { ready_ms } => (Stage::Promoting, ready_ms, 0),
        MemberState::StandbyLearner => (Stage::StandbyLearner, 0, 0),
        MemberState::KeepAsLearner => (Stage::KeepAsLearner, 0, 0),
        MemberState::Active => (Stage::StateActive, 0, 0),
        MemberState::Zombie => (Stage::Zombie, 0, 0),
        MemberState::Removed => (Stage::Removed, 0, 0),
    };
    wire::Lifecycle {
        node_id: record.node.0,
        peer_id: record.peer.0,
        aim: aim.into(),
        aim_node,
        state: state.into(),
        ready_ms,
        deadline_ms,
        since_ms: record.since_ms,
        joined_ms: record.joined_ms,
        held: record.held,
        reason: record.reason.clone(),
        operator_id: record.operator,
        seen_conf_ver: record.seen,
        stale: record.stale,
        former: record.former.map(|former| {
            let (aim, node_id) = aim_to_wire(former);
            wire::FormerAim { aim: aim.into(), node_id }
        }),
        was_ready_ms: record.was_ready_ms.map_or(0, |(since_ms, _)| since_ms),
        lapsed_ms: record.was_ready_ms.map_or(0, |(_, until_ms)| until_ms),
    }
}

fn aim_to_wire(aim: Aim) -> (wire::LifecycleAim, u64) {
    let number = |node: Option<NodeId>| node.map_or(0, NodeId::get);
    match aim {
        Aim::Vote { replacing } => (wire::LifecycleAim::Vote, number(replacing)),
        Aim::Learn => (wire::LifecycleAim::Learn, 0),
        Aim::Leave { replaced_by } => (wire::LifecycleAim::Leave, number(replaced_by)),
    }
}

fn aim_from_wire(aim: i32, node: u64) -> Result<Aim, BadCommand> {
    let other = (node != 0).then_some(NodeId(node));
    let bad = |_| BadCommand::Bound("a lifecycle's intent or state");
    Ok(match wire::LifecycleAim::try_from(aim).map_err(bad)? {
        wire::LifecycleAim::Vote => Aim::Vote { replacing: other },
        wire::LifecycleAim::Learn => Aim::Learn,
        wire::LifecycleAim::Leave => Aim::Leave { replaced_by: other },
    })
}

fn record_from_wire(wire: wire::Lifecycle) -> Result<MemberRecord, BadCommand> {
    let bad = |_| BadCommand::Bound("a lifecycle's intent or state");
    let aim = aim_from_wire(wire.aim, wire.aim_node)?;
    let former = wire.former.map(|former| aim_from_wire(former.aim, former.node_id)).transpose()?;
    let (ready_ms, deadline_ms) = (wire.ready_ms, wire.deadline_ms);
    let state = match Stage::try_from(wire.state).map_err(bad)? {
        Stage::StateJoining => MemberState::Joining { deadline_ms },
        Stage::Syncing => MemberState::Syncing,
        Stage::Ready => MemberState::Ready { ready_ms },
        Stage::Pairing => MemberState::Pairing { ready_ms, deadline_ms },
        Stage::Promoting => MemberState::Promoting { ready_ms },
        Stage::StandbyLearner => MemberState::StandbyLearner,
        Stage::KeepAsLearner => MemberState::KeepAsLearner,
        Stage::StateActive => MemberState::Active,
        Stage::Zombie => MemberState::Zombie,
        Stage::Removed => MemberState::Removed,
    };
    Ok(MemberRecord {
        node: NodeId(wire.node_id),
        peer: PeerId(wire.peer_id),
        aim,
        state,
        since_ms: wire.since_ms,
        joined_ms: wire.joined_ms,
        former,
        stale: wire.stale,
        was_ready_ms: (wire.lapsed_ms != 0).then_some((wire.was_ready_ms, wire.lapsed_ms)),
        held: wire.held,
        reason: wire.reason,
        operator: wire.operator_id,
        seen: wire.seen_conf_ver,
        pace: CatchUpPace::new(wire.since_ms),
    })
}

impl From<&News> for wire::News {
    fn from(news: &News) -> Self {
        let severity = match news.severity {
            Severity::Info => wire::Severity::Info,
            Severity::Warning => wire::Severity::Warning,
            Severity::Critical => wire::Severity::Critical,
        };
        Self {
            at_ms: news.at_ms,
            severity: severity.into(),
            kind: news.kind.clone(),
            text: news.text.clone(),
            region_id: news.region.0,
            node_id: news.node.0,
        }
    }
}

impl TryFrom<wire::News> for News {
    type Error = BadCommand;

    fn try_from(wire: wire::News) -> Result<Self, BadCommand> {
        let severity = wire::Severity::try_from(wire.severity);
        Ok(Self {
            at_ms: wire.at_ms,
            severity: match severity.map_err(|_| BadCommand::Bound("a severity"))? {
                wire::Severity::Info => Severity::Info,
                wire::Severity::Warning => Severity::Warning,
                wire::Severity::Critical => Severity::Critical,
            },
            kind: wire.kind,
            text: wire.text,
            region: RegionId(wire.region_id),
            node: NodeId(wire.node_id),
        })
    }
}

pub(crate) fn event_to_wire(event: &ClusterEvent) -> wire::StoredEvent {
    wire::StoredEvent {
        sequence: event.sequence,
        news: Some((&event.news).into()),
        term: event.term.0,
        number: event.number,
    }
}

pub(crate) fn event_from_wire(wire: wire::StoredEvent) -> Result<ClusterEvent, BadCommand> {
    let news = wire.news.ok_or(BadCommand::Missing("its event"))?.try_into()?;
    Ok(ClusterEvent { sequence: wire.sequence, news, term: Term(wire.term), number: wire.number })
}

pub(crate) fn setting_to_wire(
    (name, value): (impl Into<String>, impl Into<String>),
) -> wire::Setting {
    wire::Setting { name: name.into(), value: value.into() }
}
