//! Availability as clients experience it: which voters are live and caught up in each region.
//!
//! Everything here is derived from
//! [`StoreContacts`](crate::core::cluster::stores::StoreContacts) and the last report of
//! each region. No scheduler or checker reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::host::conditions::ConditionKind;
use quorate_consensus::time::Instant;
use quorate_proto::{Peer, RegionId, Role, StoreId};
use quorate_wire::placement::{BrokenLink, Condition};

use super::Leader;
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::unmet::unmet_rules;
use crate::core::cluster::stores::{Liveness, PersistedStoreState, StoreInfo, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::health::conditions::RULE_UNSATISFIABLE;
use crate::core::health::links;
use crate::core::health::responsiveness::is_unreachable;
use crate::core::replicated::state::ClusterState;

/// The state that is shown for a store that has stopped responding, but not yet for long enough to
/// become `StoreState::Suspect`.
pub const SILENT: &str = "Silent";
/// The health condition of a store that has stopped responding and is not yet `Suspect`.
pub const STORE_SILENT: &str = "store-silent";
/// The condition of a store whose replicas are known to be gone.
pub const STORE_DATA_LOST: &str = "store-data-lost";
/// The condition of a live store with voters that their leaders cannot reach.
pub const VOTERS_UNREACHABLE: &str = "voters-unreachable";
/// The condition of a live store with voters that have fallen behind.
pub const VOTERS_LAGGING: &str = "voters-lagging";

/// Returns the advice for a region without a quorum. Unsafe recovery can lose data, so it is
/// mentioned only if no majority of the voters is known to run.
pub fn quorum_advice(has_running_majority: bool) -> &'static str {
    match has_running_majority {
        true => "their stores are running, so check the network and the disks",
        false => "start their stores, or see `quorate recover plan`",
    }
}

/// Time allowed for an election after the last report of the leader's store, or after the leader has
/// stepped down. Clients retry meanwhile, so the region does not count as leaderless.
const ELECTION_GRACE: Duration = Duration::from_secs(3);

/// The stores that count as live at one moment.
#[derive(Debug)]
pub(super) struct LiveStores {
    /// Stores that are in service, respond, and whose disk does not hang.
    pub(super) live: BTreeSet<StoreId>,
    /// The live stores that have not yet reported to this placement leader which regions they lead.
    pub(super) unreported: BTreeSet<StoreId>,
    /// The live stores that are shutting down.
    stopping: BTreeSet<StoreId>,
    /// The live stores whose disk is full.
    pub(super) full: BTreeSet<StoreId>,
    /// The stores that another store cannot reach.
    unreachable: BTreeSet<StoreId>,
    /// The confirmed broken links between live stores, as (sender, receiver).
    broken_links: BTreeSet<(StoreId, StoreId)>,
    /// The stores that do not report, but that another store still hears.
    cut_from_placement: BTreeSet<StoreId>,
    now: Instant,
}

impl LiveStores {
    /// Returns whether the link between two stores is broken in either direction.
    pub(super) fn is_link_broken(&self, one: StoreId, other: StoreId) -> bool {
        self.broken_links.contains(&(one, other)) || self.broken_links.contains(&(other, one))
    }

    /// Returns the broken links between stores, and between stores and placement as a whole.
    pub(super) fn broken_links(&self) -> Vec<BrokenLink> {
        let between = self.broken_links.iter().map(|(from, to)| links::one_way(from, to));
        let cut = self.cut_from_placement.iter().flat_map(|it| links::both_ways(it, &"placement"));
        between.chain(cut).collect()
    }

    /// Returns whether a majority of a region's voters is live and has disk space.
    fn has_majority_with_space(&self, info: &RegionStatus) -> bool {
        has_majority(info, |peer| {
            self.live.contains(&peer.store) && !self.full.contains(&peer.store)
        })
    }

    /// Returns whether a region has a live majority, but refuses new data for lack of disk space.
    pub(super) fn refuses_data(&self, info: &RegionStatus) -> bool {
        !self.full.is_empty()
            && !self.has_majority_with_space(info)
            && has_majority(info, |peer| self.live.contains(&peer.store))
    }

    /// Returns whether a majority of a region's voters is known to run. Such a region needs no
    /// unsafe recovery, even if it has no quorum.
    pub(super) fn has_running_majority(&self, info: &RegionStatus) -> bool {
        has_majority(info, |peer| {
            self.live.contains(&peer.store) || self.cut_from_placement.contains(&peer.store)
        })
    }
}

