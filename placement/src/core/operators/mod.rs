//! The operator controller: tracks each change to a region until a report shows it complete.
//!
//! This is the only part of the core that acts on regions. An operator belongs to one region and
//! has a [`Goal`]. Its next [`OperatorStep`] is derived from the reported region and sent to the
//! store that leads the region. It is resent until its effect is reported, another change
//! supersedes it, or the deadline passes. A store refuses a step if the epoch has changed, so steps
//! are idempotent.
//!
//! Transfers and splits have one step each and are driven here. The lifecycle supplies the steps of
//! a membership change ([`Operators::direct`]), and [`merge`](super::merge) those of a merge, some
//! of which go to the leader of the target region ([`Operators::direct_to`]).
//!
//! Limits: one operator per region (a merge also occupies its target), and [`MAX_OPERATORS`] in
//! total. After a failure, the region backs off for [`REST_AFTER_FAILURE`], and a store that failed
//! to add the replica backs off exponentially. The last [`REMEMBERED`] ended operators are
//! replicated with their outcomes ([`ended`](super::ended)), so the next placement leader can list
//! them and keeps their backoffs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::{Epoch, RegionId, StoreId, Term};

mod ask;
mod ended;
mod failures;
mod goal;
mod order;
mod pairs;
mod refused;
mod sending;
mod story;
mod under_way;

use super::tree::RegionStatus;
pub use ended::{End, EndedOperator};
use failures::Failures;
pub use goal::{Draft, Goal};
pub use order::{OperatorStep, Order};
use pairs::Pairs;
pub use refused::Refused;
pub use story::{OperatorStory, story};
pub use under_way::UnderWay;

/// Maximum number of running operators.
pub const MAX_OPERATORS: usize = 256;
/// Timeout of a leader transfer, which takes an election and a report.
pub const TRANSFER_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout of a split.
pub const SPLIT_DEADLINE: Duration = Duration::from_secs(20);
/// How long a membership change may run without progress.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(600);
/// Timeout of a whole merge, after which a frozen source resumes. A merge normally takes well under
/// a second; if a replica has stopped responding, clients should not wait for it.
pub const MERGE_DEADLINE: Duration = Duration::from_secs(4);
/// The longest that a merge rollback takes while both regions have healthy leaders. After that it
/// continues, but raises a critical event.
pub const ROLL_BACK_DEADLINE: Duration = Duration::from_secs(60);
/// Maximum total duration of a membership change, even with progress. It allows for a large region
/// behind a long snapshot queue, and stops a learner that is slower than the writes.
pub const CHANGE_AT_MOST: Duration = Duration::from_secs(2 * 3_600);
/// How long a region is not scheduled after one of its operators failed.
pub const REST_AFTER_FAILURE: Duration = Duration::from_secs(15);
/// An order is resent if it has shown no effect after this long.
pub const RESEND_AFTER: Duration = Duration::from_secs(2);
/// Number of ended operators that are retained.
pub const REMEMBERED: usize = 256;
/// An operator is aborted after this many refusals of one step at one epoch.
pub const MAX_REFUSALS: u32 = 10;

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
    pub goal: Goal,
    /// The checker, scheduler or request that proposed it.
    pub by: String,
    /// A readable reason.
    pub reason: String,
    /// When it started, in placement time.
    pub began_ms: u64,
    /// When it times out, unless progress extends the deadline.
    pub deadline_ms: u64,
}

/// The operator controller: all running and recently ended operators.
#[derive(Debug)]
pub struct Operators {
    next_id: u64,
    under_way: BTreeMap<RegionId, UnderWay>,
    pairs: Pairs,
    resting: BTreeMap<RegionId, u64>,
    failures: Failures,
    ended: VecDeque<EndedOperator>,
    ends: BTreeMap<&'static str, u64>,
    destroys: Vec<(StoreId, Order)>,
}

