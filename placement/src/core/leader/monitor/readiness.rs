//! Decides whether a store or a member is *ready*, for `/ready`
//! (`docs/design/health.md#readiness`).
//!
//! The goal is that any one process may stop while all are ready. Whatever makes that unsafe must
//! therefore make some process unready, and preferably only the one at fault. A stopped process
//! fails its own probe, so it counts only against a process that may have taken its place.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_consensus::members::MAX_BEHIND;
use quorate_consensus::view::unapplied;
use quorate_proto::wire::placement::ReadinessRequest;
use quorate_proto::{NodeId, RegionId, Role, StoreId};

use super::HealthMonitor;
use super::availability::{LiveStores, ReplicaHealth, rule_conditions};
use super::health_scan::REGIONS_PER_STEP;
use crate::core::cluster::stores::StoreInfo;
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::facts::Facts;
use crate::core::leader::quorum::voter_sets;
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// The smallest number of voters that survives the loss of one.
const REDUNDANT: usize = 3;

/// Why a process is not ready.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The leader does not know the process, or does not count it as live.
    #[error("placement's leader does not count this process as live")]
    NotLive,
    /// The store's disk is full, and its regions have a majority without it.
    #[error("the disk is full: this store takes no new data, and writes continue on the others")]
    DiskFull,
    /// The store's disk is full, and the named region has no majority without it.
    #[error("the disk is full: {0} refuses writes that add data")]
    WritesRefused(RegionId),
    /// Some reports are too old to show whether the links of a restarted process work.
    #[error("waiting for the other processes to confirm that they reach this one")]
    Unconfirmed,
    /// The link to the named process is broken.
    #[error("the link to {0} is broken")]
    LinkBroken(String),
    /// The leader of the named group cannot reach the process.
    #[error("cut off from the leader of {0}")]
    CutOff(String),
    /// The process lags in the named group.
    #[error("catching up in {0}")]
    Lagging(String),
    /// The region has no leader although a majority of its voters runs.
    #[error("{0} has no leader")]
    Leaderless(RegionId),
    /// The named group needs the process as a voter.
    #[error("not yet a voter of {0}")]
    NotVoting(String),
    /// The process may stand in for a store that is gone but still votes.
    #[error("waiting for {0} to return, or for its replicas to be replaced")]
    Replacing(StoreId),
}

/// The placement group, as its leader sees it.
#[derive(Debug)]
pub struct PlacementGroup<'a> {
    /// All voters and learners.
    pub members: Vec<&'a PlacementMember>,
    /// Their progress.
    pub progress: RaftProgress,
}

impl PlacementGroup<'_> {
    /// Checks the member that sent `request`.
    ///
    /// # Errors
    /// The member is not ready.
    pub fn member_readiness(&self, request: &ReadinessRequest) -> Result<(), NotReady> {
        let member = self.members.iter().find(|it| it.id.0 == request.member_id);
        self.check_member(member.ok_or(NotReady::NotLive)?)?;
        if request.settled_ms == 0 && self.members.len() > 1 {
            return Err(NotReady::Unconfirmed);
        }
        // A member that the leader does not hear fails its own probe.
        let is_leader = request.member_id == self.progress.me.0;
        let mut unheard = self.voters().filter(|it| request.unheard_member_ids.contains(&it.id.0));
        match unheard.find(|it| !is_leader && !self.is_silent(it.id)) {
            Some(other) => Err(NotReady::LinkBroken(other.name.clone())),
            None => Ok(()),
        }
    }

    fn check_member(&self, member: &PlacementMember) -> Result<(), NotReady> {
        let RaftProgress { last_index, committed, others, .. } = &self.progress;
        let lags = others.iter().filter(|it| it.member == member.id).any(|it| {
            it.snapshot_progress.is_some()
                || it.stalled
                || it.matched.0 + MAX_BEHIND < last_index.0
                || unapplied(*committed, it.applied) > MAX_BEHIND
        });
        let needs_voter = self.voters().any(|it| self.is_silent(it.id))
            || (self.voters().count() < REDUNDANT && self.members.len() >= REDUNDANT);
        let group = "placement".to_owned();
        if self.is_silent(member.id) {
            Err(NotReady::CutOff(group))
        } else if lags {
            Err(NotReady::Lagging(group))
        } else if member.role == Role::IncomingVoter || (!member.votes() && needs_voter) {
            Err(NotReady::NotVoting(group))
        } else {
            Ok(())
        }
    }

    fn voters(&self) -> impl Iterator<Item = &PlacementMember> {
        self.members.iter().copied().filter(|member| member.votes())
    }

    fn is_silent(&self, member: NodeId) -> bool {
        self.progress.others.iter().any(|it| it.member == member && it.silent_ms > 0)
    }
}

