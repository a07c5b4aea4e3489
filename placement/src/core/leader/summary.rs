//! The leader's summaries of the cluster: region health, status counts, the Raft group state that
//! membership changes use, and bounded lists of regions and their traffic.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{KeyRange, LogIndex, Peer, RegionId, Role, StoreId};
use quorate_wire::placement::list_regions_request::Order;
use quorate_wire::placement::{self as wire, Condition};

use super::Leader;
use super::availability::{ReplicaHealth, quorum_advice};
use crate::core::changes::lifecycle::{Group, MemberStatus};
use crate::core::changes::operators::RunningOperator;
use crate::core::cluster::heat::{TrafficMetric, WINDOW_MS};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::{StoreInfo, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::state::ClusterState;

/// Counts for the status page. Right after a failover, they separate what is known from what stores
/// have not yet reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatusCounts {
    /// Known regions.
    pub regions: u64,
    /// Regions with fewer healthy voters than required.
    pub under_replicated: u64,
    /// Regions without a leader that is known to be alive.
    pub leaderless: u64,
    /// Regions without a majority of voters that are live and accept entries.
    pub without_quorum: u64,
    /// Store failures that the weakest region can survive with a quorum of live, caught-up voters.
    pub tolerated_failures: u32,
    /// Merge sources that have been frozen (rejecting writes) for longer than a merge normally
    /// takes.
    pub long_frozen: u64,
    /// Pairs of stores that cannot reach each other.
    pub partitions: u64,
    /// Regions that may be led by a store that has not yet reported; not counted in `leaderless`.
    pub unreported: u64,
    /// Stores that are expected to report.
    pub reporting_stores: u32,
    /// Stores that have sent this leader a full report. While some have not, the other counts rely
    /// partly on saved state.
    pub reported_stores: u32,
    /// Operations per second, summed over all stores.
    pub operations_per_second: u64,
}

/// Maximum number of regions per response; 3 MiB with the longest keys.
const MAX_LISTED: u32 = 200;
/// Maximum number of regions that the status names because they cannot split.
const MAX_UNSPLITTABLE: usize = 5;

impl Leader {
    /// Returns the number of voters that the placement rules require for a region.
    pub fn target_voters(&self, info: &RegionStatus) -> usize {
        self.policy.rules.of_region(&info.region).voters()
    }

    /// Builds a region's `Group`, the input of the membership state machine, from its last report
    /// and the state of its stores.
    pub fn group(&self, state: &ClusterState, info: &RegionStatus, now: Instant) -> Group {
        let leader = info.leader.filter(|leader| {
            let store = state.stores().get(&leader.store);
            info.leader_reported && store.is_some_and(|store| self.stores.is_serving(store, now))
        });
        let rules = self.policy.rules.of_region(&info.region);
        let members = info.region.peers.iter().map(|peer| {
            let store = state.stores().get(&peer.store);
            let progress = info.progress.iter().find(|progress| progress.peer == peer.id);
            let leads = leader.is_some_and(|leader| leader.id == peer.id);
            let alive = store.is_some_and(|store| self.stores.is_serving(store, now))
                && !info.down.contains(&peer.id);
            let millis = |duration: std::time::Duration| {
                u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
            };
            let store_silent_ms = millis(self.stores.silence(peer.store, now));
            let silent_ms =
                progress.map_or(0, |progress| millis(progress.silent_for)).max(store_silent_ms);
            let leader_count = self.leaders_of(info.region.id, peer.store);
            let is_avoided = self.slow_stores().contains_key(&peer.store)
                || state.drained_stores().contains(&peer.store);
            let state = store.map(|store| self.stores.state(store, now));
            let leaves = state == Some(StoreState::Leaving);
            let up = leaves || state == Some(StoreState::Up);
            let stopping =
                self.stores.last(peer.store).is_none_or(|contact| contact.stats.stopping);
            let label = |level: &String| {
                store.and_then(|store| store.labels.get(level)).cloned().unwrap_or_default()
            };
            let may_vote = store.is_none_or(|it| rules.allow(RuleRole::Voters, &it.labels));
            MemberStatus {
                node: peer.store.into(),
                peer: peer.id,
                role: peer.role,
                matched: match leads {
                    true => Some(info.last_index),
                    false => progress.map(|progress| progress.matched),
                },
                applied: progress.and_then(|progress| progress.applied),
                snapshot_progress: progress.and_then(|progress| progress.snapshot_progress),
                queue_progress: progress.map_or(0, |progress| progress.queue_progress),
                silent_ms,
                alive,
                can_lead: alive && up && !stopping && !info.pending.contains(&peer.id),
                poorly_connected: info.is_poorly_connected(peer.store),
                is_leaving: leaves,
                is_misplaced: self.stores.last(peer.store).is_some_and(|it| it.stats.disk_full)
                    || !may_vote,
                may_vote,
                is_avoided,
                leader_count,
                replica_count: 0,
                domain: self.policy.levels.names().iter().map(label).collect(),
            }
        });
        Group {
            id: info.region.id,
            conf_ver: info.region.epoch.conf_ver,
            leader: leader.map(|leader| leader.id),
            last_index: match info.last_index {
                LogIndex(0) => info.stats.commit,
                last => last,
            },
            committed: info.stats.commit,
            target_voters: rules.voters(),
            members: members.collect(),
        }
    }

