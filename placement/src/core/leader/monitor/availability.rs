//! Availability as clients experience it: which voters are live and caught up in each region.
//!
//! Everything here is derived from
//! [`StoreContacts`](crate::core::cluster::stores::StoreContacts) and the last report of
//! each region. No scheduler or checker reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::host::conditions::ConditionKind;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{BrokenLink, Condition};
use quorate_proto::{Peer, RegionId, StoreId};

use super::HealthMonitor;
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::policy::Policy;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::rule::unmet::unmet_rules;
use crate::core::cluster::stores::{Liveness, PersistedStoreState, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::health::conditions::RULE_UNSATISFIABLE;
use crate::core::health::links;
use crate::core::health::responsiveness::is_unreachable;
use crate::core::leader::facts::Facts;
use crate::core::leader::quorum::{has_majority, voter_sets};
use crate::core::leader::reports::Reports;
use crate::core::replicated::state::ClusterState;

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
    if has_running_majority {
        "their stores are running, so check the network and the disks"
    } else {
        "start their stores, or see `quorate recover plan`"
    }
}

/// Time allowed for an election after the last report of the leader's store, or after the leader has
/// stepped down. Clients retry meanwhile, so the region does not count as leaderless.
const ELECTION_GRACE: Duration = Duration::from_secs(3);

/// The stores that count as live at one moment.
#[derive(Debug)]
pub(crate) struct LiveStores {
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
    pub(crate) fn has_running_majority(&self, info: &RegionStatus) -> bool {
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

impl HealthMonitor {
    pub(crate) fn live_stores(&self, facts: &Facts<'_>) -> LiveStores {
        let conditions = self.conditions.active(facts.now);
        let is_stalled = |store: &StoreId| {
            conditions.iter().any(|it| {
                it.kind == ConditionKind::DiskStalled.name() && it.process == store.to_string()
            })
        };
        let mut live = facts.reports.serving_stores(facts.state, facts.now);
        live.retain(|store| !facts.stores.is_silent(*store, facts.now) && !is_stalled(store));
        let is_unreported = |store: &&StoreId| {
            facts.stores.last(**store).is_none_or(|contact| !contact.has_full_report)
        };
        let unreported = live.iter().filter(is_unreported).copied().collect();
        let is_stopping =
            |store: &&StoreId| facts.stores.last(**store).is_some_and(|it| it.stats.stopping);
        let stopping = live.iter().filter(is_stopping).copied().collect();
        let is_full = |store: &&StoreId| facts.reports.has_full_disk(**store);
        let full = live.iter().filter(is_full).copied().collect();
        let unreachable = facts.stores.links().unheard().map(|(_, sender, _)| sender).collect();
        let broken_links = facts
            .stores
            .broken_links()
            .filter(|(from, to)| live.contains(from) && live.contains(to))
            .collect();
        let is_cut = |store: &StoreId| {
            facts.tree.hosted_by(*store).next().is_some()
                && facts.stores.liveness(&facts.state.stores()[store], facts.now)
                    == Liveness::CutOff
        };
        let cut_from_placement = facts.state.stores().keys().copied().filter(is_cut).collect();
        LiveStores {
            live,
            unreported,
            stopping,
            full,
            unreachable,
            broken_links,
            cut_from_placement,
            now: facts.now,
        }
    }

    /// Returns the regions that may have an unhealthy replica or no live leader, in id order. All
    /// other regions are [steady](RegionStatus::is_steady) (they have a leader and nothing in
    /// progress) and have only caught-up replicas.
    ///
    /// Returns `None` if there may be more than `limit`, if the required number of voters differs
    /// between key ranges, or if a steady region may have too few voters to satisfy its rules or to
    /// survive the loss of one.
    pub(super) fn possibly_unhealthy_regions<'a>(
        &self,
        facts: &Facts<'a>,
        stores: &LiveStores,
        limit: usize,
    ) -> Option<Vec<&'a RegionStatus>> {
        let min_voters = (facts.policy.rules.uniform_voters()? as usize).max(3);
        if facts.tree.steady_by_voters().keys().any(|voters| *voters < min_voters) {
            return None;
        }
        let is_healthy = |store: StoreId| {
            stores.live.contains(&store)
                && !stores.unreported.contains(&store)
                && !stores.unreachable.contains(&store)
                && !stores.stopping.contains(&store)
                && !stores.full.contains(&store)
        };
        let unhealthy = facts.tree.stores().filter(|(store, _)| !is_healthy(*store));
        let hosted = unhealthy.flat_map(|(_, regions)| regions.replicas.iter().copied());
        let unsteady = facts.tree.unsteady().chain(facts.reports.stepped_down().keys().copied());
        let unsteady = unsteady.chain(self.responsiveness.presumed_lagging(stores.now));
        let mut ids: Vec<RegionId> = unsteady.chain(hosted).take(limit + 1).collect();
        if ids.len() > limit {
            return None;
        }
        ids.sort_unstable();
        ids.dedup();
        Some(
            ids.into_iter().filter_map(|id| facts.tree.get(id)).map(|info| info.as_ref()).collect(),
        )
    }