impl HealthMonitor {
    /// Checks the store that sent `request`, its seat if it is a node, and a bounded number of the
    /// regions after `after`. Returns the region to continue after, or `None` if the store is ready.
    ///
    /// # Errors
    /// The store is not ready.
    pub(crate) fn store_readiness(
        &self,
        facts: &Facts<'_>,
        request: &ReadinessRequest,
        after: RegionId,
        group: &PlacementGroup<'_>,
    ) -> Result<Option<RegionId>, NotReady> {
        let store = StoreId(request.store_id);
        let stores = self.live_stores(facts);
        if !stores.live.contains(&store) {
            return Err(NotReady::NotLive);
        }
        if stores.full.contains(&store) {
            let mut regions = facts.tree.hosted_by(store).take(REGIONS_PER_STEP);
            let refusing = regions.find(|info| !info.is_sentinel() && stores.refuses_data(info));
            return Err(
                refusing.map_or(NotReady::DiskFull, |it| NotReady::WritesRefused(it.region.id))
            );
        }
        let settled = Duration::from_millis(request.settled_ms);
        let is_outdated = |other: &StoreId| facts.stores.silence(*other, facts.now) >= settled;
        if !stores.unreported.is_empty()
            || (stores.live.len() > 1 && stores.live.iter().any(is_outdated))
        {
            return Err(NotReady::Unconfirmed);
        }
        check_links(facts, store, &stores)?;
        let seat = facts.state.seat_of(store);
        check_member_links(facts, Some(store), seat.map(|it| it.id), group)?;
        let has_vote = seat.is_some_and(|it| it.role == Role::Voter);
        for old in
            facts.state.stores().values().filter(|it| may_replace(facts, request, it, &stores))
        {
            let mut regions = facts.tree.hosted_by(old.id).take(REGIONS_PER_STEP);
            if regions.any(|info| votes(info, old.id) && !is_full_voter(info, store))
                || (facts.state.seat_of(old.id).is_some_and(PlacementMember::votes) && !has_vote)
            {
                return Err(NotReady::Replacing(old.id));
            }
        }
        check_seat(store, &stores, group, facts.state)?;

        let can_grow = stores.live.len() >= REDUNDANT
            && rule_conditions(facts.reports, facts.policy, facts.state, facts.now).is_empty();
        // A steady region has only caught-up replicas, but may have too few.
        let ids: Vec<RegionId> = if can_grow && facts.tree.steady_by_voters().contains_key(&1) {
            facts.tree.iter_after(after).map(|info| info.region.id).take(REGIONS_PER_STEP).collect()
        } else {
            facts.tree.unsteady().filter(|id| *id > after).take(REGIONS_PER_STEP).collect()
        };
        for info in ids.iter().filter_map(|id| facts.tree.get(*id)) {
            self.check_voter(facts, info, store, &stores)?;
            let has_sole_voter = voter_sets(info).into_iter().any(|half| half.count() == 1);
            let grows = can_grow && has_sole_voter && facts.target_voters(info) >= REDUNDANT;
            if grows && !is_full_voter(info, store) {
                return Err(NotReady::NotVoting(info.region.id.to_string()));
            }
        }
        Ok(ids.last().copied().filter(|_| ids.len() == REGIONS_PER_STEP))
    }

    fn check_voter(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        store: StoreId,
        stores: &LiveStores,
    ) -> Result<(), NotReady> {
        let id = info.region.id;
        let Some(peer) = info.region.peer_on(store) else { return Ok(()) };
        // After a full stop, the other voters may not be started until this one is ready.
        if peer.role == Role::Learner || !stores.has_running_majority(info) {
            return Ok(());
        }
        if !self.has_live_leader(facts, info, stores) {
            return Err(NotReady::Leaderless(id));
        }
        match self.replica_health(facts, info, peer, stores) {
            ReplicaHealth::Unreachable => Err(NotReady::CutOff(id.to_string())),
            ReplicaHealth::Lagging => Err(NotReady::Lagging(id.to_string())),
            // A burst of writes makes a replica fall behind for one report.
            ReplicaHealth::Unconfirmed | ReplicaHealth::CaughtUp => Ok(()),
        }
    }
}

