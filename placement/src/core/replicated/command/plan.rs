//! Encoding of operators, lifecycles (each Raft group's `MemberRecord`s), events and slow stores.
//! Commands and stored records share this format.
//!
//! The protobuf schema uses other names: `news` are events, `notes` are operator outcomes, and an
//! `aim` is a `MemberIntent`.

use std::time::Duration;

use quorate_proto::wire::placement_state::goal::{self, Kind};
use quorate_proto::wire::placement_state::{self as wire, LifecycleState as Stage};
use quorate_proto::{Epoch, KeyRange, NodeId, PeerId, RegionId, StoreId, Term, old_encodings};

use super::scheduling_fields::{ended_from_wire, ended_to_wire};
use super::{BadCommand, Plan};
use crate::core::changes::lifecycle::{
    CatchUpProgress, KeySpan, LearnerPurpose, MemberChange, MemberIntent, MemberRecord,
    MemberState, ReplicaRole,
};
use crate::core::changes::operators::{Operator, OperatorGoal};
use crate::core::cluster::events::{ClusterEvent, EventBatch, MAX_BATCH, PendingEvent, Severity};
use crate::core::cluster::slow_stores::{Fault, SlowCause, SlowStore, SlowStores};
use crate::core::replicated::operator_history::MAX_OUTCOMES_PER_ENTRY;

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
            news: plan.events.content.iter().map(Into::into).collect(),
            notes: plan.outcomes.iter().map(|ended| ended_to_wire(ended, 0)).collect(),
            slow_stores: plan.slow_stores.as_ref().map(slow_stores_to_wire),
            receipts: plan.receipts.clone(),
        }
    }
}

impl TryFrom<wire::SavePlan> for Plan {
    type Error = BadCommand;

    fn try_from(wire: wire::SavePlan) -> Result<Self, BadCommand> {
        if wire.news.len() > MAX_BATCH {
            return Err(BadCommand::Bound("events per batch"));
        }
        if wire.notes.len() > MAX_OUTCOMES_PER_ENTRY {
            return Err(BadCommand::Bound("operator outcomes per batch"));
        }
        let content =
            wire.news.into_iter().map(PendingEvent::try_from).collect::<Result<_, _>>()?;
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
            events: EventBatch { term: Term(wire.term), first: wire.first_news, content },
            outcomes: wire
                .notes
                .into_iter()
                .map(|note| ended_from_wire(note).map(|(_, ended)| ended))
                .collect::<Result<_, _>>()?,
            slow_stores: wire.slow_stores.map(slow_stores_from_wire),
            receipts: wire.receipts,
        })
    }
}

pub(crate) fn slow_stores_to_wire(stores: &SlowStores) -> wire::SlowStores {
    let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    let stores = stores.iter().map(|(id, slow)| {
        let mut entry =
            wire::SlowStore { store_id: id.0, relapses: slow.relapses, ..Default::default() };
        match slow.cause {
            SlowCause::Disk { fsync_latency, peers_fsync } => {
                (entry.fsync_us, entry.peers_fsync_us) =
                    (micros(fsync_latency), micros(peers_fsync));
            }
            SlowCause::Failing(fault) => entry.fault = fault_to_wire(fault).into(),
        }
        entry
    });
    wire::SlowStores { stores: stores.collect() }
}

fn fault_to_wire(fault: Fault) -> wire::StoreFault {
    match fault {
        Fault::Crash => wire::StoreFault::Crash,
        Fault::Restart => wire::StoreFault::Restart,
        Fault::Freeze => wire::StoreFault::Freeze,
        Fault::Network => wire::StoreFault::Network,
        Fault::Outage => wire::StoreFault::Outage,
        Fault::LostLeadership => wire::StoreFault::LostLeadership,
        Fault::FailedTransfer => wire::StoreFault::FailedTransfer,
    }
}

pub(crate) fn slow_stores_from_wire(wire: wire::SlowStores) -> SlowStores {
    let entry = |wire: wire::SlowStore| {
        let [fsync_latency, peers_fsync] =
            [wire.fsync_us, wire.peers_fsync_us].map(Duration::from_micros);
        let fault = Fault::ALL.into_iter().find(|it| i32::from(fault_to_wire(*it)) == wire.fault);
        let cause =
            fault.map_or(SlowCause::Disk { fsync_latency, peers_fsync }, SlowCause::Failing);
        (StoreId(wire.store_id), SlowStore { cause, relapses: wire.relapses })
    };
    wire.stores.into_iter().map(entry).collect()
}