/// How much a replica can be relied on, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaHealth {
    /// The replica's store is not live, or its leader cannot reach it.
    Unreachable,
    /// The replica needs a snapshot or has been behind for a sustained period.
    Lagging,
    /// The replica has only just fallen behind or will do so for lack of space, its store is
    /// stopping, or a report is missing.
    Unconfirmed,
    /// The replica is live and its log is up to date.
    CaughtUp,
}

/// Returns the voters of the new configuration and those of the old one. They differ only in a
/// joint configuration, which needs a majority of both.
pub(super) fn voter_sets(info: &RegionStatus) -> [impl Iterator<Item = &Peer> + Clone; 2] {
    [Role::IncomingVoter, Role::DemotingVoter].map(|role| {
        info.region.peers.iter().filter(move |peer| peer.role == Role::Voter || peer.role == role)
    })
}

pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns whether a majority of the voters satisfies `counts`. A joint configuration needs a
/// majority of both the old and the new voters.
pub(super) fn has_majority(info: &RegionStatus, counts: impl Fn(&Peer) -> bool) -> bool {
    let mut voter_sets = voter_sets(info).into_iter();
    voter_sets
        .all(|half| half.clone().filter(|peer| counts(peer)).count() >= majority(half.count()))
}

impl Leader {
    pub(super) fn live_stores(&self, state: &ClusterState, now: Instant) -> LiveStores {
        let conditions = self.health.conditions.active(now);
        let is_stalled = |store: &StoreId| {
            conditions.iter().any(|it| {
                it.kind == ConditionKind::DiskStalled.name() && it.process == store.to_string()
            })
        };
        let mut live = self.serving_stores(state, now);
        live.retain(|store| !self.stores.is_silent(*store, now) && !is_stalled(store));
        let is_unreported = |store: &&StoreId| {
            self.stores.last(**store).is_none_or(|contact| !contact.has_full_report)
        };
        let unreported = live.iter().filter(is_unreported).copied().collect();
        let is_stopping =
            |store: &&StoreId| self.stores.last(**store).is_some_and(|it| it.stats.stopping);
        let stopping = live.iter().filter(is_stopping).copied().collect();
        let is_full =
            |store: &&StoreId| self.stores.last(**store).is_some_and(|it| it.stats.disk_full);
        let full = live.iter().filter(is_full).copied().collect();
        let unreachable = self.stores.links().unheard().map(|(_, sender, _)| sender).collect();
        let broken_links = self
            .stores
            .broken_links()
            .filter(|(from, to)| live.contains(from) && live.contains(to))
            .collect();
        let is_cut = |store: &StoreId| {
            self.tree.hosted_by(*store).next().is_some()
                && self.stores.liveness(&state.stores()[store], now) == Liveness::CutOff
        };
        let cut_from_placement = state.stores().keys().copied().filter(is_cut).collect();
        LiveStores {
            live,
            unreported,
            stopping,
            full,
            unreachable,
            broken_links,
            cut_from_placement,
            now,
        }
    }

    /// Returns the addresses of the placement members that a store cannot call directly.
    pub fn unreachable_members(&self, store: StoreId, now: Instant) -> Vec<String> {
        self.stores.unreachable_members(store, now)
    }

    /// Returns the regions that may have an unhealthy replica or no live leader, in id order. All
    /// other regions are [steady](RegionStatus::is_steady) (they have a leader and nothing in
    /// progress) and have only caught-up replicas.
    ///
    /// Returns `None` if there may be more than `limit`, if the required number of voters differs
    /// between key ranges, or if a steady region may have too few voters to satisfy its rules or to
    /// survive the loss of one.
    pub(super) fn possibly_unhealthy_regions(
        &self,
        stores: &LiveStores,
        limit: usize,
    ) -> Option<Vec<&RegionStatus>> {
        let min_voters = (self.policy.rules.uniform_voters()? as usize).max(3);
        if self.tree.steady_by_voters().keys().any(|voters| *voters < min_voters) {
            return None;
        }
        let is_healthy = |store: StoreId| {
            stores.live.contains(&store)
                && !stores.unreported.contains(&store)
                && !stores.unreachable.contains(&store)
                && !stores.stopping.contains(&store)
                && !stores.full.contains(&store)
        };
        let unhealthy = self.tree.stores().filter(|(store, _)| !is_healthy(*store));
        let hosted = unhealthy.flat_map(|(_, regions)| regions.replicas.iter().copied());
        let unsteady = self.tree.unsteady().chain(self.forks.stepped_down.keys().copied());
        let unsteady = unsteady.chain(self.health.responsiveness.presumed_lagging(stores.now));
        let mut ids: Vec<RegionId> = unsteady.chain(hosted).take(limit + 1).collect();
        if ids.len() > limit {
            return None;
        }
        ids.sort_unstable();
        ids.dedup();
        Some(ids.into_iter().filter_map(|id| self.tree.get(id)).map(|info| info.as_ref()).collect())
    }

