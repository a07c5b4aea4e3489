//! Builds the input of the [seat planner](crate::core::scheduling::seats), and carries out its
//! decisions: an offer becomes a command, and every other change goes to the member lifecycle.

use std::time::Duration;

use quorate_proto::phrase;
use quorate_proto::phrase::{Phrase, Subject};
use quorate_proto::wire::placement_state::OfferSeat;
use quorate_proto::{NodeId, StoreId};

use super::Membership;
use super::placement_membership::{change_placement_member, placement_group};
use crate::core::changes::lifecycle::{
    self, Group, MemberChange, MemberChangeError, MemberIntent, MemberRecord, MemberState,
};
use crate::core::changes::operators::OperatorError;
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::labels::LocationInterner;
use crate::core::cluster::nodes::NodeInfo;
use crate::core::cluster::stores::{PersistedStoreState, StoreState};
use crate::core::leader::facts::Facts;
use crate::core::leader::journal::Journal;
use crate::core::leader::node_counts::{min_voters, shrinking_to};
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::leader::running::{MemberAction, PLACEMENT_GROUP, RunningChanges};
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::seats::{
    Departure, SeatChange, SeatHolder, SeatHost, SeatStage, SeatView,
};

/// The time that nodes get to report to a new leader before it decides anything.
const REPORT_GRACE: Duration = Duration::from_secs(3);

/// How a node takes the seat of a voter that is removed on request.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant)] // One is returned per request.
pub enum Handover {
    /// A learner replaces the voter.
    Change(MemberChange),
    /// This command marks or unmarks the voter, and the seat planner does the rest.
    Mark(Command),
}

impl Membership {
    /// Makes the next change to the nodes' seats, and explains it in an event. Returns a command if
    /// the change needs one; do not call this again while that command is in flight.
    pub(crate) fn plan_seats(
        &mut self,
        facts: &Facts<'_>,
        changes: &mut RunningChanges,
        raft_progress: &RaftProgress,
        journal: &mut Journal,
    ) -> Option<Command> {
        if facts.state.nodes().is_empty() {
            return None;
        }
        let group = placement_group(changes, facts.state, raft_progress);
        let is_awaited = |store: &StoreId| {
            !self.node_contacts.contains_key(store) || facts.stores.last(*store).is_none()
        };
        let is_early = facts.now.since(facts.clock.started().now) < REPORT_GRACE;
        if group.is_joint() || (is_early && facts.state.nodes().keys().any(is_awaited)) {
            return None;
        }
        self.count_seat_failures(facts, changes);
        let (change, why) = self.seat_view(facts, changes, &group).plan()?;
        let limits = facts.state.settings().limits();
        let offer = |store: StoreId, is_offered| {
            Some(Command::OfferSeat(OfferSeat { store_id: store.0, is_offered, replacing: None }))
        };
        let (command, member_change) = match change {
            SeatChange::Offer(store) => (offer(store, true), None),
            SeatChange::Withdraw(store) => (offer(store, false), None),
            SeatChange::Move { from, to } => (None, Some(MemberChange::Move { from, to })),
            SeatChange::Release(from) => (None, Some(MemberChange::Remove { from })),
            SeatChange::Shrink(pair) => (None, Some(MemberChange::Demote { nodes: pair.into() })),
        };
        if let Some(change) = member_change {
            let records = changes.lifecycles().of(PLACEMENT_GROUP);
            // A refusal means that too few voters are alive now. The change is planned again.
            let records =
                lifecycle::begin(&group, records, &change, true, 0, &limits, facts.now_ms);
            changes.set_placement_records(records.ok()?);
        }
        let (kind, what) = describe(facts.state, change);
        journal.push(PendingEvent::new(
            Severity::Info,
            kind,
            what.and(format!(": {why}")),
            facts.now_ms,
        ));
        command
    }

