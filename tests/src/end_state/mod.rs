//! The end-state oracle: checks that placement has left a cluster in a good state, once faults and
//! load have stopped changing.
//!
//! The caller describes the cluster in plain facts, and [`check`] returns what is wrong with it.
//! The oracle imports nothing from placement, and knows none of its scores or settings. It reports
//! a placement as poor only if it can name a move that would clearly improve it.
//!
//! A good end state says nothing about the way there, so [`check_step`] checks each step of it.

mod balance;
mod bounds;
mod replicas;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub use self::bounds::{Extent, check_bounds};
pub use self::steps::{Replicas, Step, check_step};

/// Placement may copy this many times the necessary bytes, plus [`SPARE_COPIES`].
const COPY_FACTOR: u64 = 2;
/// The number of copies of the largest region that make up for rounding to whole regions.
const SPARE_COPIES: u64 = 2;
/// A disk is nearly full above this share of its capacity.
const NEARLY_FULL_PERCENT: u64 = 90;
/// A disk has room for a replica if it stays within this share of its capacity.
const ROOM_PERCENT: u64 = 60;

/// The facts about a cluster.
#[derive(Clone, Debug, Default)]
pub struct EndState {
    /// The stores by id, except those that have been removed.
    pub stores: BTreeMap<u64, Store>,
    /// All regions.
    pub regions: Vec<Region>,
    /// The operators that ran in the final period, in which the cluster should have been still.
    pub late_operators: Vec<String>,
    /// The bytes that were copied to new replicas.
    pub copied_bytes: u64,
    /// The bytes that the changes to the cluster made it necessary to copy.
    pub necessary_bytes: u64,
    /// What the cluster says about itself, if that is to be checked.
    pub verdict: Option<Verdict>,
}

/// The facts about a store.
#[derive(Clone, Debug, Default)]
pub struct Store {
    /// Its zone; empty without labels.
    pub zone: String,
    /// Its true condition, whatever placement has detected.
    pub condition: Condition,
    /// The bytes that it can hold before it refuses writes; 0 for no limit.
    pub capacity_bytes: u64,
    /// The bytes that it holds.
    pub used_bytes: u64,
}

/// The condition of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// It works.
    #[default]
    Up,
    /// It keeps losing packets, freezing or crashing.
    Failing,
    /// It works, and an administrator has drained it.
    Drained,
    /// It works, and is being removed. No rule permits it.
    Leaving,
    /// It has been down for so long that its replicas are due to be replaced.
    Lost,
}

/// The facts about a region. Replicas are given by the ids of their stores.
#[derive(Clone, Debug, Default)]
pub struct Region {
    /// Its id.
    pub id: u64,
    /// The size of one replica.
    pub bytes: u64,
    /// Its leader.
    pub leader: Option<u64>,
    /// Its voters.
    pub voters: BTreeSet<u64>,
    /// Its learners.
    pub learners: BTreeSet<u64>,
    /// The rules that apply to it.
    pub rules: Vec<Rule>,
    /// The learners that an administrator has asked for.
    pub requested_learners: BTreeSet<u64>,
    /// The share of a store's time that serving it takes, in percent.
    pub load_percent: u64,
    /// Whether it is the empty last region, which does not count towards balance.
    pub is_sentinel: bool,
}

/// A number of replicas in one role, and the stores that may hold them.
#[derive(Clone, Debug)]
pub struct Rule {
    role: Role,
    count: usize,
    stores: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Voter,
    Learner,
}

/// What a cluster says about its health.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Whether it reports no problem.
    pub is_healthy: bool,
    /// The stores for which it reports a problem.
    pub blamed_stores: BTreeSet<u64>,
    /// Whether it reports a rule with too few matching stores.
    pub has_unsatisfiable_rule: bool,
    /// The regions whose explanation names a problem.
    pub unhealthy_regions: BTreeSet<u64>,
    /// Its reasons for not having settled.
    pub unsettled: Vec<String>,
}

/// A way in which the end state is not good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The requirement that is violated.
    pub kind: ViolationKind,
    /// The facts that violate it.
    pub details: String,
}

/// The requirements, named after their violations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A step has left a key with fewer voters than before, and than its rule asks for.
    TooFewVoters,
    /// A step has added or promoted a replica on a store that a key's rules forbid.
    ForbiddenStore,
    /// A replica or a standby is missing or misplaced, although a store could hold it.
    MissingReplica,
    /// No rule and no administrator asks for a replica.
    SurplusReplica,
    /// A region holds keys to which different rules apply.
    MixedRules,
    /// An empty region has not merged with a small neighbour under the same rules.
    UnmergedRegion,
    /// A move would spread a region's voters better over the zones.
    PoorSpread,
    /// A disk is nearly full, although a permitted store has room.
    FullDisk,
    /// A region has no leader on a working store, although it has a voter on one.
    BadLeader,
    /// Equal stores differ widely in their voters, learners or leaders.
    UnevenCounts,
    /// A busy store leads a region that a much less busy one could lead.
    UnevenLoad,
    /// Placement has not come to rest.
    LateOperator,
    /// Placement has copied much more than was necessary.
    ExcessCopies,
    /// The verdict or an explanation contradicts the facts.
    WrongVerdict,
}