/// Blames each broken link on the end that has more of them, or on both if they have as many.
fn check_links(facts: &Facts<'_>, store: StoreId, stores: &LiveStores) -> Result<(), NotReady> {
    let broken = |one: StoreId| -> BTreeSet<StoreId> {
        let others = stores.live.iter().copied();
        others.filter(|other| facts.stores.links().is_suspect(one, *other)).collect()
    };
    let own = broken(store);
    match own.iter().find(|other| broken(**other).len() <= own.len()) {
        Some(other) => Err(NotReady::LinkBroken(other.to_string())),
        None => Ok(()),
    }
}

/// Checks the links from stores to placement's running voters, for the process that consists of
/// `store`, `member` or both. Between nodes, placement's own messages take the same paths.
///
/// # Errors
/// The process is the end of a broken link that has more of them. A tie counts against the
/// member, so that its restart makes no store unready.
pub(crate) fn check_member_links(
    facts: &Facts<'_>,
    store: Option<StoreId>,
    member: Option<NodeId>,
    group: &PlacementGroup<'_>,
) -> Result<(), NotReady> {
    let mut broken = Vec::new();
    for from in facts.state.stores().keys().copied() {
        let addresses = facts.stores.unreachable_members(from, facts.now);
        let unreachable = group.voters().filter(|it| addresses.contains(&it.address));
        broken.extend(unreachable.filter(|it| !group.is_silent(it.id)).map(|to| (from, to)));
    }
    for (from, to) in &broken {
        let blames_store = || {
            broken.iter().filter(|it| it.0 == *from).count()
                > broken.iter().filter(|it| it.1.id == to.id).count()
        };
        if store == Some(*from) && blames_store() {
            return Err(NotReady::LinkBroken(to.name.clone()));
        }
        if member == Some(to.id) && !blames_store() {
            return Err(NotReady::LinkBroken(from.to_string()));
        }
    }
    Ok(())
}

/// Returns whether an orchestrator may have started the requesting store in place of `old`.
fn may_replace(
    facts: &Facts<'_>,
    request: &ReadinessRequest,
    old: &StoreInfo,
    stores: &LiveStores,
) -> bool {
    let store = StoreId(request.store_id);
    let uptime = Duration::from_millis(request.uptime_ms);
    let stopped_earlier =
        facts.stores.last(old.id).is_none_or(|it| facts.now.since(it.at) >= uptime);
    // A replacement that restarts before its first probe is no longer new, but still the newest.
    let is_newest = stores.live.last() == Some(&store);
    old.id < store
        && !stores.live.contains(&old.id)
        && ((request.is_new && stopped_earlier)
            || (is_newest && facts.stores.is_lost(old, facts.now)))
}

/// Checks the placement member that a node runs, or is about to run.
fn check_seat(
    store: StoreId,
    stores: &LiveStores,
    group: &PlacementGroup<'_>,
    state: &ClusterState,
) -> Result<(), NotReady> {
    let Some(node) = state.nodes().get(&store) else { return Ok(()) };
    let live_nodes = state.nodes().keys().filter(|it| stores.live.contains(it)).count();
    let grows = group.voters().count() < REDUNDANT && live_nodes >= REDUNDANT;
    match state.seat_of(store) {
        Some(member) if member.votes() || !grows => group.check_member(member),
        None if !node.is_offered_seat && !grows => Ok(()),
        Some(_) | None => Err(NotReady::NotVoting("placement".to_owned())),
    }
}

fn votes(info: &RegionStatus, store: StoreId) -> bool {
    info.region.peer_on(store).is_some_and(|peer| peer.role != Role::Learner)
}

/// Returns whether the store votes, in both halves if the configuration is joint.
fn is_full_voter(info: &RegionStatus, store: StoreId) -> bool {
    info.region.peer_on(store).is_some_and(|peer| peer.role == Role::Voter)
}
