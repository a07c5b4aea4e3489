//! Summaries of the cluster: status counts, a region's health in words, and bounded lists of regions
//! and their traffic.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quorate_proto::text::plural;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::list_regions_request::Order;
use quorate_proto::{KeyRange, Peer, Role, StoreId};

use super::HealthMonitor;
use super::availability::{ReplicaHealth, is_under_replicated, quorum_advice};
use crate::core::cluster::heat::{TrafficMetric, WINDOW_MS};
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::facts::Facts;
use crate::core::leader::running::RunningChanges;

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

impl HealthMonitor {
    /// Describes a region's health.
    pub(crate) fn describe_region(
        &self,
        facts: &Facts<'_>,
        changes: &RunningChanges,
        info: &RegionStatus,
    ) -> String {
        let group = changes.group(facts, info);
        let voters = group.voters().count();
        let target = group.target_voters;
        let stores = self.live_stores(facts);
        let with_health = |health: ReplicaHealth| {
            let peers = group.voters().filter_map(|member| info.region.peer(member.peer));
            peers.filter(|peer| self.replica_health(facts, info, peer, &stores) == health).count()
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
        if alive * 2 > voters && self.cannot_commit(facts, info, &stores) {
            problems.push("its leader cannot commit: too few voters accept entries".to_owned());
        }
        if !self.has_live_leader(facts, info, &stores) {
            problems.push(if may_have_leader(info, &stores.unreported) {
                "its leader has not reported to this placement leader yet".to_owned()
            } else {
                "no reporting leader".to_owned()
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
        if problems.is_empty() { "healthy".to_owned() } else { problems.join("; ") }
    }

    /// Returns one page of the matching regions. Scans all regions in the range.
    pub(crate) fn list_regions(
        &self,
        facts: &Facts<'_>,
        changes: &RunningChanges,
        request: &wire::ListRegionsRequest,
    ) -> wire::ListRegionsResponse {
        let stores = self.live_stores(facts);
        let is_unhealthy = |info: &RegionStatus| {
            is_under_replicated(facts, info, |peer| self.replica_health(facts, info, peer, &stores))
                || !self.has_live_leader(facts, info, &stores)
                || info.merging.is_some()
        };
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        let store = StoreId(request.store_id);
        let found = facts.tree.overlapping(&range).filter(|info| {
            (store == StoreId(0) || info.region.peer_on(store).is_some())
                && (!request.unhealthy || is_unhealthy(info))
        });
        let mut found: Vec<_> = found.collect();
        found.sort_by_cached_key(|info| {
            let count = |metric| facts.reports.traffic().of(info.region.id).of(metric);
            Reverse(match request.order() {
                Order::Key => 0,
                Order::ReadKeys => count(TrafficMetric::ReadKeys),
                Order::WrittenKeys => count(TrafficMetric::WrittenKeys),
                Order::WrittenBytes => count(TrafficMetric::WrittenBytes),
                Order::Size => info.stats.bytes,
            })
        });
        let offset = request.offset as usize;
        let limit = request.limit.min(MAX_LISTED) as usize;
        let regions = found.iter().skip(offset).take(limit).map(|info| wire::ListedRegion {
            region: Some((&info.region).into()),
            leader: info.leader.map(Into::into),
            state: self.describe_region(facts, changes, info),
            approximate_bytes: info.stats.bytes,
            approximate_keys: Some(info.stats.keys),
            traffic: Some(facts.reports.traffic().of(info.region.id).into()),
        });
        let total = found.len() as u64;
        wire::ListRegionsResponse { total, regions: regions.collect(), window_ms: WINDOW_MS }
    }
}

/// Returns whether one of the stores that have not yet reported could lead the region.
pub(super) fn may_have_leader(info: &RegionStatus, unreported: &BTreeSet<StoreId>) -> bool {
    info.region.peers.iter().any(|peer| match peer.role {
        Role::Voter | Role::IncomingVoter | Role::DemotingVoter => unreported.contains(&peer.store),
        Role::Learner => false,
    })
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
    let new = side(Role::IncomingVoter);
    let old = side(Role::DemotingVoter);
    let spare = |(alive, voters): (usize, usize)| (2 * alive).checked_sub(voters);
    if spare(old) < spare(new) { old } else { new }
}