impl From<&Operator> for wire::Operator {
    fn from(operator: &Operator) -> Self {
        Self {
            id: operator.id,
            region_id: operator.region.0,
            epoch: Some(operator.epoch.into()),
            goal: Some(wire::Goal { kind: Some(goal_to_wire(&operator.goal)) }),
            by: operator.proposer.clone(),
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
            proposer: wire.by,
            reason: wire.reason,
            began_ms: wire.began_ms,
            deadline_ms: wire.deadline_ms,
        })
    }
}

fn goal_to_wire(goal: &OperatorGoal) -> Kind {
    let numbers = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    match goal {
        OperatorGoal::TransferLeader { from, to } => {
            Kind::TransferLeader(goal::TransferLeader { from: from.0, to: to.0 })
        }
        OperatorGoal::Split { keys } => Kind::Split(goal::Split { keys: keys.clone() }),
        OperatorGoal::SplitByLoad { parts } => {
            Kind::Split(goal::Split { keys: old_encodings::load_split_keys(*parts) })
        }
        OperatorGoal::Members(MemberChange::Add { to, role }) => {
            let analytics = *role == ReplicaRole::PermanentLearner;
            Kind::AddReplica(goal::AddReplica { to: to.0, analytics })
        }
        OperatorGoal::Members(MemberChange::Move { from, to }) => {
            Kind::MoveReplica(goal::MoveReplica { from: from.0, to: to.0 })
        }
        OperatorGoal::Members(MemberChange::Remove { from }) => {
            Kind::RemoveReplica(goal::RemoveReplica { from: from.0 })
        }
        OperatorGoal::Members(MemberChange::Promote { nodes }) => {
            Kind::Promote(goal::Promote { stores: numbers(nodes) })
        }
        OperatorGoal::Members(MemberChange::Demote { nodes }) => {
            Kind::Demote(goal::Demote { stores: numbers(nodes) })
        }
        OperatorGoal::LeaveJoint => Kind::LeaveJoint(goal::LeaveJoint {}),
        OperatorGoal::MergeInto { target, start } => {
            Kind::MergeInto(goal::MergeInto { target: target.0, start: start.clone() })
        }
        OperatorGoal::RollBackMerge { target, start } => {
            Kind::RollBackMerge(goal::RollBackMerge { target: target.0, start: start.clone() })
        }
    }
}

