//! One step of the member lifecycle state machine (join as a learner, become a voter, leave) for
//! one Raft group.

use quorate_proto::{NodeId, PeerId, RegionId, Role, phrase};

use super::change::{ConfChange, ConfStep, StepResult};
use super::group::{Group, MemberStatus};
use super::limits::LifecycleLimits;
use super::observe::extend_retention;
use super::promotion::Promotion;
use super::safety::check_joint_change;
use super::{MemberIntent, MemberRecord, MemberState, next};
use crate::core::cluster::events::{PendingEvent, Severity};

/// Updates the members' lifecycle records from the group's reported state, and returns the next
/// action and the new events.
pub fn step(
    group: &Group,
    records: &[MemberRecord],
    limits: &LifecycleLimits,
    now_ms: u64,
) -> StepResult {
    // The report is stale if a member was already seen in a newer configuration.
    if records.iter().any(|record| record.first_conf_ver > group.conf_ver) {
        let next = ConfStep::Wait("its newest configuration is not reported yet".to_owned());
        return StepResult { records: records.to_vec(), next, events: Vec::new() };
    }
    if group.leader.is_none() {
        // Without a leader's report the member list may be stale, so it shows neither joins nor
        // removals.
        let next = match records.is_empty() && !group.is_joint() {
            true => ConfStep::Nothing,
            false => ConfStep::Wait("the group has no reporting leader".to_owned()),
        };
        let mut records = records.to_vec();
        records.iter_mut().for_each(|record| extend_retention(record, limits, now_ms));
        return StepResult { records, next, events: Vec::new() };
    }
    let mut ctx = LifecycleStep {
        group,
        limits,
        now_ms,
        records: records.to_vec(),
        events: Vec::new(),
        promoted: Vec::new(),
        newly_ready: Vec::new(),
    };
    ctx.observe();
    ctx.emit_promoted();
    let next = next::next(&mut ctx);
    ctx.settle(&next);
    check(group, &next);
    StepResult { records: ctx.records, next, events: ctx.events }
}

/// Asserts the safety of a step before it is issued, independently of the records: a joint change
/// yields an odd number of voters with a live majority, a new peer id is not in use, only learners
/// are removed, and the leader keeps its vote.
fn check(group: &Group, next: &ConfStep) {
    if let ConfStep::TransferLeader { to, .. } = next {
        let remains_voter = group.voters().any(|member| member.node == *to);
        assert!(
            remains_voter,
            "{}: leader transfer target {to:?} is not a voter in the new configuration",
            group.id
        );
    }
    let ConfStep::Change(change) = next else { return };
    match change {
        ConfChange::EnterJoint { promote, demote } => {
            let verdict = check_joint_change(group, promote, demote);
            assert!(
                verdict.is_ok(),
                "{}: promoting {promote:?} and demoting {demote:?} is unsafe: {verdict:?}",
                group.id
            );
        }
        ConfChange::AddLearner { node, peer } => {
            assert!(
                group.member_on(*node).is_none(),
                "{}: cannot add a learner on {node:?}, which already has a replica",
                group.id
            );
            let is_new = peer.0 != 0 && group.peer(*peer).is_none();
            assert!(is_new, "{}: new peer id {peer} is 0 or already in use", group.id);
        }
        ConfChange::LeaveJoint => {
            let is_demoted = group.leader_member().is_some_and(|it| it.role == Role::DemotingVoter);
            assert!(!is_demoted, "{}: LeaveJoint would demote the leader", group.id);
        }
        ConfChange::RemoveLearner { peer } => {
            let is_learner =
                group.members.iter().any(|it| it.peer == *peer && it.role == Role::Learner);
            assert!(is_learner, "{}: {peer} is being removed but is not a learner", group.id);
        }
    }
}

