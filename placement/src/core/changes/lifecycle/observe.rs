//! Updates the members' lifecycle states (`MemberRecord`) from the Raft group's reported
//! configuration.

use quorate_proto::{NodeId, Role};

use super::group::MemberStatus;
use super::limits::{LifecycleLimits, REMOVED_RETENTION_MS};
use super::safety::can_commit;
use super::step::LifecycleStep;
use super::{MemberIntent, MemberRecord, MemberState};
use crate::core::cluster::events::Severity;

impl LifecycleStep<'_> {
    pub(super) fn observe(&mut self) {
        let records = std::mem::take(&mut self.records);
        for mut record in records {
            let member = self.group.member_on(record.node).cloned();
            let keep = match member {
                // The member was removed or its join was aborted, and a new peer is on its node.
                // An older peer is the late result of an earlier attempt, and takes over the record.
                Some(member)
                    if record.state == MemberState::Removed
                        && record.peer != member.peer
                        && (record.first_conf_ver != 0 || record.peer < member.peer) =>
                {
                    false
                }
                Some(member) => {
                    record.peer = member.peer;
                    if record.first_conf_ver == 0 {
                        record.first_conf_ver = self.group.conf_ver;
                    }
                    self.observe_present(&mut record, &member);
                    true
                }
                // `first_conf_ver` is the first `conf_ver` that contained the member. Only its
                // absence from a later configuration proves its removal.
                None if record.first_conf_ver != 0
                    && record.first_conf_ver >= self.group.conf_ver =>
                {
                    true
                }
                None => self.observe_absent(&mut record),
            };
            if keep {
                self.records.push(record);
            }
        }
        self.adopt_demoted();
        self.cancel_unreplaced_removals();
    }

    /// Cancels the removal of each voter whose replacement has become a standby learner or now
    /// replaces another voter.
    fn cancel_unreplaced_removals(&mut self) {
        let replaced: Vec<NodeId> = self
            .records
            .iter()
            .filter_map(|record| match record.intent {
                MemberIntent::Vote { replacing } => replacing,
                MemberIntent::Learn | MemberIntent::Leave { .. } => None,
            })
            .collect();
        let group = self.group;
        self.records.retain(|record| {
            !matches!(record.intent, MemberIntent::Leave { replaced_by: Some(_) })
                || replaced.contains(&record.node)
                || group.member_on(record.node).is_none_or(|member| member.role != Role::Voter)
        });
    }

    /// Creates a record for a demoting voter that has none, because its operator was aborted while
    /// `EnterJoint` was in flight. The member will be removed, since another voter has replaced it.
    fn adopt_demoted(&mut self) {
        let group = self.group;
        for member in group.members.iter().filter(|member| member.role == Role::DemotingVoter) {
            if self.records.iter().all(|record| record.node != member.node) {
                let leave = MemberIntent::Leave { replaced_by: None };
                let record = MemberRecord::for_existing(
                    group,
                    member,
                    leave,
                    MemberState::Active,
                    self.now_ms,
                );
                self.records.push(record);
            }
        }
    }

    /// Updates the record of a member that is not in the configuration. Returns whether to keep it.
    fn observe_absent(&mut self, record: &mut MemberRecord) -> bool {
        match record.state {
            MemberState::Joining { deadline_ms } if self.now_ms >= deadline_ms => {
                // The `AddLearner` entry may be in the Raft log already and commit later. Keep the
                // record, so that the learner is removed again if it appears.
                let why = format!(
                    "not in the applied configuration after {} ms: rolled back",
                    self.limits.join_ms
                );
                record.intent = MemberIntent::Leave { replaced_by: None };
                record.enter(MemberState::Removed, why, self.now_ms);
                self.emit(
                    record.node,
                    "member-join-failed",
                    Severity::Warning,
                    "did not join in time, rolled back",
                );
                true
            }
            MemberState::Joining { .. } => true,
            MemberState::Removed => {
                if can_commit(self.group).is_err() {
                    extend_retention(record, self.limits, self.now_ms);
                }
                let is_recent =
                    self.now_ms.saturating_sub(record.since_ms) < retention_ms(self.limits);
                // Keep the record of a cancelled join while an administrator has paused it
                // (`held`).
                record.held || (record.peer.0 != 0 && is_recent)
            }
            MemberState::Syncing
            | MemberState::Ready { .. }
            | MemberState::Pairing { .. }
            | MemberState::Promoting { .. }
            | MemberState::StandbyLearner
            | MemberState::KeepAsLearner
            | MemberState::Active
            | MemberState::Zombie => {
                let why = match (record.state, record.intent) {
                    (MemberState::Zombie, _) => "was unreachable for too long",
                    (_, MemberIntent::Leave { replaced_by: Some(_) }) => "replaced",
                    (_, MemberIntent::Leave { replaced_by: None }) => "on request",
                    (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => "by an external change",
                };
                record.intent = MemberIntent::Leave { replaced_by: None };
                record.enter(MemberState::Removed, why, self.now_ms);
                self.emit(record.node, "member-removed", Severity::Info, "removed");
                true
            }
        }
    }

    fn observe_present(&mut self, record: &mut MemberRecord, member: &MemberStatus) {
        record.catch_up.observe(member, self.group, self.limits, self.now_ms);
        match member.role {
            Role::Voter | Role::DemotingVoter => {
                if record.state != MemberState::Active {
                    let replaced = match record.intent {
                        MemberIntent::Vote { replacing } => replacing,
                        MemberIntent::Learn | MemberIntent::Leave { .. } => None,
                    };
                    record.enter(MemberState::Active, String::new(), self.now_ms);
                    record.operator = 0;
                    record.former_intent = None;
                    self.promoted.push((record.node, replaced));
                    if let MemberIntent::Vote { replacing } = &mut record.intent {
                        *replacing = None;
                    }
                }
            }
            Role::IncomingVoter => {
                match record.intent {
                    MemberIntent::Vote { .. } => {}
                    // The operator was aborted while `EnterJoint` was in flight. A joint
                    // configuration is never rolled back, so the member becomes a voter anyway.
                    MemberIntent::Learn | MemberIntent::Leave { .. } => {
                        record.intent = MemberIntent::Vote { replacing: None }
                    }
                }
                let ready_ms = record.state.ready_since().unwrap_or(self.now_ms);
                let state = MemberState::Promoting { ready_ms };
                record.enter(state, "the joint configuration is in effect", self.now_ms);
            }
            Role::Learner => self.observe_learner(record, member),
        }
    }

    fn observe_learner(&mut self, record: &mut MemberRecord, member: &MemberStatus) {
        match record.state {
            MemberState::Joining { .. } => {
                record.enter(MemberState::Syncing, String::new(), self.now_ms);
                self.emit(record.node, "member-joined", Severity::Info, "joined as learner");
                let progress = self.describe_progress(record, member);
                self.emit(record.node, "member-syncing", Severity::Info, &progress);
            }
            // A delayed `AddLearner` applied after its rollback. A later step removes the learner.
            MemberState::Removed => {}
            MemberState::Active => {
                let (state, reason) = match record.intent {
                    MemberIntent::Leave { .. } => {
                        (MemberState::StandbyLearner, "demoted, to be removed")
                    }
                    MemberIntent::Learn => (MemberState::KeepAsLearner, "demoted on request"),
                    MemberIntent::Vote { .. } => (MemberState::StandbyLearner, "demoted"),
                };
                record.enter(state, reason, self.now_ms);
                self.emit(record.node, "member-demoted", Severity::Info, "demoted to learner");
            }
            MemberState::Zombie if member.silent_ms < self.limits.zombie_ms => {
                record.enter(MemberState::Syncing, "responding again", self.now_ms);
                self.emit(record.node, "member-back", Severity::Info, "is back before removal");
            }
            MemberState::Zombie => {}
            MemberState::Syncing
            | MemberState::Ready { .. }
            | MemberState::Pairing { .. }
            | MemberState::Promoting { .. }
            | MemberState::StandbyLearner
            | MemberState::KeepAsLearner => {
                let silent_ms = record.silent_ms(member, self.now_ms);
                if silent_ms >= self.limits.zombie_ms && !record.held {
                    let why = format!("no contact for {} s", silent_ms / 1_000);
                    record.enter(MemberState::Zombie, why, self.now_ms);
                    let what = "has been unreachable for too long and will be removed";
                    self.emit(record.node, "member-zombie", Severity::Warning, what);
                    return;
                }
                self.update_readiness(record, member);
            }
        }
    }
}

/// Returns how long a removed member's record is kept.
fn retention_ms(limits: &LifecycleLimits) -> u64 {
    REMOVED_RETENTION_MS.max(limits.join_ms.saturating_mul(3))
}

/// Keeps the record of a rolled-back join for longer. A delayed `AddLearner` may still apply,
/// because its entry stays in the log for as long as the group has no leader or no quorum. The
/// retention timer restarts only when it is half over, because each restart costs a write to
/// placement's Raft log.
pub(super) fn extend_retention(record: &mut MemberRecord, limits: &LifecycleLimits, now_ms: u64) {
    let age_ms = now_ms.saturating_sub(record.since_ms);
    if record.state == MemberState::Removed
        && record.first_conf_ver == 0
        && age_ms >= retention_ms(limits) / 2
    {
        record.since_ms = now_ms;
    }
}
