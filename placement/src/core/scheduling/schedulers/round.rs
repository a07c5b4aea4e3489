//! The working state that the schedulers share during one round.
//!
//! A round starts from the cluster view and applies each proposal to this state at once, so that
//! later proposals account for it: the stores' expected leader and replica counts change, the
//! region becomes unavailable to other schedulers, and one fewer operator may be proposed.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use quorate_consensus::time::Instant;
use quorate_proto::{Peer, PeerId, RegionId, Role, StoreId};

use super::overload::{LoadLimits, Overload};
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::load::{RegionEstimate, StoreLoad};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::StoreState;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{filter_isolation, filter_placement, filter_source};
use crate::core::scheduling::space::Space;
use crate::core::scheduling::view::{ClusterView, ExpectedStoreCounts};

/// Maximum concurrent leader transfers for balance. Each stalls its region for some milliseconds.
pub const MAX_TRANSFERS: usize = 16;
/// Maximum concurrent leader transfers while all leaders are being evicted from a store. It exceeds
/// [`MAX_TRANSFERS`] because eviction is urgent: the store may be slow or waiting to stop.
pub const MAX_EVICTIONS: usize = 64;
/// Maximum concurrent replica moves for balance. It leaves operators for evictions and repairs.
/// The store limits, which count bytes, allow this many only for small regions or many stores.
pub const MAX_MOVES: usize = 160;

/// The cluster view plus the operators proposed so far in this round.
#[derive(Debug)]
pub(super) struct RoundState<'a> {
    pub(super) view: &'a ClusterView,
    pub(super) expected_counts: ExpectedStoreCounts,
    /// Stores that must not lead any region.
    pub(super) no_leader_stores: &'a BTreeSet<StoreId>,
    pub(super) limits: LoadLimits,
    /// The overloads at the start of the round.
    pub(super) overloads: Vec<Overload>,
    /// Whether moves for counts and sizes must keep the load balanced.
    pub(super) heeds_load: bool,
    /// Recently moved regions. They move again only if no other region can.
    pub(super) recently_moved: &'a BTreeMap<RegionId, Instant>,
    /// Regions that have a proposal in this round.
    proposed_regions: BTreeSet<RegionId>,
    candidates: Vec<OperatorCandidate>,
    /// How many more operators this round may propose.
    capacity: usize,
    transfers: usize,
    moves: usize,
    has_deferred: bool,
}

impl<'a> RoundState<'a> {
    /// Starts a round that may propose up to `capacity` operators.
    pub(super) fn new(
        view: &'a ClusterView,
        no_leaders: &'a BTreeSet<StoreId>,
        (limits, overloads): (LoadLimits, Vec<Overload>),
        recently_moved: &'a BTreeMap<RegionId, Instant>,
        capacity: usize,
    ) -> Self {
        Self {
            view,
            expected_counts: view.expected_counts.clone(),
            no_leader_stores: no_leaders,
            limits,
            overloads,
            heeds_load: true,
            recently_moved,
            proposed_regions: BTreeSet::new(),
            candidates: Vec::new(),
            capacity,
            transfers: view.transfers,
            moves: view.moves,
            has_deferred: false,
        }
    }

    /// Returns how many more transfers may be proposed if at most `max` may run at once.
    pub(super) fn transfers_left(&self, max: usize) -> usize {
        max.saturating_sub(self.transfers).min(self.capacity)
    }

    /// Returns how many more replica moves may be proposed.
    pub(super) fn moves_left(&self) -> usize {
        if self.view.policy.are_rules_lost {
            0
        } else {
            MAX_MOVES.saturating_sub(self.moves).min(self.capacity)
        }
    }

    /// Returns whether any replica move is running or was proposed in this round.
    pub(super) fn has_replica_moves(&self) -> bool {
        self.moves > 0
    }

    /// Returns whether a region is idle, and no user has recently chosen its leader.
    pub(super) fn is_free(&self, info: &RegionStatus) -> bool {
        self.is_idle(info) && !self.view.held_leaders.contains(&info.region.id)
    }

    /// Returns whether a region is neither busy nor disputed.
    pub(super) fn is_idle(&self, info: &RegionStatus) -> bool {
        self.has_no_operator(info) && !self.view.disputed.contains(&info.region.id)
    }