impl Operators {
    /// Creates the controller for the leader of `term`. The operators that a previous leader had
    /// `begun` each get a full new timeout. `ended` lists the last ended ones, oldest first.
    pub fn new<'a>(
        term: Term,
        begun: impl IntoIterator<Item = &'a Operator>,
        ended: impl IntoIterator<Item = &'a EndedOperator>,
        now_ms: u64,
    ) -> Self {
        let ended: VecDeque<EndedOperator> = ended.into_iter().cloned().collect();
        let mut failures = Failures::default();
        ended.iter().for_each(|over| failures.ended(over));
        let rests = |over: &EndedOperator| {
            let until_ms = over.rests_until_ms().filter(|until_ms| now_ms < *until_ms)?;
            Some((over.operator.region, until_ms))
        };
        let mut pairs = Pairs::default();
        let again = |operator: &Operator| {
            pairs.add(operator);
            let mut operator = operator.clone();
            operator.deadline_ms = operator.deadline_ms.max(now_ms + operator.goal.time_ms());
            (operator.region, UnderWay { ordered: true, ..UnderWay::new(operator) })
        };
        Self {
            next_id: term.0 << 32,
            under_way: begun.into_iter().map(again).collect(),
            pairs,
            resting: ended.iter().filter_map(rests).collect(),
            failures,
            ended,
            ends: BTreeMap::new(),
            destroys: Vec::new(),
        }
    }

    /// Checks that an operator could start on `region`.
    ///
    /// # Errors
    /// If the region has an operator, or too many are running.
    pub fn may_begin(&self, region: RegionId) -> Result<(), Refused> {
        if let Some(busy) = self.of(region).or_else(|| self.takes_in(region)) {
            return Err(Refused::busy(region, busy));
        }
        if self.room() == 0 {
            return Err(Refused::Full);
        }
        Ok(())
    }

    /// Checks that a merge of two regions could start.
    ///
    /// # Errors
    /// If either region has an operator or is part of another merge (even as the target of a
    /// rollback), or too many operators are running.
    pub fn may_merge(&self, source: RegionId, target: RegionId) -> Result<(), Refused> {
        for region in [source, target] {
            self.may_begin(region)?;
            let other = self.pairs.sources(region).find_map(|other| self.of(other));
            if let Some(busy) = other {
                return Err(Refused::busy(region, busy));
            }
        }
        Ok(())
    }

    /// Starts an operator and returns its id.
    ///
    /// # Errors
    /// If the region has an operator, or too many are running.
    pub fn begin(&mut self, draft: Draft, now_ms: u64) -> Result<u64, Refused> {
        let Draft { region, epoch, goal, by, reason } = draft;
        match &goal {
            Goal::MergeInto { target, .. } => self.may_merge(region, *target)?,
            // A frozen region must resume, so neither other merges nor the limit block a rollback.
            Goal::RollBackMerge { .. } => {
                if let Some(busy) = self.of(region) {
                    return Err(Refused::busy(region, busy));
                }
            }
            Goal::TransferLeader { .. }
            | Goal::Split { .. }
            | Goal::Members(_)
            | Goal::LeaveJoint => self.may_begin(region)?,
        }
        let id = self.fresh_id();
        let deadline_ms = now_ms + goal.time_ms();
        let by = by.to_owned();
        let operator =
            Operator { id, region, epoch, goal, by, reason, began_ms: now_ms, deadline_ms };
        self.pairs.add(&operator);
        // Two operators on one region would invalidate each other's safety checks.
        let other = self.under_way.insert(region, UnderWay::new(operator));
        assert!(other.is_none(), "{region} has two operators: {id} beside {other:?}");
        Ok(id)
    }

    /// Returns an id that is unique across all leaders. Also used for changes without an operator.
    pub fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Returns how many more operators may start.
    pub fn room(&self) -> usize {
        MAX_OPERATORS.saturating_sub(self.under_way.len())
    }

    /// Processes a region's report. Ends its transfer or split if the report shows it done or
    /// superseded, and stops resending a membership step that has taken effect.
    pub fn observe(&mut self, info: &RegionStatus, now_ms: u64) {
        if let Some(under_way) = self.under_way.get_mut(&info.region.id) {
            under_way.drop_done(info);
        }
        let Some(operator) = self.of(info.region.id) else { return };
        let same_version = info.region.epoch.version == operator.epoch.version;
        let leader = info.leader.map(|leader| leader.store);
        let end = match &operator.goal {
            Goal::TransferLeader { to, .. } if leader == Some(*to) => End::Done,
            Goal::TransferLeader { from, .. } if leader != Some(*from) => End::Overtaken,
            Goal::TransferLeader { .. } if info.region.epoch != operator.epoch => End::Overtaken,
            Goal::TransferLeader { .. } => return,
            Goal::Split { .. } if same_version => return,
            Goal::Split { keys } if keys.is_empty() => End::Done,
            // Either half may keep the region's id.
            Goal::Split { keys }
                if keys.contains(&info.region.range.end)
                    || keys.contains(&info.region.range.start) =>
            {
                End::Done
            }
            Goal::Split { .. } => End::Overtaken,
            Goal::Members(_)
            | Goal::LeaveJoint
            | Goal::MergeInto { .. }
            | Goal::RollBackMerge { .. } => return,
        };
        self.end(info.region.id, end, now_ms);
    }

    /// Ends transfers and splits that are past their deadline, and operators whose region is gone.
    /// Merges are exempt, because removing the region is their purpose.
    pub fn expire(&mut self, gone: impl Fn(RegionId) -> bool, now_ms: u64) {
        let over = |operator: &Operator| {
            if gone(operator.region) && operator.goal.merges_with().is_none() {
                return Some(End::Overtaken);
            }
            let late = now_ms >= operator.deadline_ms && operator.goal.is_one_step();
            late.then_some(End::TimedOut)
        };
        let ends: Vec<(RegionId, End)> = self
            .iter()
            .filter_map(|operator| over(operator).map(|end| (operator.region, end)))
            .collect();
        for (region, end) in ends {
            self.end(region, end, now_ms);
        }
        self.resting.retain(|_, until_ms| now_ms < *until_ms);
    }

    /// Ends the region's operator.
    pub fn end(&mut self, region: RegionId, end: End, now_ms: u64) {
        let Some(UnderWay { operator, .. }) = self.under_way.remove(&region) else { return };
        self.pairs.remove(&operator);
        *self.ends.entry(end.name()).or_default() += 1;
        let over = EndedOperator { operator, end, at_ms: now_ms }.brief();
        if let Some(until_ms) = over.rests_until_ms() {
            self.resting.insert(region, until_ms);
        }
        self.failures.ended(&over);
        if self.ended.len() >= REMEMBERED {
            self.ended.pop_front();
        }
        self.ended.push_back(over);
    }

    /// Sets the operator's current step and its epoch, or the reason why it waits.
    pub fn direct(
        &mut self,
        region: RegionId,
        step: Option<(OperatorStep, Epoch)>,
        waits_for: String,
    ) {
        self.direct_to(region, region, step, waits_for);
    }

    /// Like [`Self::direct`], but sends the step to the leader of region `at`.
    pub fn direct_to(
        &mut self,
        region: RegionId,
        at: RegionId,
        step: Option<(OperatorStep, Epoch)>,
        waits_for: String,
    ) {
        let Some(under_way) = self.under_way.get_mut(&region) else { return };
        if under_way.step != step || under_way.at != at {
            under_way.step = step;
            under_way.at = at;
            under_way.sent = None;
            under_way.refusals = 0;
        } else if under_way.refusals > 0 && under_way.operator.goal.merges_with().is_some() {
            // Keep the store's refusal as the reason: it is more informative.
            return;
        }
        under_way.waits_for = waits_for;
    }

    /// Turns a merge operator into its rollback, against `stopped_for` if the region is frozen for
    /// that target. Returns false and changes nothing if no order was sent and it is not frozen.
    pub fn turn_back(
        &mut self,
        region: RegionId,
        why: &End,
        stopped_for: Option<RegionId>,
        now_ms: u64,
    ) -> bool {
        let Some(under_way) = self.under_way.get_mut(&region) else { return false };
        let Goal::MergeInto { target, start } = under_way.operator.goal.clone() else {
            return false;
        };
        if !under_way.ordered && stopped_for.is_none() {
            return false;
        }
        self.pairs.remove(&under_way.operator);
        let target = stopped_for.unwrap_or(target);
        let mut operator = under_way.operator.clone();
        operator.goal = Goal::RollBackMerge { target, start };
        operator.reason = format!("{}; {why}", operator.reason);
        operator.deadline_ms = now_ms + operator.goal.time_ms();
        self.pairs.add(&operator);
        *under_way = UnderWay { ordered: true, ..UnderWay::new(operator) };
        true
    }

    /// Restarts the timeout of an operator that made progress, up to [`CHANGE_AT_MOST`] after its
    /// start; a merge rollback has no such cap. Returns whether the deadline moved.
    pub fn extend(&mut self, region: RegionId, now_ms: u64) -> bool {
        let Some(under_way) = self.under_way.get_mut(&region) else { return false };
        let operator = &mut under_way.operator;
        let latest_ms = match matches!(operator.goal, Goal::RollBackMerge { .. }) {
            true => u64::MAX,
            false => operator.began_ms + millis(CHANGE_AT_MOST),
        };
        let deadline_ms = (now_ms + operator.goal.time_ms()).min(latest_ms);
        let is_later = deadline_ms > operator.deadline_ms;
        operator.deadline_ms = operator.deadline_ms.max(deadline_ms);
        is_later
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