fn goal_from_wire(goal: Kind) -> OperatorGoal {
    let nodes = |numbers: Vec<u64>| numbers.into_iter().map(NodeId).collect();
    let change = match goal {
        Kind::TransferLeader(goal) => {
            return OperatorGoal::TransferLeader { from: StoreId(goal.from), to: StoreId(goal.to) };
        }
        Kind::Split(goal::Split { keys }) => {
            return match old_encodings::load_split_parts(&keys) {
                Some(parts) => OperatorGoal::SplitByLoad { parts },
                None => OperatorGoal::Split { keys },
            };
        }
        Kind::LeaveJoint(goal::LeaveJoint {}) => return OperatorGoal::LeaveJoint,
        Kind::MergeInto(goal) => {
            return OperatorGoal::MergeInto { target: RegionId(goal.target), start: goal.start };
        }
        Kind::RollBackMerge(goal) => {
            return OperatorGoal::RollBackMerge {
                target: RegionId(goal.target),
                start: goal.start,
            };
        }
        Kind::AddReplica(goal) => MemberChange::Add {
            to: NodeId(goal.to),
            role: match goal.analytics {
                true => ReplicaRole::PermanentLearner,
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
    OperatorGoal::Members(change)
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
    let (intent, aim_node) = intent_to_wire(record.intent);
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
    let purpose = match record.purpose {
        LearnerPurpose::Unknown => wire::LearnerPurpose::UnknownPurpose,
        LearnerPurpose::Voter => wire::LearnerPurpose::ForVoter,
        LearnerPurpose::Rule => wire::LearnerPurpose::ForRule,
        LearnerPurpose::Request => wire::LearnerPurpose::OnRequest,
    };
    wire::Lifecycle {
        node_id: record.node.0,
        peer_id: record.peer.0,
        aim: intent.into(),
        aim_node,
        state: state.into(),
        ready_ms,
        deadline_ms,
        since_ms: record.since_ms,
        joined_ms: record.joined_ms,
        held: record.held,
        reason: record.reason.clone(),
        operator_id: record.operator,
        seen_conf_ver: record.first_conf_ver,
        stale: record.stale,
        former: record.former_intent.map(|former| {
            let (intent, node_id) = intent_to_wire(former);
            wire::FormerAim { aim: intent.into(), node_id }
        }),
        is_for_rule: record.is_for_rule,
        purpose: purpose.into(),
        span: record.span.clone().map(|KeySpan { range, version }| wire::RecordedSpan {
            start_key: range.start,
            end_key: range.end,
            version,
        }),
        was_ready_ms: record.was_ready_ms.map_or(0, |(since_ms, _)| since_ms),
        lapsed_ms: record.was_ready_ms.map_or(0, |(_, until_ms)| until_ms),
    }
}

fn intent_to_wire(intent: MemberIntent) -> (wire::LifecycleAim, u64) {
    let number = |node: Option<NodeId>| node.map_or(0, NodeId::get);
    match intent {
        MemberIntent::Vote { replacing } => (wire::LifecycleAim::Vote, number(replacing)),
        MemberIntent::Learn => (wire::LifecycleAim::Learn, 0),
        MemberIntent::Leave { replaced_by } => (wire::LifecycleAim::Leave, number(replaced_by)),
    }
}

fn intent_from_wire(intent: i32, node: u64) -> Result<MemberIntent, BadCommand> {
    let other = (node != 0).then_some(NodeId(node));
    let bad = |_| BadCommand::Bound("a lifecycle's intent or state");
    Ok(match wire::LifecycleAim::try_from(intent).map_err(bad)? {
        wire::LifecycleAim::Vote => MemberIntent::Vote { replacing: other },
        wire::LifecycleAim::Learn => MemberIntent::Learn,
        wire::LifecycleAim::Leave => MemberIntent::Leave { replaced_by: other },
    })
}

fn record_from_wire(wire: wire::Lifecycle) -> Result<MemberRecord, BadCommand> {
    let bad = |_| BadCommand::Bound("a lifecycle's intent or state");
    let intent = intent_from_wire(wire.aim, wire.aim_node)?;
    let former =
        wire.former.map(|former| intent_from_wire(former.aim, former.node_id)).transpose()?;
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
        intent,
        state,
        since_ms: wire.since_ms,
        joined_ms: wire.joined_ms,
        former_intent: former,
        stale: wire.stale,
        is_for_rule: wire.is_for_rule,
        purpose: match wire::LearnerPurpose::try_from(wire.purpose).map_err(bad)? {
            wire::LearnerPurpose::UnknownPurpose => LearnerPurpose::Unknown,
            wire::LearnerPurpose::ForVoter => LearnerPurpose::Voter,
            wire::LearnerPurpose::ForRule => LearnerPurpose::Rule,
            wire::LearnerPurpose::OnRequest => LearnerPurpose::Request,
        },
        span: wire.span.map(|span| KeySpan {
            range: KeyRange::new(span.start_key, span.end_key),
            version: span.version,
        }),
        was_ready_ms: (wire.lapsed_ms != 0).then_some((wire.was_ready_ms, wire.lapsed_ms)),
        held: wire.held,
        reason: wire.reason,
        operator: wire.operator_id,
        first_conf_ver: wire.seen_conf_ver,
        catch_up: CatchUpProgress::new(wire.since_ms),
    })
}

impl From<&PendingEvent> for wire::News {
    fn from(content: &PendingEvent) -> Self {
        let severity = match content.severity {
            Severity::Info => wire::Severity::Info,
            Severity::Warning => wire::Severity::Warning,
            Severity::Critical => wire::Severity::Critical,
        };
        Self {
            at_ms: content.at_ms,
            severity: severity.into(),
            kind: content.kind.clone(),
            text: content.text.clone(),
            mentions: content.mentions.clone(),
            promoted: content.promoted.clone(),
            region_id: content.region.0,
            node_id: content.node.0,
        }
    }
}

impl TryFrom<wire::News> for PendingEvent {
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
            mentions: wire.mentions,
            promoted: wire.promoted,
            region: RegionId(wire.region_id),
            node: NodeId(wire.node_id),
        })
    }
}

pub(crate) fn event_to_wire(event: &ClusterEvent) -> wire::StoredEvent {
    wire::StoredEvent {
        sequence: event.sequence,
        news: Some((&event.content).into()),
        term: event.term.0,
        number: event.number,
    }
}

pub(crate) fn event_from_wire(wire: wire::StoredEvent) -> Result<ClusterEvent, BadCommand> {
    let content = wire.news.ok_or(BadCommand::Missing("its event"))?.try_into()?;
    Ok(ClusterEvent {
        sequence: wire.sequence,
        content,
        term: Term(wire.term),
        number: wire.number,
    })
}

pub(crate) fn setting_to_wire(
    (name, value): (impl Into<String>, impl Into<String>),
) -> wire::Setting {
    wire::Setting { name: name.into(), value: value.into() }
}