    /// Returns whether a region has no running or recently failed operator, and no proposal in this
    /// round yet.
    pub(super) fn has_no_operator(&self, info: &RegionStatus) -> bool {
        !self.view.busy.contains(&info.region.id)
            && !self.proposed_regions.contains(&info.region.id)
    }

    /// Returns a store's expected load.
    pub(super) fn load_of(&self, store: StoreId) -> StoreLoad {
        self.expected_counts.of(store).load
    }

    /// Orders overloads by their expected load relative to the mean. Of two equal ones, the one in
    /// the more specific measure is the greater.
    pub(super) fn compare_overloads(&self, a: &Overload, b: &Overload) -> Ordering {
        let percent =
            |it: &Overload| self.limits.percent(it.measure, self.load_of(it.store).of(it.measure));
        percent(a).total_cmp(&percent(b)).then((b.measure, b.store).cmp(&(a.measure, a.store)))
    }

    /// Returns whether the part `cost` of a region's load may move for the sake of counts or sizes:
    /// it is known, and it adds to no excess more than it takes from one.
    pub(super) fn keeps_load_balanced(
        &self,
        info: &RegionStatus,
        (from, to): (StoreId, StoreId),
        cost: impl Fn(&RegionEstimate) -> StoreLoad,
    ) -> bool {
        let estimate = self.view.loads().get(info.region.id).filter(|_| self.heeds_load);
        let Some(estimate) = estimate else { return true };
        let (from, to) = (self.load_of(from), self.load_of(to));
        let is_minor = from.work.max(from.served) < self.view.policy.hot.min_overload();
        (estimate.is_measured() || is_minor)
            && self.limits.relief(&from, &to, &cost(estimate)).iter().all(|relief| *relief >= 0.0)
    }

