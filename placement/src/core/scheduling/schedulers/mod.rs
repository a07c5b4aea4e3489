//! Schedulers: they balance load between healthy stores. Repairs are left to the checkers.
//!
//! A scheduler reads a [`ClusterView`] and proposes operators, each with a reason; only the
//! operator controller acts. The schedulers run in this order, and each sees the proposals of the
//! earlier ones: [`evict_leader`], [`hot_region`], [`balance_region`], [`balance_leader`].
//! Before them, [`scatter`] spreads the regions that clients have asked to scatter. After them,
//! [`load_split`] splits a region whose load no move can balance.
//!
//! # Why scheduling converges
//! Under constant load, every proposal lowers this tuple, compared lexicographically:
//!
//! (*E*, Φᵣ, *U*, *B*, Φₛ, *L*)
//!
//! * *E*: the number of leaders on leaving, drained or stopping stores, with the number on slow
//!   stores as a tie-breaker. evict-leader lowers it, and no other scheduler moves a leader to such
//!   a store.
//! * Φᵣ: the imbalance of the replicas' load (see [`overload`]). hot-region's replica moves lower
//!   it, balance-region does not raise it, and leader transfers do not affect it.
//! * *U*: 0 if all replica counts are within the tolerance, else the sum of their squares. *B*: the
//!   sum of the stores' squared data sizes (see [`balance_region`]). balance-region lowers them;
//!   leader transfers do not affect them.
//! * Φₛ: the imbalance of the requests that the stores serve. hot-region's leader transfers lower
//!   it, and balance-leader does not raise it.
//! * *L*: the sum of the squared leader counts. balance-leader lowers it.
//!
//! Disk [space](super::space) comes before all of these: no move undoes one that made room.
//!
//! In addition, the spread of a region's voters across failure domains never decreases. The
//! schedulers therefore cannot undo each other's moves, and a cluster with constant load reaches a
//! fixed point. Small changes in load are absorbed by the tolerances (counts and bytes), by the
//! minimum load difference and the error margin that a move of a hot region must exceed, and by its
//! waits and cooldowns. A split by load changes the set of regions, but only finitely often:
//! each split divides the load, and a region below `hot.split_load` is not split.

pub mod balance_leader;
pub mod balance_region;
mod candidate;
pub mod evict_leader;
pub mod hot_region;
pub mod load_split;
pub mod overload;
mod relief;
mod round;
pub mod scatter;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, StoreId};
use thiserror::Error;

pub use super::filter::{FilterReason, select_target};
pub use round::{MAX_EVICTIONS, MAX_MOVES, MAX_TRANSFERS};

use super::view::ClusterView;
use crate::core::changes::operators::OperatorCandidate;
use candidate::CandidateSearch;
use hot_region::HotRegion;
use load_split::LoadSplit;
use overload::{LoadLimits, Overloads};
use round::RoundState;
use scatter::Scatter;

/// For this long after a move, the schedulers prefer to move other regions.
pub const RECENT_MOVE_WINDOW: Duration = Duration::from_secs(15 * 60);

/// The schedulers, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SchedulerKind {
    EvictLeader,
    HotRegion,
    BalanceRegion,
    BalanceLeader,
    LoadSplit,
}

impl SchedulerKind {
    const ALL: [SchedulerKind; 5] = [
        SchedulerKind::EvictLeader,
        SchedulerKind::HotRegion,
        SchedulerKind::BalanceRegion,
        SchedulerKind::BalanceLeader,
        SchedulerKind::LoadSplit,
    ];

    const fn name(self) -> &'static str {
        match self {
            SchedulerKind::EvictLeader => evict_leader::NAME,
            SchedulerKind::HotRegion => hot_region::NAME,
            SchedulerKind::BalanceRegion => balance_region::NAME,
            SchedulerKind::BalanceLeader => balance_leader::NAME,
            SchedulerKind::LoadSplit => load_split::NAME,
        }
    }
}

/// The error for an unknown scheduler name.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "there is no scheduler {0:?}; there are evict-leader, hot-region, balance-region, \
     balance-leader and load-split"
)]
pub struct UnknownScheduler(pub String);

/// The status of a scheduler or checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchedulerStatus {
    /// Its name.
    pub name: &'static str,
    /// Whether a user has paused it.
    pub paused: bool,
    /// Number of operators that it has proposed under this placement leader.
    pub operators_started: u64,
    /// What it did in its last round, or why it did nothing.
    pub last_summary: String,
}

impl SchedulerStatus {
    /// Creates the status of a scheduler that has not run yet.
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            paused: false,
            operators_started: 0,
            last_summary: "has not run yet".to_owned(),
        }
    }
}