/// Returns all violations.
pub fn check(state: &EndState) -> Vec<Violation> {
    let mut found = Vec::new();
    for region in &state.regions {
        found.extend(replicas::check_members(state, region));
        found.extend(replicas::check_spread(state, region));
        found.extend(replicas::check_leader(state, region));
    }
    found.extend(balance::check_disks(state));
    found
        .extend([Role::Voter, Role::Learner].iter().flat_map(|it| balance::check_role(state, *it)));
    found.extend(balance::check_leaders(state));
    found.extend(state.late_operators.iter().map(|it| ViolationKind::LateOperator.with(it)));
    let (copied, necessary) = (state.copied_bytes, state.necessary_bytes);
    let largest = state.regions.iter().map(|region| region.bytes).max().unwrap_or(0);
    if copied > COPY_FACTOR * necessary + SPARE_COPIES * largest {
        let details = format!("{} MiB copied, {} MiB necessary", copied >> 20, necessary >> 20);
        found.push(ViolationKind::ExcessCopies.with(details));
    }
    let errors = state.verdict.iter().flat_map(|verdict| verdict.errors(state));
    found.extend(errors.map(|error| ViolationKind::WrongVerdict.with(error)));
    found
}

impl Rule {
    /// Creates a rule for `count` voters on any of `stores`.
    pub fn voters(count: usize, stores: impl IntoIterator<Item = u64>) -> Self {
        Self { role: Role::Voter, count, stores: stores.into_iter().collect() }
    }

    /// Creates a rule for `count` learners on any of `stores`.
    pub fn learners(count: usize, stores: impl IntoIterator<Item = u64>) -> Self {
        Self { role: Role::Learner, ..Self::voters(count, stores) }
    }
}

impl EndState {
    /// Returns a store's condition. A store that has been removed is lost.
    fn condition(&self, store: u64) -> Condition {
        self.stores.get(&store).map_or(Condition::Lost, |store| store.condition)
    }
}

impl Store {
    fn is_nearly_full(&self) -> bool {
        !self.stays_within(NEARLY_FULL_PERCENT, 0)
    }

    fn can_receive(&self, region: &Region) -> bool {
        self.condition == Condition::Up && self.stays_within(ROOM_PERCENT, region.bytes)
    }

    fn stays_within(&self, percent: u64, added_bytes: u64) -> bool {
        self.capacity_bytes == 0
            || (self.used_bytes + added_bytes) * 100 <= self.capacity_bytes * percent
    }
}

impl Verdict {
    /// Describes where the verdict contradicts the facts.
    fn errors(&self, state: &EndState) -> Vec<String> {
        let mut errors = Vec::new();
        for (id, store) in &state.stores {
            let is_blamed = self.blamed_stores.contains(id);
            let is_right = match store.condition {
                Condition::Up => !is_blamed || store.is_nearly_full(),
                // A store without replicas exchanges no messages that could be lost.
                Condition::Failing => is_blamed || store.used_bytes == 0,
                Condition::Lost => is_blamed,
                Condition::Drained | Condition::Leaving => true,
            };
            if !is_right {
                errors.push(format!("s{id} is {:?}; blamed: {is_blamed}", store.condition));
            }
        }
        let is_unsatisfiable = state.regions.iter().any(|it| !replicas::is_satisfiable(state, it));
        if is_unsatisfiable != self.has_unsatisfiable_rule {
            errors.push(format!("a rule is unsatisfiable: {is_unsatisfiable}; reported otherwise"));
        }
        for region in &state.regions {
            let has_voter = |it| region.voters.iter().any(|store| state.condition(*store) == it);
            let is_unhealthy =
                region.voters.len() != region.wanted(Role::Voter) || has_voter(Condition::Lost);
            // A voter on a failing store is healthy at one moment and not at the next.
            if (is_unhealthy || !has_voter(Condition::Failing))
                && is_unhealthy != self.unhealthy_regions.contains(&region.id)
            {
                errors.push(format!("{region} is unhealthy: {is_unhealthy}; explained otherwise"));
            }
        }
        let has_problem = is_unsatisfiable
            || !self.blamed_stores.is_empty()
            || !self.unhealthy_regions.is_empty();
        if self.is_healthy == has_problem {
            errors.push(format!("the summary contradicts the details: {self:?}"));
        }
        let is_steady = state
            .stores
            .values()
            .all(|store| !matches!(store.condition, Condition::Failing | Condition::Leaving));
        if is_steady && state.late_operators.is_empty() && !self.unsettled.is_empty() {
            errors.push(format!("the cluster is still, but reports {:?}", self.unsettled));
        }
        errors
    }
}

impl ViolationKind {
    fn with(self, details: impl Into<String>) -> Violation {
        Violation { kind: self, details: details.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.details)
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{} (voters {:?}, learners {:?})", self.id, self.voters, self.learners)
    }
}