    /// Counts the regions that a store leads or is about to lead. Returns 0 for the target of a
    /// pending transfer of `region`, so that it remains the preferred target.
    fn leaders_of(&self, region: RegionId, store: StoreId) -> usize {
        if self.operators.transfers_to(store).any(|other| other == region) {
            return 0;
        }
        let leader_count =
            self.stores.last(store).map_or(0, |contact| contact.stats.leaders as usize);
        leader_count + self.operators.transfers_to(store).count()
    }

    /// Describes a region's health.
    pub fn health(&self, state: &ClusterState, info: &RegionStatus, now: Instant) -> String {
        let group = self.group(state, info, now);
        let (voters, target) = (group.voters().count(), group.target_voters);
        let stores = self.live_stores(state, now);
        let with_health = |health: ReplicaHealth| {
            let peers = group.voters().filter_map(|member| info.region.peer(member.peer));
            peers.filter(|peer| self.replica_health(info, peer, &stores) == health).count()
        };
        let alive = voters - with_health(ReplicaHealth::Unreachable);
        let mut problems = Vec::new();
        if alive * 2 <= voters {
            let advice = quorum_advice(stores.has_running_majority(info));
            problems.push(format!("no quorum: {alive} of {voters} voters are alive ({advice})"));
        } else if alive < voters {
            problems.push(format!("{alive} of {voters} voters are alive"));
        }
        let lagging = with_health(ReplicaHealth::Lagging);
        if lagging > 0 {
            problems.push(format!("{lagging} of {voters} voters have fallen behind"));
        }
        if alive * 2 > voters && self.cannot_commit(info, &stores) {
            problems.push("its leader cannot commit: too few voters accept entries".to_owned());
        }
        if !self.has_live_leader(info, &stores) {
            problems.push(match self.may_have_leader(info, &stores.unreported) {
                true => "its leader has not reported to this placement leader yet".to_owned(),
                false => "no reporting leader".to_owned(),
            });
        }
        if let Some(merging) = info.merging {
            problems.push(format!("frozen for a merge into {}", merging.target));
        }
        if group.is_joint() {
            problems.push("in a joint configuration".to_owned());
        }
        if voters < target {
            problems.push(format!("{}, {target} required", plural(voters, "voter")));
        } else if voters > target {
            problems.push(format!("{voters} voters, only {target} required"));
        }
        match problems.is_empty() {
            true => "healthy".to_owned(),
            false => problems.join("; "),
        }
    }

    /// Returns the running operator with this id.
    pub fn operator(&self, id: u64) -> Option<&RunningOperator> {
        self.operators.running().find(|running| running.operator.id == id)
    }

    /// Returns the stores that have reported and are not suspect (overdue to report), down or
    /// removed.
    pub(super) fn serving_stores(&self, state: &ClusterState, now: Instant) -> BTreeSet<StoreId> {
        let serves = |store: &&Arc<StoreInfo>| match self.stores.state(store, now) {
            StoreState::Up => true,
            StoreState::Leaving => self.stores.is_serving(store, now),
            StoreState::Joining | StoreState::Suspect | StoreState::Down | StoreState::Left => {
                false
            }
        };
        state.stores().values().filter(serves).map(|store| store.id).collect()
    }

    /// Returns whether one of the stores that have not yet reported could lead the region.
    pub(super) fn may_have_leader(
        &self,
        info: &RegionStatus,
        unreported: &BTreeSet<StoreId>,
    ) -> bool {
        info.region.peers.iter().any(|peer| match peer.role {
            Role::Voter | Role::IncomingVoter | Role::DemotingVoter => {
                unreported.contains(&peer.store)
            }
            Role::Learner => false,
        })
    }