    pub(super) fn replica_health(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        peer: &Peer,
        stores: &LiveStores,
    ) -> ReplicaHealth {
        // A quiescent leader reports nothing about its followers, so check whether the two stores
        // can reach each other.
        let is_cut_off = |leader: StoreId| {
            (stores.unreachable.contains(&leader) || stores.unreachable.contains(&peer.store))
                && stores.live.contains(&leader)
                && facts.stores.is_link_broken(leader, peer.store)
        };
        if !stores.live.contains(&peer.store)
            || is_unreachable(info, peer)
            || info.reported_leader().is_some_and(is_cut_off)
        {
            ReplicaHealth::Unreachable
        } else if self.responsiveness.is_lagging(info, peer.id, stores.now) {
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
        facts: &Facts<'_>,
        info: &RegionStatus,
        stores: &LiveStores,
        health: impl Fn(&Peer) -> ReplicaHealth,
    ) -> bool {
        has_majority(info, |peer| health(peer) > ReplicaHealth::Unreachable)
            && !self.cannot_commit(facts, info, stores)
    }

    /// Returns whether a region's commit index is stuck and the voters that are reachable and not
    /// lagging do not form a majority. Lag alone is not enough: under a bulk load, all followers
    /// may lag while the region still commits.
    pub(super) fn cannot_commit(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        stores: &LiveStores,
    ) -> bool {
        info.leader_reported
            && self
                .responsiveness
                .is_commit_stuck(info.region.id, facts.stores.running_time(stores.now))
            && !has_majority(info, |peer| {
                self.replica_health(facts, info, peer, stores) > ReplicaHealth::Lagging
            })
    }

    /// Returns whether a live store leads the region, or its voters are electing a successor.
    pub(super) fn has_live_leader(
        &self,
        facts: &Facts<'_>,
        info: &RegionStatus,
        stores: &LiveStores,
    ) -> bool {
        let Some(leader) = info.leader.filter(|_| info.leader_reported) else { return false };
        let stepped_down = facts.reports.stepped_down().get(&info.region.id);
        if stepped_down.is_some_and(|at| stores.now.since(*at) >= ELECTION_GRACE) {
            return false;
        }
        stores.live.contains(&leader.store)
            || (facts.stores.silence(leader.store, stores.now) < ELECTION_GRACE
                && facts.stores.is_silent(leader.store, stores.now)
                && self.has_quorum(facts, info, stores, |peer| {
                    self.replica_health(facts, info, peer, stores)
                }))
    }
}

/// Returns whether a region has fewer healthy voters than the rules want, in either half of a
/// joint configuration.
pub(super) fn is_under_replicated(
    facts: &Facts<'_>,
    info: &RegionStatus,
    health: impl Fn(&Peer) -> ReplicaHealth,
) -> bool {
    let is_healthy = |peer: &&Peer| health(peer) > ReplicaHealth::Lagging;
    let target = facts.target_voters(info);
    voter_sets(info).into_iter().any(|half| half.filter(is_healthy).count() < target)
}

/// Describes the stores that are silent or have lost their data, and those with unhealthy
/// `voters`.
pub(super) fn store_conditions(
    facts: &Facts<'_>,
    voters: &BTreeMap<(StoreId, ReplicaHealth), u64>,
) -> Vec<Condition> {
    let is_hosting = |store| facts.tree.hosted_by(store).next().is_some();
    let mut conditions = Vec::new();
    for store in facts.state.stores().values() {
        let id = store.id;
        let mut add = |kind: &str, text: String| {
            conditions.push(Condition { kind: kind.to_owned(), text, process: id.to_string() });
        };
        let is_silent = match facts.stores.state(store, facts.now) {
            StoreState::Up => facts.stores.is_silent(id, facts.now),
            StoreState::Leaving => {
                (is_hosting(id) || !store.persisted_state.is_gone())
                    && (facts.stores.is_silent(id, facts.now)
                        || !facts.stores.is_serving(store, facts.now))
            }
            // The store's state already shows the problem.
            StoreState::Joining | StoreState::Suspect | StoreState::Down | StoreState::Left => {
                false
            }
        };
        if let Some(loss) = facts.stores.data_loss(store).filter(|_| is_hosting(id)) {
            add(STORE_DATA_LOST, format!("has lost its data: {}", loss.reason()));
        } else if is_silent {
            add(
                STORE_SILENT,
                format!("silent ({} s)", facts.stores.silence(id, facts.now).as_secs()),
            );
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

/// Describes the placement rules for which there are too few matching stores.
pub(crate) fn rule_conditions(
    reports: &Reports,
    policy: &Policy,
    state: &ClusterState,
    now: Instant,
) -> Vec<Condition> {
    if state.initial_regions().is_none() {
        return Vec::new();
    }
    let remaining_stores = state.stores().values().filter(|store| {
        matches!(store.persisted_state, PersistedStoreState::Joining | PersistedStoreState::Active)
            && !reports.stores().is_lost(store, now)
    });
    let labels = remaining_stores.map(|store| (store.id, store.labels.clone())).collect();
    let unmet = unmet_rules(&policy.rules, &labels).into_iter();
    // One or two nodes are a valid cluster under the default rule.
    let is_small = reports.is_small(state);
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

fn regions(count: u64) -> String {
    format!("{count} {}", if count == 1 { "region" } else { "regions" })
}