    /// Returns whether a store has stopped responding. This is detected long before its state
    /// becomes `Suspect`.
    pub(super) fn is_silent(&self, store: StoreId, now: Instant) -> bool {
        self.stores.is_silent(store, now)
    }

    /// Returns the name of a store's state, with [`SILENT`] between `Up` and `Suspect`.
    pub fn state_name(&self, store: &StoreInfo, now: Instant) -> &'static str {
        let state = self.stores.state(store, now);
        if state == StoreState::Up && self.is_silent(store.id, now) { SILENT } else { state.name() }
    }

    pub(super) fn replica_health(
        &self,
        info: &RegionStatus,
        peer: &Peer,
        stores: &LiveStores,
    ) -> ReplicaHealth {
        // A quiescent leader reports nothing about its followers, so check whether the two stores
        // can reach each other.
        let is_cut_off = |leader: StoreId| {
            (stores.unreachable.contains(&leader) || stores.unreachable.contains(&peer.store))
                && stores.live.contains(&leader)
                && self.stores.is_link_broken(leader, peer.store)
        };
        if !stores.live.contains(&peer.store)
            || is_unreachable(info, peer)
            || info.reported_leader().is_some_and(is_cut_off)
        {
            ReplicaHealth::Unreachable
        } else if self.health.responsiveness.is_lagging(info, peer.id, stores.now) {
            ReplicaHealth::Lagging
        } else if !info.leader_reported
            || info.pending.contains(&peer.id)
            || stores.unreported.contains(&peer.store)
            || stores.stopping.contains(&peer.store)
            || (stores.full.contains(&peer.store) && stores.has_majority_with_space(info))
        {
            ReplicaHealth::Unconfirmed
        } else {
            ReplicaHealth::CaughtUp
        }
    }

    /// Returns whether a majority of a region's voters is reachable and its leader can commit.
    pub(super) fn has_quorum(
        &self,
        info: &RegionStatus,
        stores: &LiveStores,
        health: impl Fn(&Peer) -> ReplicaHealth,
    ) -> bool {
        has_majority(info, |peer| health(peer) > ReplicaHealth::Unreachable)
            && !self.cannot_commit(info, stores)
    }

    /// Returns whether a region's commit index is stuck and the voters that are reachable and not
    /// lagging do not form a majority. Lag alone is not enough: under a bulk load, all followers
    /// may lag while the region still commits.
    pub(super) fn cannot_commit(&self, info: &RegionStatus, stores: &LiveStores) -> bool {
        info.leader_reported
            && self
                .health
                .responsiveness
                .is_commit_stuck(info.region.id, self.stores.running_time(stores.now))
            && !has_majority(info, |peer| {
                self.replica_health(info, peer, stores) > ReplicaHealth::Lagging
            })
    }

    /// Returns whether a live store leads the region, or its voters are electing a successor.
    pub(super) fn has_live_leader(&self, info: &RegionStatus, stores: &LiveStores) -> bool {
        let Some(leader) = info.leader.filter(|_| info.leader_reported) else { return false };
        let stepped_down = self.forks.stepped_down.get(&info.region.id);
        if stepped_down.is_some_and(|at| stores.now.since(*at) >= ELECTION_GRACE) {
            return false;
        }
        stores.live.contains(&leader.store)
            || (self.stores.silence(leader.store, stores.now) < ELECTION_GRACE
                && self.stores.is_silent(leader.store, stores.now)
                && self.has_quorum(info, stores, |peer| self.replica_health(info, peer, stores)))
    }

    /// Returns whether a region has fewer healthy voters than the rules want, in either half of a
    /// joint configuration.
    pub(super) fn is_under_replicated(
        &self,
        info: &RegionStatus,
        health: impl Fn(&Peer) -> ReplicaHealth,
    ) -> bool {
        let is_healthy = |peer: &&Peer| health(peer) > ReplicaHealth::Lagging;
        let target = self.target_voters(info);
        voter_sets(info).into_iter().any(|half| half.filter(is_healthy).count() < target)
    }

    /// Describes the stores that are silent or have lost their data, and those with unhealthy
    /// `voters`.
    pub(super) fn store_conditions(
        &self,
        voters: &BTreeMap<(StoreId, ReplicaHealth), u64>,
        state: &ClusterState,
        now: Instant,
    ) -> Vec<Condition> {
        let is_hosting = |store| self.tree.hosted_by(store).next().is_some();
        let mut conditions = Vec::new();
        for store in state.stores().values() {
            let id = store.id;
            let mut add = |kind: &str, text: String| {
                conditions.push(Condition { kind: kind.to_owned(), text, process: id.to_string() });
            };
            let is_silent = match self.stores.state(store, now) {
                StoreState::Up => self.is_silent(id, now),
                StoreState::Leaving => {
                    (is_hosting(id) || !store.persisted_state.is_gone())
                        && (self.is_silent(id, now) || !self.stores.is_serving(store, now))
                }
                // The store's state already shows the problem.
                StoreState::Joining | StoreState::Suspect | StoreState::Down | StoreState::Left => {
                    false
                }
            };
            if let Some(loss) = self.stores.data_loss(store).filter(|_| is_hosting(id)) {
                add(STORE_DATA_LOST, format!("has lost its data: {}", loss.reason()));
            } else if is_silent {
                add(STORE_SILENT, format!("silent ({} s)", self.stores.silence(id, now).as_secs()));
            }
            if let Some(count) = voters.get(&(id, ReplicaHealth::Unreachable)) {
                add(
                    VOTERS_UNREACHABLE,
                    format!("does not respond to the leader in {}", regions(*count)),
                );
            }
            if let Some(count) = voters.get(&(id, ReplicaHealth::Lagging)) {
                // It need not be catching up: its disk may be full, or it may have just died.
                add(VOTERS_LAGGING, format!("has fallen behind in {}", regions(*count)));
            }
        }
        conditions
    }

    /// Describes the placement rules that do not cover the keys that they name. That is no problem
    /// of the cluster's health.
    pub fn rule_warnings(&self) -> Vec<quorate_wire::placement::RuleWarning> {
        self.policy.rules.warnings()
    }

    /// Returns the lowest number of voters that a placement rule gives any keys.
    pub fn fewest_ruled_voters(&self) -> Option<u32> {
        self.policy.rules.fewest_ruled_voters()
    }

    /// Describes the placement rules for which there are too few matching stores.
    pub fn rule_conditions(&self, state: &ClusterState, now: Instant) -> Vec<Condition> {
        if state.initial_regions().is_none() {
            return Vec::new();
        }
        let remaining_stores = state.stores().values().filter(|store| {
            matches!(
                store.persisted_state,
                PersistedStoreState::Joining | PersistedStoreState::Active
            ) && !self.stores.is_lost(store, now)
        });
        let labels = remaining_stores.map(|store| (store.id, store.labels.clone())).collect();
        let unmet = unmet_rules(&self.policy.rules, &labels).into_iter();
        // One or two nodes are a valid cluster under the default rule.
        let is_small = self.is_small(state);
        let unmet = unmet.filter(|(rule, _)| {
            let is_default = rule.role == RuleRole::Voters
                && rule.count as usize == MIN_REDUNDANT_NODES
                && rule.conditions.is_empty();
            !(is_small && is_default)
        });
        let condition = |(rule, missing)| Condition {
            kind: RULE_UNSATISFIABLE.to_owned(),
            text: format!(
                "cannot satisfy the rule `{rule}`: add {missing} matching {} or change the rule",
                if missing == 1 { "store" } else { "stores" }
            ),
            process: "placement".to_owned(),
        };
        unmet.map(condition).collect()
    }
}

fn regions(count: u64) -> String {
    format!("{count} {}", if count == 1 { "region" } else { "regions" })
}
