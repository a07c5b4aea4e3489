//! The operator controller: tracks each change to a region until a store's heartbeat report shows
//! it complete.
//!
//! This is the only part of the core that acts on regions. An operator belongs to one region and
//! has an [`OperatorGoal`]. Its next [`OperatorStep`] is derived from the reported region and sent
//! to the store that leads the region. The step is resent until its effect is reported, another
//! change supersedes it, or the deadline passes. A store refuses a step if the epoch has changed,
//! so steps are idempotent.
//!
//! Transfers and splits have one step each and are driven here. The member lifecycle supplies the
//! steps of a membership change ([`OperatorController::set_step`]), and
//! [`merge`](crate::core::scheduling::merge) those of a merge, some of which go to the leader of
//! the target region ([`OperatorController::set_step_at`]).
//!
//! Limits: one operator per region (a merge also occupies its target), and [`MAX_OPERATORS`] in
//! total. After a failure, the region is not scheduled for [`FAILURE_BACKOFF`], and a store that
//! failed to add the replica is avoided with exponential backoff. The last [`MAX_ENDED`] ended
//! operators are replicated with their outcomes, so the next placement leader can list them and
//! keeps their backoffs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::{Epoch, RegionId, Term};

mod ended;
mod error;
mod failures;
mod goal;
mod merge_index;
mod order;
mod progress;
mod query;
mod running;
mod sending;

use crate::core::cluster::tree::RegionStatus;
pub use ended::{EndedOperator, OperatorOutcome};
pub use error::{MergeError, OperatorError};
use failures::Failures;
pub use goal::{OperatorCandidate, OperatorGoal};
use merge_index::MergeIndex;
pub use order::{OperatorStep, Order};
pub use progress::{OperatorProgress, progress};
pub use running::RunningOperator;

/// Maximum number of running operators.
pub const MAX_OPERATORS: usize = 256;
/// Timeout of a leader transfer, which takes an election and a report.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a split.
pub const SPLIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a membership change may run without progress.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of a whole merge, after which it is rolled back. It is short because the source region
/// is frozen (not serving) meanwhile; a merge normally takes well under a second.
pub const MERGE_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest that a merge rollback takes while both regions have healthy leaders. A rollback that
/// takes longer continues, but raises a critical event.
pub const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum total duration of a membership change, even with progress. It allows for a large region
/// behind a long snapshot queue, but ends a change whose learner keeps advancing without ever
/// catching up.
pub const MAX_CHANGE_DURATION: Duration = Duration::from_secs(2 * 3_600);
/// How long a region is not scheduled after one of its operators failed.
pub const FAILURE_BACKOFF: Duration = Duration::from_secs(15);
/// The backoff after a failed leader eviction. It is shorter than [`FAILURE_BACKOFF`] because a
/// leader on a slow or stopping store delays the region's requests.
pub const EVICTION_BACKOFF: Duration = Duration::from_secs(2);
/// A step is resent if it has shown no effect after this long.
pub const RESEND_AFTER: Duration = Duration::from_secs(2);
/// Number of ended operators that are retained.
pub const MAX_ENDED: usize = 256;
/// An operator is aborted after this many refusals of one step at one epoch.
pub const MAX_REFUSALS: u32 = 10;

/// The proposer of the operators that a user requested. It is stored in [`Operator::proposer`], so
/// it must not change.
pub const BY_REQUEST: &str = "request";
/// The proposer of the transfers that move leaders off a leaving, stopping or slow store.
pub const BY_EVICTION: &str = "evict-leader";

/// The proposer of the splits at the bounds of rules and quotas.
pub const BY_BOUNDARY: &str = "split-checker";

/// The replicated part of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// Its id, unique across all placement leaders.
    pub id: u64,
    /// The region that it changes.
    pub region: RegionId,
    /// The region's epoch when it started.
    pub epoch: Epoch,
    /// The desired end state.
    pub goal: OperatorGoal,
    /// The checker, scheduler or request that proposed it.
    pub proposer: String,
    /// Why the operator was started, for display to users.
    pub reason: String,
    /// When it started, in placement time (the leader's failover-safe clock).
    pub began_ms: u64,
    /// When it times out, unless progress extends the deadline.
    pub deadline_ms: u64,
}

