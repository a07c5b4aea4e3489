//! Checks a step of a membership change against the placement rules of all keys of its region
//! (`docs/design/placement.md#safe-steps`).
//!
//! A change is planned once, but its steps follow over minutes, in which the rules, the stores'
//! labels and the region's range may change. So each step is checked just before it is sent:
//!
//! * It must not lower the number of voters below what any key needs.
//! * It must not add or promote a replica on a store that the rules of any key forbid.
//!
//! Leaving a joint configuration and removing a learner do neither. They are never refused, so a
//! change can always be completed or rolled back.

use quorate_proto::text::plural;
use quorate_proto::{NodeId, PeerId, Role, StoreId};
use thiserror::Error;

use super::lifecycle::{ConfChange, ConfStep, Group, LearnerPurpose, MemberIntent, MemberRecord};
use crate::core::cluster::rule::fit::Labels;
use crate::core::cluster::rule::{RegionRules, RuleRole};

/// The reason why a step is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RuleBreach {
    #[error("{} would remain, but some of its keys need {needed}", plural(*.remaining, "voter"))]
    TooFewVoters { remaining: usize, needed: usize },
    #[error("the placement rules of some of its keys forbid {0}")]
    ForbiddenStore(StoreId),
}

/// An exception that a change has been granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exception {
    /// It may leave too few voters, because an administrator shrinks the cluster to two nodes.
    Shrink,
    /// It replaces a lost voter of a region that cannot split, so the rules of some keys suffice.
    Rescue,
}

/// A region with a running membership change.
#[derive(Debug)]
pub struct RuleGuard<'a, L> {
    /// The region's members.
    pub group: &'a Group,
    /// The records of its members in transition.
    pub records: &'a [MemberRecord],
    /// The rules of its keys.
    pub rules: RegionRules<'a>,
    /// The labels of the stores.
    pub labels: &'a L,
    /// The change's exception, if it has one.
    pub exception: Option<Exception>,
}

impl<L: Labels> RuleGuard<'_, L> {
    /// Checks the next step of a change, and the `target` on which the change puts a replica. A
    /// forbidden target is refused between steps too, so that its snapshot is not sent to the end.
    ///
    /// # Errors
    /// If the change must be rolled back.
    pub fn check(&self, next: &ConfStep, target: Option<NodeId>) -> Result<(), RuleBreach> {
        if self.group.is_joint() {
            return Ok(());
        }
        match next {
            ConfStep::Change(ConfChange::AddLearner { node, .. }) => self.check_learner(*node)?,
            ConfStep::Change(ConfChange::EnterJoint { promote, demote }) => {
                self.check_count(promote.len(), demote.len())?;
                promote.iter().try_for_each(|peer| self.check_promotion(*peer))?;
            }
            ConfStep::Change(ConfChange::LeaveJoint | ConfChange::RemoveLearner { .. }) => {
                return Ok(());
            }
            ConfStep::Nothing | ConfStep::Wait(_) | ConfStep::TransferLeader { .. } => {}
        }
        let is_learner =
            |node: &NodeId| self.group.member_on(*node).is_some_and(|it| it.role == Role::Learner);
        target.filter(is_learner).map_or(Ok(()), |node| self.check_learner(node))
    }

    fn check_count(&self, promoted: usize, demoted: usize) -> Result<(), RuleBreach> {
        let remaining = self.group.voters().count() + promoted - demoted;
        let needed = self.rules.voters();
        if demoted > promoted && remaining < needed && self.exception != Some(Exception::Shrink) {
            return Err(RuleBreach::TooFewVoters { remaining, needed });
        }
        Ok(())
    }

    /// Checks a learner that joins or catches up. If it is to replace a voter, it must be able to.
    fn check_learner(&self, node: NodeId) -> Result<(), RuleBreach> {
        match self.record(node).map(|record| record.intent) {
            Some(MemberIntent::Vote { replacing: Some(_) }) => {
                self.check_store(node, RuleRole::Voters)
            }
            Some(MemberIntent::Vote { replacing: None } | MemberIntent::Learn) | None => {
                self.check_store(node, RuleRole::Learners)
            }
            Some(MemberIntent::Leave { .. }) => Ok(()),
        }
    }

    /// Checks a promotion. An administrator who has added a future voter has chosen its store.
    fn check_promotion(&self, peer: PeerId) -> Result<(), RuleBreach> {
        let Some(member) = self.group.peer(peer) else { return Ok(()) };
        let record = self.record(member.node);
        if record.is_some_and(|record| record.purpose == LearnerPurpose::Request) {
            return Ok(());
        }
        self.check_store(member.node, RuleRole::Voters)
    }

    fn check_store(&self, node: NodeId, role: RuleRole) -> Result<(), RuleBreach> {
        let store = StoreId::from(node);
        let is_allowed = self.labels.labels_of(store).is_some_and(|labels| match self.exception {
            Some(Exception::Rescue) => self.rules.segments_allowing(role, labels) > 0,
            Some(Exception::Shrink) | None => self.rules.allow(role, labels),
        });
        if is_allowed { Ok(()) } else { Err(RuleBreach::ForbiddenStore(store)) }
    }

    fn record(&self, node: NodeId) -> Option<&MemberRecord> {
        self.records.iter().find(|record| record.node == node)
    }
}