/// The working state of one step.
pub(super) struct LifecycleStep<'a> {
    pub(super) group: &'a Group,
    pub(super) limits: &'a LifecycleLimits,
    pub(super) now_ms: u64,
    pub(super) records: Vec<MemberRecord>,
    events: Vec<PendingEvent>,
    /// The members that became voters, each with the voter that it replaced.
    pub(super) promoted: Vec<(NodeId, Option<NodeId>)>,
    /// The members that became ready in this step. Their event is recorded once the next action is
    /// known.
    newly_ready: Vec<NodeId>,
}

impl LifecycleStep<'_> {
    pub(super) fn emit(&mut self, node: NodeId, kind: &str, severity: Severity, what: &str) {
        let text = phrase![self.group.qualified_name(node), " ", what];
        let event = PendingEvent::new(severity, kind, text, self.now_ms);
        self.events.push(event.with_region(self.group.id).with_node(node));
    }

    /// Resets members that are no longer chosen for promotion to `Ready`, records the
    /// `member-ready` events, and drops the records of voters that have no pending change.
    fn settle(&mut self, next: &ConfStep) {
        let mut chosen: &[PeerId] = &[];
        if let ConfStep::Change(ConfChange::EnterJoint { promote, .. }) = next {
            chosen = promote;
        }
        let (group, now_ms) = (self.group, self.now_ms);
        for record in &mut self.records {
            let is_learner =
                group.member_on(record.node).is_some_and(|member| member.role == Role::Learner);
            if let MemberState::Promoting { ready_ms } = record.state
                && is_learner
                && !chosen.contains(&record.peer)
            {
                record.enter(MemberState::Ready { ready_ms }, "not promoted yet", now_ms);
            }
        }
        let (voters, target) = (group.voters().count(), group.target_voters);
        for node in std::mem::take(&mut self.newly_ready) {
            let is_pairing = |record: &MemberRecord| {
                record.node == node && matches!(record.state, MemberState::Pairing { .. })
            };
            let what = match self.records.iter().any(is_pairing) {
                true => format!("ready, waiting for a partner (voters {voters}, target {target})"),
                false => format!("ready (voters {voters}, target {target})"),
            };
            self.emit(node, "member-ready", Severity::Info, &what);
        }
        self.records.retain(|record| {
            record.state != MemberState::Active
                || !matches!(record.intent, MemberIntent::Vote { .. })
        });
    }

    pub(super) fn describe_progress(&self, record: &MemberRecord, member: &MemberStatus) -> String {
        match member.snapshot_progress {
            Some((sent, total)) => format!("syncing, snapshot {sent} of {total} bytes"),
            None => {
                let (matched, last) = (record.catch_up.matched().0, self.group.last_index.0);
                format!("syncing, match {matched} of {last}")
            }
        }
    }

    /// Moves a learner from syncing to ready, and back if it falls behind.
    pub(super) fn update_readiness(&mut self, record: &mut MemberRecord, member: &MemberStatus) {
        let ready = record.catch_up.check_ready(member, self.group, self.limits, self.now_ms);
        if record.catch_up.is_progressing() {
            record.stale = false;
        }
        match (record.state, ready) {
            (MemberState::Syncing, Ok(())) => match record.intent {
                MemberIntent::Learn => self.keep_as_learner(record),
                MemberIntent::Vote { .. } | MemberIntent::Leave { .. } => {
                    let ready_ms = record.ready_since(self.limits, self.now_ms);
                    record.enter(MemberState::Ready { ready_ms }, String::new(), self.now_ms);
                    self.newly_ready.push(record.node);
                }
            },
            (MemberState::Syncing, Err(why)) => {
                if !self.mark_if_stale(record, member, &why) {
                    record.reason = why;
                }
            }
            (
                MemberState::Ready { ready_ms }
                | MemberState::Pairing { ready_ms, .. }
                | MemberState::Promoting { ready_ms },
                Err(why),
            ) => {
                record.end_ready_period(ready_ms, self.now_ms);
                let what = format!("is no longer ready: {why}");
                record.enter(MemberState::Syncing, why, self.now_ms);
                self.emit(record.node, "member-behind", Severity::Info, &what);
            }
            (MemberState::Ready { ready_ms } | MemberState::Promoting { ready_ms }, Ok(())) => {
                let timed_out = self.now_ms.saturating_sub(ready_ms) >= self.limits.promotion_ms;
                if timed_out && !record.held {
                    self.move_to_standby(
                        record,
                        "it was not promoted within lifecycle.promotion_ms",
                    );
                }
            }
            (MemberState::Pairing { deadline_ms, .. }, Ok(())) => {
                if self.now_ms >= deadline_ms && !record.held {
                    self.move_to_standby(record, "no second learner became ready in time");
                }
            }
            (MemberState::StandbyLearner, Ok(())) if record.intent == MemberIntent::Learn => {
                self.keep_as_learner(record);
            }
            (MemberState::StandbyLearner | MemberState::KeepAsLearner, Ok(())) => {}
            (MemberState::StandbyLearner | MemberState::KeepAsLearner, Err(why)) => {
                self.mark_if_stale(record, member, &why);
            }
            // The caller handles these states, which do not depend on readiness.
            (
                MemberState::Joining { .. }
                | MemberState::Active
                | MemberState::Zombie
                | MemberState::Removed,
                Ok(()) | Err(_),
            ) => {}
        }
    }

    fn keep_as_learner(&mut self, record: &mut MemberRecord) {
        record.enter(MemberState::KeepAsLearner, "an analytics replica", self.now_ms);
        self.emit(record.node, "member-ready", Severity::Info, "ready, stays a learner");
    }

    /// Marks a lagging learner as stale if it has stalled for too long. Returns whether it just
    /// became stale.
    fn mark_if_stale(
        &mut self,
        record: &mut MemberRecord,
        member: &MemberStatus,
        why: &str,
    ) -> bool {
        let stalled = record.catch_up.is_stalled(member, self.group, self.limits, self.now_ms);
        if !stalled || record.held || record.stale {
            return false;
        }
        let stalled_secs = self.now_ms.saturating_sub(record.catch_up.active_ms()) / 1_000;
        let reason = format!("no progress for {stalled_secs} s: {why}");
        let suffix = self.enter_standby(record, &reason);
        record.stale = true;
        let what = format!("is stale, {reason}{suffix}");
        self.emit(record.node, "member-stale", Severity::Warning, &what);
        true
    }

    /// Puts a learner on standby: it keeps replicating until a voter is needed. If that cancels the
    /// replacement of a voter, returns a message suffix such as `, s2 stays`.
    fn enter_standby(&self, record: &mut MemberRecord, why: &str) -> String {
        record.enter(MemberState::StandbyLearner, why, self.now_ms);
        // A learner that was inherited in a split, or is in the placement group, has no operator
        // that would abort the replacement, so the replacement is cancelled here.
        let has_operator = record.operator != 0 && self.group.id != RegionId(0);
        match &mut record.intent {
            MemberIntent::Vote { replacing } if !has_operator => {
                let old = replacing.take();
                old.map(|old| format!(", {} stays", self.group.name(old))).unwrap_or_default()
            }
            MemberIntent::Vote { .. } | MemberIntent::Learn | MemberIntent::Leave { .. } => {
                String::new()
            }
        }
    }

    fn move_to_standby(&mut self, record: &mut MemberRecord, why: &str) {
        let suffix = self.enter_standby(record, why);
        let what = format!("is now a standby learner: {why}{suffix}");
        self.emit(record.node, "member-standby", Severity::Info, &what);
    }

    /// Records one event for all members that were promoted in one joint change.
    fn emit_promoted(&mut self) {
        let promoted = std::mem::take(&mut self.promoted);
        let Some((first, replaced)) = promoted.first().copied() else { return };
        let learners = promoted.iter().map(|(node, _)| *node).collect();
        let (region, voters) = (self.group.id, self.group.voters().count());
        let event = Promotion { region, learners, replaced, voters }.event(self.now_ms);
        self.events.push(event.with_node(first));
    }
}