    /// Returns the space on a known store's disk.
    pub(super) fn space_of(&self, store: StoreId) -> Space<'a> {
        Space::of(self.view, &self.expected_counts, &self.view.stores[&store])
    }

    /// Returns whether `to` has room for a replica of `bytes` bytes from `from`, and for its writes.
    pub(super) fn has_room_for_load(
        &self,
        from: StoreId,
        to: StoreId,
        bytes: u64,
        writes: f64,
    ) -> bool {
        let (source, target) = (self.space_of(from), self.space_of(to));
        target.accepts(&source, bytes) && !target.would_be_outgrown(&source, writes)
    }

    /// Returns whether the placement rules and failure domains allow moving a voter.
    pub(super) fn may_host(&self, info: &RegionStatus, from: StoreId, to: StoreId) -> bool {
        filter_placement(self.view, info, to, RuleRole::Voters, Some(from)).is_none()
            && filter_isolation(self.view, info, from, to, RuleRole::Voters).is_none()
    }

    /// Iterates over the stores that leaders may be moved to and from.
    pub(super) fn leading_stores(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.view.stores.keys().copied().filter(|id| self.may_lead(*id))
    }

    /// Returns whether leaders may be moved to and from a store. A full one hands its own over.
    pub(super) fn may_lead(&self, id: StoreId) -> bool {
        let store = self.view.stores.get(&id);
        store.is_some_and(|store| {
            store.is_eligible()
                && !store.silent
                && !store.stats.disk_full
                && !self.no_leader_stores.contains(&id)
        })
    }

    /// Returns whether balancing may transfer a region's leadership to a store.
    pub(super) fn may_transfer(&self, info: &RegionStatus, to: StoreId) -> bool {
        info.can_lead_on(to)
            && self.may_lead(to)
            && !self.view.stores[&to].too_busy_to_lead
            && !self.may_miss_election(info)
    }

    /// Returns whether an election could leave a region without a leader for seconds. While one of
    /// its voters is absent, it needs the votes of the others, and a saturated disk may take longer
    /// than the election timeout to record one.
    fn may_miss_election(&self, info: &RegionStatus) -> bool {
        let mut stores = info.region.peers.iter().filter_map(|it| self.view.stores.get(&it.store));
        stores.any(|store| store.stats.saturated && !store.silent) && self.has_absent_voter(info)
    }

    /// Returns whether a replica may be moved off `from`: that store is up and within its removal
    /// limit ([`filter_source`]), the region's other voters are healthy, and the leader's
    /// store can send another snapshot. The replica itself may lag, as on an overloaded store.
    pub(super) fn may_leave(&self, info: &RegionStatus, from: StoreId) -> bool {
        let view = self.view;
        let source_allows = view.stores.get(&from).is_some_and(|store| {
            filter_source(view, store, &self.expected_counts.of(from)).is_none()
        });
        let is_healthy = info.leader_reported
            && !self.has_absent_voter(info)
            && voters_among(info, &info.pending).all(|peer| peer.store == from)
            && !info.is_joint();
        let is_held =
            view.held_leaders.contains(&info.region.id) && info.reported_leader() == Some(from);
        source_allows && is_healthy && !is_held && {
            let sender = info.leader.and_then(|leader| view.stores.get(&leader.store));
            sender.is_some_and(|store| store.stats.snapshots_sending < view.rates.snapshots)
        }
    }

    /// Returns whether one of a region's voters does not respond. A quiescent leader does not report
    /// that, so the voter's store counts too.
    pub(super) fn has_absent_voter(&self, info: &RegionStatus) -> bool {
        let mut voters = info.region.peers.iter().filter(|peer| peer.role != Role::Learner);
        voters.any(|peer| {
            info.down.contains(&peer.id)
                || self.view.stores.get(&peer.store).is_some_and(|store| {
                    store.silent || matches!(store.state, StoreState::Suspect | StoreState::Down)
                })
        })
    }

    /// Adds a proposed operator.
    pub(super) fn propose(
        &mut self,
        by: &'static str,
        info: &RegionStatus,
        goal: OperatorGoal,
        reason: String,
    ) {
        self.transfers += usize::from(matches!(goal, OperatorGoal::TransferLeader { .. }));
        self.moves += usize::from(goal.moves_replica() != (None, None));
        self.capacity = self.capacity.saturating_sub(1);
        if !info.is_sentinel() {
            self.expected_counts.begin(info, &goal);
        }
        self.proposed_regions.insert(info.region.id);
        let (region, epoch) = (info.region.id, info.region.epoch);
        self.candidates.push(OperatorCandidate { region, epoch, goal, proposer: by, reason });
    }

    /// Records that the running scheduler expects to propose an operator once a wait has ended, so
    /// that the cluster does not count as settled.
    pub(super) fn defer(&mut self) {
        self.has_deferred = true;
    }

    /// Returns whether [`Self::defer`] was called since the last call.
    pub(super) fn take_deferred(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred)
    }

    /// Returns the number of operators proposed so far.
    pub(super) fn proposed_count(&self) -> usize {
        self.candidates.len()
    }

    /// Returns the proposed operators.
    pub(super) fn into_candidates(self) -> Vec<OperatorCandidate> {
        self.candidates
    }
}

/// Returns whether a region has a leader and only healthy voters, and is not in a joint
/// configuration.
pub(super) fn is_settled(info: &RegionStatus) -> bool {
    let mut unhealthy = voters_among(info, &info.down).chain(voters_among(info, &info.pending));
    info.leader_reported && unhealthy.next().is_none() && !info.is_joint()
}

/// Iterates over those of a region's `peers` that vote. A learner's health puts no quorum at risk.
pub(super) fn voters_among<'a>(
    info: &'a RegionStatus,
    peers: &'a [PeerId],
) -> impl Iterator<Item = &'a Peer> {
    peers.iter().filter_map(|id| info.region.peer(*id)).filter(|peer| peer.role != Role::Learner)
}

/// Returns a permutation of `0..len` with consecutive items far apart. Neighbours in a list of
/// regions are often adjacent in the key space, and their load should not move to the same store.
pub(super) fn strided_indexes(len: usize) -> impl Iterator<Item = usize> + Clone {
    // The golden ratio gives the largest gaps; a step coprime to `len` visits every index.
    let mut step = (len as f64 * 0.618_034) as usize | 1;
    while gcd(step, len) > 1 {
        step += 1;
    }
    (0..len).map(move |index| index * step % len)
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
