//! The execution state of a running operator.

use quorate_proto::{Epoch, RegionId, StoreId};

use super::{Operator, OperatorGoal, OperatorStep, Order, RESEND_AFTER, millis};
use crate::core::changes::lifecycle::ConfChange;
use crate::core::cluster::tree::RegionStatus;

/// A running operator, with its current step and delivery state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningOperator {
    /// The part that is replicated through placement's Raft log.
    pub operator: Operator,
    /// A description of what the operator waits for; empty if it waits for a store to execute its
    /// current step.
    pub waits_for: String,
    /// The current step and the epoch at which it applies.
    pub(super) step: Option<(OperatorStep, Epoch)>,
    /// The region whose leader receives the step: the operator's own, or its merge target.
    pub(super) step_region: RegionId,
    /// The store to which the step was last sent, and when.
    pub(super) sent: Option<(StoreId, u64)>,
    /// Whether this or a previous placement leader may have sent one of the operator's steps.
    pub(super) may_have_sent_step: bool,
    /// Number of times that the step was refused.
    pub(super) refusals: u32,
    /// The epoch at which `EnterJoint` was last sent, and how many of those sends were not refused.
    pub(super) enter_joint_sends: Option<(Epoch, u32)>,
}

impl RunningOperator {
    pub(super) fn new(operator: Operator) -> Self {
        let step = match &operator.goal {
            OperatorGoal::TransferLeader { to, .. } => {
                Some(OperatorStep::TransferLeader { to: *to })
            }
            OperatorGoal::Split { keys } => Some(OperatorStep::Split { keys: keys.clone() }),
            OperatorGoal::SplitByLoad { parts } => {
                Some(OperatorStep::SplitByLoad { parts: *parts })
            }
            OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint
            | OperatorGoal::MergeInto { .. }
            | OperatorGoal::RollBackMerge { .. } => None,
        };
        let step = step.map(|step| (step, operator.epoch));
        let (step_region, waits_for) = (operator.region, String::new());
        let (sent, ordered, refusals, enter_joint_sends) = (None, false, 0, None);
        Self {
            operator,
            waits_for,
            step,
            step_region,
            sent,
            may_have_sent_step: ordered,
            refusals,
            enter_joint_sends,
        }
    }

    /// Returns the step's epoch if the step enters a joint configuration.
    fn enter_joint_epoch(&self) -> Option<Epoch> {
        let (step, epoch) = self.step.as_ref()?;
        let is_enter_joint = matches!(step, OperatorStep::Change(ConfChange::EnterJoint { .. }));
        is_enter_joint.then_some(*epoch)
    }

    /// Records that the step was sent to `store`.
    pub(super) fn record_sent(&mut self, store: StoreId, now_ms: u64) {
        self.sent = Some((store, now_ms));
        self.may_have_sent_step = true;
        if let Some(epoch) = self.enter_joint_epoch() {
            let before =
                self.enter_joint_sends.filter(|(at, _)| *at == epoch).map_or(0, |(_, sent)| sent);
            self.enter_joint_sends = Some((epoch, before.saturating_add(1)));
        }
    }

    /// Records that a store refused the step.
    pub(super) fn record_refusal(&mut self) {
        if let Some((_, sent)) = &mut self.enter_joint_sends {
            *sent = sent.saturating_sub(1);
        }
    }

    /// Returns whether an `EnterJoint` entry may be in a log and still be applied: it was sent at
    /// the step's epoch and was not refused.
    pub(super) fn may_enter_joint(&self) -> bool {
        self.enter_joint_sends
            .is_some_and(|(at, sent)| sent > 0 && self.enter_joint_epoch() == Some(at))
    }

    /// Returns whether the current step must be sent, or resent, to `store`.
    pub(super) fn is_due(&self, store: StoreId, now_ms: u64) -> bool {
        self.step.is_some()
            && match self.sent {
                Some((to, at_ms)) => {
                    to != store || now_ms.saturating_sub(at_ms) >= millis(RESEND_AFTER)
                }
                None => true,
            }
    }

    pub(super) fn clear_completed_step(&mut self, info: &RegionStatus) {
        let done = match &self.step {
            Some((OperatorStep::TransferLeader { to }, _)) => {
                info.leader.is_some_and(|leader| leader.store == *to)
            }
            // Any other step is valid at one epoch only, so it is obsolete once the epoch changes.
            // Only membership operators have their step cleared below; transfer, split and merge
            // operators track their own completion.
            Some((_, epoch)) => info.region.epoch != *epoch,
            None => false,
        };
        if done && self.operator.goal.changes_members() {
            self.step = None;
        }
    }

    pub(super) fn order(&self) -> Option<Order> {
        let (step, epoch) = self.step.clone()?;
        let Operator { id, reason, .. } = &self.operator;
        Some(Order { operator: *id, region: self.step_region, epoch, reason: reason.clone(), step })
    }
}