    /// Returns how a node takes over if an administrator removes a voter that placement cannot do
    /// without, or cancels that. Returns `None` if the action needs no node, or none is free.
    pub(crate) fn plan_handover(
        &self,
        facts: &Facts<'_>,
        changes: &RunningChanges,
        raft_progress: &RaftProgress,
        (member, action): (NodeId, &MemberAction),
    ) -> Option<Handover> {
        let group = placement_group(changes, facts.state, raft_progress);
        let records = changes.lifecycles().of(PLACEMENT_GROUP);
        let mark = |store: StoreId, is_offered, replacing| {
            let offer = OfferSeat { store_id: store.0, is_offered, replacing: Some(replacing) };
            Some(Handover::Mark(Command::OfferSeat(offer)))
        };
        match (action, facts.state.successor_of(member).filter(|_| group.votes(member))) {
            (MemberAction::Cancel, Some(node)) => mark(node.store, false, 0),
            (MemberAction::Change(MemberChange::Remove { .. }), Some(node)) => {
                mark(node.store, node.is_offered_seat, member.0)
            }
            (MemberAction::Change(change @ MemberChange::Remove { .. }), None) => {
                let limits = facts.state.settings().limits();
                let alone =
                    lifecycle::begin(&group, records, change, false, 0, &limits, facts.now_ms);
                let is_needed = matches!(
                    alone,
                    Err(MemberChangeError::TooFewVoters { .. }
                        | MemberChangeError::NoVoterLeft(_)
                        | MemberChangeError::NoPartner(_)
                        | MemberChangeError::Joint(_))
                );
                if !is_needed || !group.votes(member) || facts.state.nodes().is_empty() {
                    return None;
                }
                let view = self.seat_view(facts, changes, &group);
                match (view.spare_for(member), view.successor_of(member)) {
                    (Some(to), _) => {
                        Some(Handover::Change(MemberChange::Move { from: member, to }))
                    }
                    (None, Some(store)) => mark(store, true, member.0),
                    (None, None) => None,
                }
            }
            (
                MemberAction::Change(_)
                | MemberAction::Hold
                | MemberAction::Release
                | MemberAction::Cancel,
                _,
            ) => None,
        }
    }

    /// Counts a failure for each `lifecycle.join_ms` in which a node leaves its offer unanswered,
    /// and at least one if its learner has stalled.
    fn count_seat_failures(&mut self, facts: &Facts<'_>, changes: &RunningChanges) {
        let timeout = Duration::from_millis(facts.state.settings().limits().join_ms);
        let records = changes.lifecycles().of(PLACEMENT_GROUP);
        for node in facts.state.nodes().values() {
            let Some(contact) = self.node_contacts.get_mut(&node.store) else { continue };
            if !node.is_offered_seat {
                contact.offered_at = None;
            } else if facts.now.since(*contact.offered_at.get_or_insert(facts.now)) >= timeout {
                contact.offered_at = None;
                contact.failures += 1;
            }
            if records.iter().any(|record| record.stale && node.members.contains(&record.node)) {
                contact.failures = contact.failures.max(1);
            }
        }
    }

    fn seat_view(&self, facts: &Facts<'_>, changes: &RunningChanges, group: &Group) -> SeatView {
        let mut locations = LocationInterner::new(&facts.policy.levels);
        let mut locate = |node: &NodeInfo| {
            let store = facts.state.stores().get(&node.store);
            store
                .map(|store| locations.locate(facts.policy.hosts.labels_of(store)))
                .unwrap_or_default()
        };
        let mut holders = Vec::new();
        let pending = facts.state.pending_candidates().map(|candidate| candidate.id);
        for member in facts.state.members().keys().copied().chain(pending) {
            let record =
                changes.lifecycles().of(PLACEMENT_GROUP).iter().find(|it| it.node == member);
            let Some(stage) = stage(group, member, record) else { continue };
            let is_demoted = record.is_some_and(|record| record.intent == MemberIntent::Learn);
            let departure = self.departure(facts, group, member);
            let node = facts.state.node_of(member);
            holders.push(SeatHolder {
                member,
                is_on_node: node.is_some(),
                location: node.map(&mut locate).unwrap_or_default(),
                stage,
                is_alive: group.member_on(member).is_some_and(|member| member.alive),
                departure: departure.or(is_demoted.then_some(Departure::Demoted)),
            });
        }
        let contact_timeout = Duration::from_millis(facts.state.settings().limits().contact_ms);
        let mut hosts = Vec::new();
        for node in facts.state.nodes().values() {
            let Some(store) = facts.state.stores().get(&node.store) else { continue };
            let contact = self.node_contacts.get(&node.store);
            // A node that has lost only its member's data can take its own seat over.
            let is_seated = facts.state.seat_of(node.store).is_some_and(|seat| {
                contact.is_none_or(|contact| contact.has_member)
                    || group.member_on(seat.id).is_some_and(|member| member.alive)
            });
            let is_free = !is_seated && !facts.state.has_pending_member(node);
            if node.is_offered_seat || (is_free && facts.reports.is_staying(store, facts.now)) {
                hosts.push(SeatHost {
                    store: node.store,
                    location: locate(node),
                    is_available: facts.stores.state(store, facts.now) == StoreState::Up
                        && facts.stores.last(node.store).is_some_and(|it| !it.stats.disk_full)
                        && contact.is_some_and(|it| facts.now.since(it.at) < contact_timeout),
                    is_offered: node.is_offered_seat,
                    failures: contact.map_or(0, |contact| contact.failures),
                });
            }
        }
        let min_voters =
            if shrinking_to(facts.state).is_some() { 1 } else { min_voters(facts.state) };
        SeatView { holders, hosts, min_voters }
    }

