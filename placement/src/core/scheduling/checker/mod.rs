//! Checkers: each inspects one region and proposes a repair, with a reason.
//!
//! * [`replica`]: replicas that are missing, surplus, misplaced, or on lost or leaving stores.
//! * [`boundary`]: regions that span a placement rule boundary.
//! * [`merge`]: small adjacent regions.
//!
//! The membership change state machine (`lifecycle`), not a checker, handles joint configurations
//! and learners, including those that are stale, unresponsive, rolled back, or waiting to be promoted
//! in a pair (to keep the voter count odd). If the lifecycle needs a change that no operator is
//! driving, the placement leader creates an operator for it.
//!
//! Checkers only read; they never start an operator themselves.

pub mod boundary;
pub mod learners;
pub mod merge;
pub mod replica;
pub mod rescue;

use super::schedulers::SchedulerStatus;
use crate::core::changes::operators::OperatorCandidate;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::space::Reclaims;

/// The checkers, in the order in which they run; the first to find a problem wins. To add one, add
/// a variant here and an arm in `Checker::check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checker {
    /// The [`replica`] checker.
    Replica,
    /// The [`boundary`] checker.
    Boundary,
    /// The [`merge`] checker.
    Merge,
}

impl Checker {
    /// All checkers, in the order in which they run.
    pub const ALL: [Checker; 3] = [Checker::Replica, Checker::Boundary, Checker::Merge];

    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            Checker::Replica => replica::NAME,
            Checker::Boundary => boundary::NAME,
            Checker::Merge => merge::NAME,
        }
    }

    /// Checks a region. The merge check is skipped if `merging` is `None`.
    fn check(
        self,
        ctx: replica::ReplicaContext<'_>,
        merging: Option<merge::MergeContext<'_>>,
        info: &RegionStatus,
    ) -> CheckResult {
        match self {
            Checker::Replica => replica::check(ctx, info),
            Checker::Boundary => boundary::check(ctx.view, info, ctx.may_split),
            Checker::Merge => match merging.map(|ctx| merge::check(ctx, info)) {
                Some(CheckResult::Repair(candidate)) => CheckResult::Repair(candidate),
                // Do not report why a region cannot merge: there may be thousands of such
                // regions. Users can query the reason for a single region.
                Some(CheckResult::Healthy | CheckResult::Blocked(_)) | None => CheckResult::Healthy,
            },
        }
    }
}

/// The status of all checkers.
#[derive(Debug)]
pub struct Checkers {
    status: [SchedulerStatus; Checker::ALL.len()],
    /// The space that disks are about to regain.
    pub reclaims: Reclaims,
    /// The number of times that the patrol has visited a region.
    pub checked_regions: u64,
}

impl Default for Checkers {
    fn default() -> Self {
        Self {
            status: Checker::ALL.map(|checker| SchedulerStatus {
                last_summary: "has found nothing to do yet".to_owned(),
                ..SchedulerStatus::new(checker.name())
            }),
            reclaims: Reclaims::default(),
            checked_regions: 0,
        }
    }
}

impl Checkers {
    /// Returns the status of each checker, in the order in which they run.
    pub fn list(&self) -> &[SchedulerStatus] {
        &self.status
    }

    /// Updates which checkers are paused. A paused checker is skipped.
    pub fn set_paused(&mut self, is_paused: impl Fn(&str) -> bool) {
        for status in &mut self.status {
            status.paused = is_paused(status.name);
            if status.paused {
                "is paused".clone_into(&mut status.last_summary);
            }
        }
    }

    /// Returns whether a checker is paused.
    pub fn is_paused(&self, checker: Checker) -> bool {
        self.status[checker as usize].paused
    }

    /// Runs the unpaused checkers on a region. Returns the first finding and its checker.
    ///
    /// A blocked repair yields to a split at a rule boundary, because the keys beyond the boundary
    /// have other rules, which the cluster may be able to meet.
    pub fn check(
        &self,
        ctx: replica::ReplicaContext<'_>,
        merging: Option<merge::MergeContext<'_>>,
        info: &RegionStatus,
    ) -> Option<(Checker, CheckResult)> {
        let run = |checker: Checker| {
            let outcome = (!self.is_paused(checker)).then(|| checker.check(ctx, merging, info))?;
            (outcome != CheckResult::Healthy).then_some((checker, outcome))
        };
        let first = Checker::ALL.into_iter().find_map(run)?;
        let is_blocked = matches!(first.1, CheckResult::Blocked(_));
        if is_blocked && ctx.may_split && replica::has_quorum(ctx, info) {
            return run(Checker::Boundary).or(Some(first));
        }
        Some(first)
    }

    /// Records a checker's latest action and whether it started an operator.
    pub fn record_action(&mut self, checker: Checker, what: String, started: bool) {
        let status = &mut self.status[checker as usize];
        status.last_summary = what;
        status.operators_started += u64::from(started);
    }
}

/// The result of checking one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Nothing is wrong.
    Healthy,
    /// A problem exists but cannot be repaired now, for the given reason.
    Blocked(String),
    /// The proposed repair.
    Repair(OperatorCandidate),
}