impl Operator {
    /// Returns whether a user requested this operator, rather than a checker or a scheduler.
    pub fn is_requested(&self) -> bool {
        self.proposer == BY_REQUEST
    }
}

/// The operator controller: all running and recently ended operators.
#[derive(Debug)]
pub struct OperatorController {
    next_id: u64,
    running: BTreeMap<RegionId, RunningOperator>,
    merge_index: MergeIndex,
    /// For each region whose operator failed, the end of its backoff in milliseconds.
    backoffs: BTreeMap<RegionId, u64>,
    /// The same for failed splits at the bounds of rules and quotas. These delay only the next such
    /// split, because a region that never splits would otherwise never be repaired.
    split_backoffs: BTreeMap<RegionId, u64>,
    failures: Failures,
    ended: VecDeque<EndedOperator>,
    outcome_counts: BTreeMap<&'static str, u64>,
}

impl OperatorController {
    /// Creates the controller for the leader of `term`. The operators that a previous leader had
    /// `started` each get a full new timeout. `ended` lists the last ended ones, oldest first.
    pub fn new<'a>(
        term: Term,
        started: impl IntoIterator<Item = &'a Operator>,
        ended: impl IntoIterator<Item = &'a EndedOperator>,
        now_ms: u64,
    ) -> Self {
        let mut merge_index = MergeIndex::default();
        let resume = |operator: &Operator| {
            merge_index.add(operator);
            let mut operator = operator.clone();
            operator.deadline_ms = operator.deadline_ms.max(now_ms + operator.goal.timeout_ms());
            (
                operator.region,
                RunningOperator { may_have_sent_step: true, ..RunningOperator::new(operator) },
            )
        };
        let mut controller = Self {
            // An accepted copy has a huge term, and JSON readers round numbers above 2^53.
            next_id: (term.0 % (1 << 21)) << 32,
            running: started.into_iter().map(resume).collect(),
            merge_index,
            backoffs: BTreeMap::new(),
            split_backoffs: BTreeMap::new(),
            failures: Failures::default(),
            ended: VecDeque::new(),
            outcome_counts: BTreeMap::new(),
        };
        for finished in ended {
            controller.remember(finished.clone());
        }
        controller
    }

    /// Checks that an operator could start on `region`.
    ///
    /// # Errors
    /// If the region has an operator, or too many are running.
    pub fn check_start(&self, region: RegionId) -> Result<(), OperatorError> {
        if let Some(busy) = self.of(region).or_else(|| self.merge_into(region)) {
            return Err(OperatorError::busy(region, busy));
        }
        if self.free_slots() == 0 {
            return Err(OperatorError::Full);
        }
        Ok(())
    }

    /// Checks that a merge of two regions could start.
    ///
    /// # Errors
    /// If either region has an operator or is part of another merge (even as the target of a
    /// rollback), or too many operators are running.
    pub fn may_merge(&self, source: RegionId, target: RegionId) -> Result<(), OperatorError> {
        for region in [source, target] {
            self.check_start(region)?;
            let other = self.merge_index.sources(region).find_map(|other| self.of(other));
            if let Some(busy) = other {
                return Err(OperatorError::busy(region, busy));
            }
        }
        Ok(())
    }

    /// Starts an operator and returns its id.
    ///
    /// # Errors
    /// If the region has an operator, or too many are running.
    pub fn start(
        &mut self,
        candidate: OperatorCandidate,
        now_ms: u64,
    ) -> Result<u64, OperatorError> {
        let OperatorCandidate { region, epoch, goal, proposer: by, reason } = candidate;
        match &goal {
            OperatorGoal::MergeInto { target, .. } => self.may_merge(region, *target)?,
            // A frozen region must resume, so neither other merges nor the limit block a rollback.
            OperatorGoal::RollBackMerge { .. } => {
                if let Some(busy) = self.of(region) {
                    return Err(OperatorError::busy(region, busy));
                }
            }
            OperatorGoal::TransferLeader { .. }
            | OperatorGoal::Split { .. }
            | OperatorGoal::SplitByLoad { .. }
            | OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint => self.check_start(region)?,
        }
        let id = self.allocate_id();
        let deadline_ms = now_ms + goal.timeout_ms();
        let by = by.to_owned();
        let operator = Operator {
            id,
            region,
            epoch,
            goal,
            proposer: by,
            reason,
            began_ms: now_ms,
            deadline_ms,
        };
        self.merge_index.add(&operator);
        // Two operators on one region would invalidate each other's safety checks.
        let other = self.running.insert(region, RunningOperator::new(operator));
        assert!(other.is_none(), "{region} has two operators: {id} and {other:?}");
        Ok(id)
    }

    /// Returns an id that is unique across all leaders. Also used for changes without an operator.
    pub fn allocate_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Returns how many more operators may start.
    pub fn free_slots(&self) -> usize {
        MAX_OPERATORS.saturating_sub(self.running.len())
    }

    /// Processes a region's report. Ends its transfer or split if the report shows it done or
    /// superseded, and stops resending a membership step that has taken effect.
    pub fn observe(&mut self, info: &RegionStatus, now_ms: u64) {
        if let Some(running) = self.running.get_mut(&info.region.id) {
            running.clear_completed_step(info);
        }
        let Some(operator) = self.of(info.region.id) else { return };
        let same_version = info.region.epoch.version == operator.epoch.version;
        let leader = info.leader.map(|leader| leader.store);
        let end = match &operator.goal {
            OperatorGoal::TransferLeader { to, .. } if leader == Some(*to) => OperatorOutcome::Done,
            OperatorGoal::TransferLeader { from, .. } if leader != Some(*from) => {
                OperatorOutcome::Superseded
            }
            OperatorGoal::TransferLeader { .. } if info.region.epoch != operator.epoch => {
                OperatorOutcome::Superseded
            }
            OperatorGoal::TransferLeader { .. } => return,
            OperatorGoal::Split { .. } | OperatorGoal::SplitByLoad { .. } if same_version => {
                if info.region.epoch == operator.epoch {
                    return;
                }
                // A membership change came first, so the store ignores the step.
                OperatorOutcome::Superseded
            }
            OperatorGoal::SplitByLoad { .. } => OperatorOutcome::Done,
            OperatorGoal::Split { keys } if keys.is_empty() => OperatorOutcome::Done,
            // Either half may keep the region's id.
            OperatorGoal::Split { keys }
                if keys.contains(&info.region.range.end)
                    || keys.contains(&info.region.range.start) =>
            {
                OperatorOutcome::Done
            }
            OperatorGoal::Split { .. } => OperatorOutcome::Superseded,
            OperatorGoal::Members(_)
            | OperatorGoal::LeaveJoint
            | OperatorGoal::MergeInto { .. }
            | OperatorGoal::RollBackMerge { .. } => return,
        };
        self.end(info.region.id, end, now_ms);
    }

    /// Ends transfers and splits that are past their deadline, and operators whose region is gone.
    /// Merges are exempt, because removing the region is their purpose.
    pub fn expire(&mut self, gone: impl Fn(RegionId) -> bool, now_ms: u64) {
        let outcome_of = |operator: &Operator| {
            if gone(operator.region) && operator.goal.merge_target().is_none() {
                return Some(OperatorOutcome::Superseded);
            }
            let late = now_ms >= operator.deadline_ms && operator.goal.is_one_step();
            late.then_some(OperatorOutcome::TimedOut)
        };
        let expired: Vec<(RegionId, OperatorOutcome)> = self
            .iter()
            .filter_map(|operator| outcome_of(operator).map(|end| (operator.region, end)))
            .collect();
        for (region, end) in expired {
            self.end(region, end, now_ms);
        }
        self.backoffs.retain(|_, until_ms| now_ms < *until_ms);
        self.split_backoffs.retain(|_, until_ms| now_ms < *until_ms);
    }

    /// Ends the region's operator.
    pub fn end(&mut self, region: RegionId, end: OperatorOutcome, now_ms: u64) {
        let Some(RunningOperator { operator, .. }) = self.running.remove(&region) else { return };
        self.merge_index.remove(&operator);
        *self.outcome_counts.entry(end.name()).or_default() += 1;
        self.remember(EndedOperator { operator, outcome: end, at_ms: now_ms }.truncated());
    }

    /// Lists an operator as ended, and starts its backoffs if it has failed.
    fn remember(&mut self, finished: EndedOperator) {
        if let Some(until_ms) = finished.backoff_until_ms() {
            let is_at_bounds = finished.operator.proposer == BY_BOUNDARY;
            let backoffs = if is_at_bounds { &mut self.split_backoffs } else { &mut self.backoffs };
            backoffs.insert(finished.operator.region, until_ms);
        }
        self.failures.record_outcome(&finished);
        if self.ended.len() >= MAX_ENDED {
            self.ended.pop_front();
        }
        self.ended.push_back(finished);
    }

    /// Sets the operator's current step and its epoch, or the reason why it waits.
    pub fn set_step(
        &mut self,
        region: RegionId,
        step: Option<(OperatorStep, Epoch)>,
        waits_for: String,
    ) {
        self.set_step_at(region, region, step, waits_for);
    }

    /// Like [`Self::set_step`], but sends the step to the leader of region `at`.
    pub fn set_step_at(
        &mut self,
        region: RegionId,
        at: RegionId,
        step: Option<(OperatorStep, Epoch)>,
        waits_for: String,
    ) {
        let Some(running) = self.running.get_mut(&region) else { return };
        if running.step != step || running.step_region != at {
            running.step = step;
            running.step_region = at;
            running.sent = None;
            running.refusals = 0;
        } else if running.refusals > 0 && running.operator.goal.merge_target().is_some() {
            // Keep the store's refusal as the reason: it is more informative.
            return;
        }
        running.waits_for = waits_for;
    }

    /// Withdraws the steps of the membership changes that no user has requested, so that none is
    /// sent before it has been checked again. Returns their regions.
    pub fn withdraw_automatic_steps(&mut self) -> Vec<RegionId> {
        let is_automatic = |it: &&Operator| it.goal.changes_members() && !it.is_requested();
        let regions = Vec::from_iter(self.iter().filter(is_automatic).map(|it| it.region));
        for region in &regions {
            self.set_step(*region, None, "the placement rules have changed".to_owned());
        }
        regions
    }

    /// Turns a merge operator into its rollback. If the region is reported as frozen, `frozen_for`
    /// is the reported merge target, which overrides the operator's. Returns false and changes
    /// nothing if there is nothing to roll back: no step was sent and the region is not frozen.
    pub fn convert_to_rollback(
        &mut self,
        region: RegionId,
        why: &OperatorOutcome,
        frozen_for: Option<RegionId>,
        now_ms: u64,
    ) -> bool {
        let Some(running) = self.running.get_mut(&region) else { return false };
        let OperatorGoal::MergeInto { target, start } = running.operator.goal.clone() else {
            return false;
        };
        if !running.may_have_sent_step && frozen_for.is_none() {
            return false;
        }
        self.merge_index.remove(&running.operator);
        let target = frozen_for.unwrap_or(target);
        let mut operator = running.operator.clone();
        operator.goal = OperatorGoal::RollBackMerge { target, start };
        operator.reason = format!("{}; {why}", operator.reason);
        operator.deadline_ms = now_ms + operator.goal.timeout_ms();
        self.merge_index.add(&operator);
        *running = RunningOperator { may_have_sent_step: true, ..RunningOperator::new(operator) };
        true
    }

    /// Restarts the timeout of an operator that made progress, up to [`MAX_CHANGE_DURATION`] after
    /// its start; a merge rollback has no such cap. Returns whether the deadline moved.
    pub fn extend_deadline(&mut self, region: RegionId, now_ms: u64) -> bool {
        let Some(running) = self.running.get_mut(&region) else { return false };
        let operator = &mut running.operator;
        let latest_ms = match matches!(operator.goal, OperatorGoal::RollBackMerge { .. }) {
            true => u64::MAX,
            false => operator.began_ms + millis(MAX_CHANGE_DURATION),
        };
        let deadline_ms = (now_ms + operator.goal.timeout_ms()).min(latest_ms);
        let is_later = deadline_ms > operator.deadline_ms;
        operator.deadline_ms = operator.deadline_ms.max(deadline_ms);
        is_later
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