    /// Returns whether a member is lost or is being removed. A member that responds is never lost,
    /// whatever has happened to its store.
    fn departure(&self, facts: &Facts<'_>, group: &Group, member: NodeId) -> Option<Departure> {
        if facts.state.successor_of(member).is_some() {
            return Some(Departure::Removal);
        }
        let node = facts.state.node_of(member);
        let store = node.and_then(|node| facts.state.stores().get(&node.store));
        match store.map(|store| store.persisted_state) {
            Some(PersistedStoreState::Leaving { .. } | PersistedStoreState::Left) => {
                return Some(Departure::Removal);
            }
            Some(PersistedStoreState::Joining | PersistedStoreState::Active) | None => {}
        }
        let silent = group.member_on(member).filter(|member| !member.alive)?;
        let has_lost_data = node.is_some_and(|node| {
            node.is_offered_seat
                || node.members.last() != Some(&member)
                || self.node_contacts.get(&node.store).is_some_and(|it| !it.has_member)
        });
        let is_lost = has_lost_data
            || store.is_some_and(|store| facts.stores.is_lost(store, facts.now))
            || silent.silent_ms >= facts.state.settings().store_down_ms();
        is_lost.then_some(Departure::Lost)
    }
}

/// Rolls back the part of a voter's handover that has begun. Its mark must be cleared too, or
/// the handover would begin again.
///
/// # Errors
/// It is too late for that.
pub(crate) fn cancel_handover(
    facts: &Facts<'_>,
    changes: &mut RunningChanges,
    raft_progress: &RaftProgress,
    member: NodeId,
    journal: &mut Journal,
) -> Result<(), OperatorError> {
    if changes.lifecycles().of(PLACEMENT_GROUP).iter().all(|record| record.node != member) {
        return Ok(());
    }
    change_placement_member(
        facts,
        changes,
        raft_progress,
        member,
        MemberAction::Cancel,
        false,
        journal,
    )
}

/// Returns a member's stage, or `None` if it is already on its way out.
fn stage(group: &Group, member: NodeId, record: Option<&MemberRecord>) -> Option<SeatStage> {
    let is_voter = group.votes(member);
    let Some(record) = record else {
        return Some(if is_voter { SeatStage::Voter } else { SeatStage::Waiting });
    };
    let is_joining = matches!(record.state, MemberState::Joining { .. });
    let is_stalled = record.stale || record.state == MemberState::Zombie;
    match record.intent {
        MemberIntent::Leave { .. } => None,
        MemberIntent::Learn => (!is_voter).then_some(SeatStage::Stalled),
        MemberIntent::Vote { .. } if is_voter => Some(SeatStage::Voter),
        MemberIntent::Vote { replacing: Some(_) } => Some(SeatStage::Replacing),
        MemberIntent::Vote { .. } if is_joining || record.held => Some(SeatStage::Waiting),
        MemberIntent::Vote { .. } if is_stalled => Some(SeatStage::Stalled),
        MemberIntent::Vote { .. } => Some(SeatStage::Spare),
    }
}

/// Returns the kind and the text of a change's event.
fn describe(state: &ClusterState, change: SeatChange) -> (&'static str, Phrase) {
    let name = |member: NodeId| match state.node_of(member) {
        Some(node) => phrase![lifecycle::name(PLACEMENT_GROUP, member), " on ", node.store],
        None => Subject::Member(member).into(),
    };
    match change {
        SeatChange::Offer(store) => {
            ("seat-offered", phrase![store, " is offered a placement seat"])
        }
        SeatChange::Withdraw(store) => {
            ("seat-withdrawn", phrase![store, " is no longer offered a placement seat"])
        }
        SeatChange::Move { from, to } => {
            ("seat-moving", phrase![name(to), " takes over from ", name(from)])
        }
        SeatChange::Release(member) => {
            ("seat-released", phrase![name(member), " gives up its seat"])
        }
        SeatChange::Shrink([one, other]) => {
            ("seat-released", phrase![name(one), " and ", name(other), " give up their votes"])
        }
    }
}