/// The schedulers and their state between rounds.
#[derive(Debug)]
pub struct Schedulers {
    status: [SchedulerStatus; SchedulerKind::ALL.len()],
    /// The schedulers that proposed or deferred an operator in the last round.
    unfinished: Vec<SchedulerKind>,
    overloads: Overloads,
    hot: HotRegion,
    recently_moved: BTreeMap<RegionId, Instant>,
    /// The searches of balance-region and of balance-leader.
    replica_search: CandidateSearch,
    leader_search: CandidateSearch,
    /// Regions that clients have asked to scatter.
    pub scatter: Scatter,
    /// The load-based split scheduler.
    pub load_split: LoadSplit,
}

impl Default for Schedulers {
    fn default() -> Self {
        Self {
            status: SchedulerKind::ALL.map(|kind| SchedulerStatus::new(kind.name())),
            unfinished: Vec::new(),
            overloads: Overloads::default(),
            hot: HotRegion::default(),
            recently_moved: BTreeMap::new(),
            replica_search: CandidateSearch::default(),
            leader_search: CandidateSearch::default(),
            scatter: Scatter::default(),
            load_split: LoadSplit::default(),
        }
    }
}

impl Schedulers {
    /// Runs one round and returns at most `capacity` proposed operators, none for a region whose
    /// operator is running or has just failed.
    pub fn plan(
        &mut self,
        view: &ClusterView,
        capacity: usize,
        now: Instant,
    ) -> Vec<OperatorCandidate> {
        let leaving_stores: BTreeSet<StoreId> = evict_leader::stores_to_evict(view).collect();
        let limits = LoadLimits::of(view, &leaving_stores);
        let overloads = self.overloads.update(view, &limits, now);
        self.recently_moved.retain(|_, at| now.since(*at) < RECENT_MOVE_WINDOW);
        let load = (limits, overloads);
        let mut round =
            RoundState::new(view, &leaving_stores, load, &self.recently_moved, capacity);
        // While hot-region is paused, the other schedulers treat busy regions like any other.
        round.heeds_load = !self.status[SchedulerKind::HotRegion as usize].paused;
        self.scatter.plan(&mut round, now);
        self.unfinished.clear();
        for (kind, status) in SchedulerKind::ALL.into_iter().zip(&mut self.status) {
            if status.paused {
                "is paused".clone_into(&mut status.last_summary);
                continue;
            }
            let before = round.proposed_count();
            status.last_summary = match kind {
                SchedulerKind::EvictLeader => evict_leader::plan(&mut round),
                SchedulerKind::HotRegion => {
                    self.hot.plan(&mut round, self.overloads.stores_since(), now)
                }
                SchedulerKind::BalanceRegion => {
                    balance_region::plan(&mut round, &mut self.replica_search, now)
                }
                SchedulerKind::BalanceLeader => {
                    balance_leader::plan(&mut round, &mut self.leader_search, now)
                }
                SchedulerKind::LoadSplit => self.load_split.plan(&mut round, now),
            };
            status.operators_started += (round.proposed_count() - before) as u64;
            if round.take_deferred() || round.proposed_count() > before {
                self.unfinished.push(kind);
            }
        }
        let candidates = round.into_candidates();
        self.recently_moved.extend(candidates.iter().map(|candidate| (candidate.region, now)));
        candidates
    }

    /// Iterates over the schedulers that proposed or deferred an operator in the last round.
    pub fn unfinished(&self) -> impl Iterator<Item = &SchedulerStatus> {
        self.unfinished.iter().map(|kind| &self.status[*kind as usize])
    }

    /// Returns whether the last round left a search for a move to the next one.
    pub fn is_searching(&self) -> bool {
        let searches = [
            (SchedulerKind::BalanceRegion, &self.replica_search),
            (SchedulerKind::BalanceLeader, &self.leader_search),
        ];
        searches.iter().any(|(kind, search)| {
            !self.status[*kind as usize].paused && search.is_budget_exhausted()
        })
    }

    /// Pauses or resumes a scheduler.
    ///
    /// # Errors
    /// If no scheduler has that name.
    pub fn set_paused(&mut self, name: &str, paused: bool) -> Result<(), UnknownScheduler> {
        let status = self.status.iter_mut().find(|status| status.name == name);
        let status = status.ok_or_else(|| UnknownScheduler(name.to_owned()))?;
        status.paused = paused;
        Ok(())
    }

    /// Returns the status of each scheduler, in the order in which they run.
    pub fn list(&self) -> &[SchedulerStatus] {
        &self.status
    }
}