    /// Returns the cluster's current problems: uncovered key ranges first, then those that
    /// processes report, then forked histories and slow stores.
    pub fn conditions(&self, now: Instant) -> Vec<Condition> {
        let conditions =
            self.health.holes.condition().into_iter().chain(self.health.conditions.active(now));
        conditions.chain(self.fork_conditions(now)).chain(self.slow_store_conditions()).collect()
    }

    /// Returns the total size of the regions, and the largest of those that cannot split.
    pub fn data_size(&self) -> wire::DataSize {
        let mut all: Vec<_> = self.tree.unsplittable().collect();
        all.sort_by_key(|info| Reverse(info.stats.bytes));
        let largest = all.iter().take(MAX_UNSPLITTABLE).map(|info| wire::UnsplittableRegion {
            region_id: info.region.id.0,
            start_key: info.region.range.start.clone(),
            bytes: info.stats.bytes,
            keys: info.stats.keys,
        });
        let (bytes, keys) = self.tree.total_size();
        let unsplittable_count = all.len() as u64;
        wire::DataSize { bytes, keys, unsplittable_count, unsplittable: largest.collect() }
    }

    /// Returns the traffic sample of the last complete window.
    pub fn traffic_sample(&mut self, now: Instant) -> Option<&wire::TrafficSample> {
        let now_ms = self.time_ms(now);
        self.traffic.sample(&self.tree, now_ms)
    }

    /// Returns one page of the matching regions. Scans all regions in the range.
    pub fn list_regions(
        &mut self,
        state: &ClusterState,
        request: &wire::ListRegionsRequest,
        now: Instant,
    ) -> wire::ListRegionsResponse {
        self.traffic.advance(self.time_ms(now));
        let stores = self.live_stores(state, now);
        let is_unhealthy = |info: &RegionStatus| {
            self.is_under_replicated(info, |peer| self.replica_health(info, peer, &stores))
                || !self.has_live_leader(info, &stores)
                || info.merging.is_some()
        };
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        let store = StoreId(request.store_id);
        let found = self.tree.overlapping(&range).filter(|info| {
            (store == StoreId(0) || info.region.peer_on(store).is_some())
                && (!request.unhealthy || is_unhealthy(info))
        });
        let mut found: Vec<_> = found.collect();
        found.sort_by_cached_key(|info| {
            let count = |metric| self.traffic.of(info.region.id).of(metric);
            Reverse(match request.order() {
                Order::Key => 0,
                Order::ReadKeys => count(TrafficMetric::ReadKeys),
                Order::WrittenKeys => count(TrafficMetric::WrittenKeys),
                Order::WrittenBytes => count(TrafficMetric::WrittenBytes),
                Order::Size => info.stats.bytes,
            })
        });
        let (offset, limit) = (request.offset as usize, request.limit.min(MAX_LISTED) as usize);
        let regions = found.iter().skip(offset).take(limit).map(|info| wire::ListedRegion {
            region: Some((&info.region).into()),
            leader: info.leader.map(Into::into),
            state: self.health(state, info, now),
            approximate_bytes: info.stats.bytes,
            approximate_keys: Some(info.stats.keys),
            traffic: Some(self.traffic.of(info.region.id).into()),
        });
        let total = found.len() as u64;
        wire::ListRegionsResponse { total, regions: regions.collect(), window_ms: WINDOW_MS }
    }
}

/// Returns the number of a region's live voters and of all its voters. In a joint configuration,
/// returns the counts of the old or the new voters, whichever are closer to losing their majority.
pub(super) fn live_voters(info: &RegionStatus, serving: &BTreeSet<StoreId>) -> (usize, usize) {
    let side = |other: Role| {
        let votes = |peer: &&Peer| peer.role == Role::Voter || peer.role == other;
        let voters = info.region.peers.iter().filter(votes);
        let is_alive =
            |peer: &&Peer| serving.contains(&peer.store) && !info.down.contains(&peer.id);
        (voters.clone().filter(is_alive).count(), voters.count())
    };
    let (new, old) = (side(Role::IncomingVoter), side(Role::DemotingVoter));
    let spare = |(alive, voters): (usize, usize)| (2 * alive).checked_sub(voters);
    if spare(old) < spare(new) { old } else { new }
}
