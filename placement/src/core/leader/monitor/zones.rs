//! Whether the cluster survives the loss of any one zone, and why not
//! (`docs/design/health.md#zones`).
//!
//! A *risk* is a fact about the voters that a Raft group has now. An *obstacle* says that no moves
//! could end the risks. A store without a zone could be anywhere, so it is lost with every zone. No
//! scheduler or checker reads any of this.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::wire::placement::zone_risk::Cause;
use quorate_proto::wire::placement::zone_tolerance::Obstacle;
use quorate_proto::wire::placement::{ZoneRisk, ZoneTolerance};
use quorate_proto::{NodeId, Peer, Role, StoreId};

use super::availability::LiveStores;
use crate::core::cluster::hosts::host_of;
use crate::core::cluster::labels::ZONE_LABEL;
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;
use crate::core::cluster::rule::zones::{lack_of_zones, lack_of_zones_for, zone_of};
use crate::core::cluster::rule::{Rule, RuleRole};
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo};
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::health::links::largest_connected;
use crate::core::leader::facts::Facts;
use crate::core::leader::node_counts::min_voters;
use crate::core::leader::quorum::{majority, voter_sets};
use crate::core::leader::raft_progress::RaftProgress;
use crate::core::replicated::command::PlacementMember;
use crate::core::replicated::state::ClusterState;

/// The risks that a health scan has found.
#[derive(Clone, Debug, Default)]
pub struct ZoneRisks(Vec<ZoneRisk>);

impl ZoneRisks {
    fn entry(&mut self, (cause, zone): (Cause, &str)) -> &mut ZoneRisk {
        let known = self.0.iter().position(|it| it.cause() == cause && it.zone == zone);
        let at = known.unwrap_or_else(|| {
            self.0.push(ZoneRisk {
                cause: cause.into(),
                zone: zone.to_owned(),
                ..Default::default()
            });
            self.0.len() - 1
        });
        &mut self.0[at]
    }
}

/// Completes the risks of the regions with that of placement's own group, and with the obstacle.
/// Returns `None` if no store has a zone.
pub(crate) fn zone_tolerance(
    facts: &Facts<'_>,
    regions: &ZoneRisks,
    progress: &RaftProgress,
) -> Option<ZoneTolerance> {
    let zones = StoreZones::of(facts.state)?;
    let mut risks = regions.clone();
    if !facts.tree.is_complete() {
        let unknown = risks.entry((Cause::Unhealthy, ""));
        unknown.regions = unknown.regions.max(1);
    }
    if let Some(risk) = zones.placement_risk(facts.state, progress) {
        risks.entry(risk).placement = true;
    }
    let stores = facts.state.stores().values().map(|store| &**store);
    let staying: Vec<&StoreInfo> =
        stores.filter(|it| is_present(it) && facts.reports.is_staying(it, facts.now)).collect();
    let may_vote = |store: &StoreInfo| {
        facts.policy.rules.may_use(RuleRole::Voters, &store.labels)
            || facts.state.seat_of(store.id).is_some()
    };
    let unlabelled = staying.iter().filter(|it| zone_of(&it.labels).is_none() && may_vote(it));
    let (obstacle, full_zones) = zone_obstacle(facts, &staying);
    let mut voters = facts.state.members().values().filter(|member| member.votes());
    Some(ZoneTolerance {
        risks: risks.0,
        obstacle: obstacle.into(),
        full_zones,
        unlabelled_store_ids: unlabelled.map(|store| store.id.0).collect(),
        assumes_member_zones: voters
            .any(|it| matches!(zones.of_member(facts.state, it), Zone::Own(_))),
    })
}

/// Returns why the voters cannot be spread over `stores`, and the zones that have enough stores.
fn zone_obstacle(facts: &Facts<'_>, stores: &[&StoreInfo]) -> (Obstacle, Vec<String>) {
    let labels = Vec::from_iter(stores.iter().map(|store| &store.labels));
    for rules in facts.policy.rules.by_range() {
        let rules: Vec<&Rule> = rules.iter().filter(|it| it.role == RuleRole::Voters).collect();
        let voters = rules.iter().map(|rule| rule.count as usize).sum();
        if voters == 1 {
            let is_given = facts.policy.rules.user_rules().iter().any(|it| rules.contains(&it));
            return (if is_given { Obstacle::Rules } else { Obstacle::SingleVoter }, Vec::new());
        }
        if let Some(full) = lack_of_zones(voters, voters, labels.iter().copied()) {
            return (Obstacle::TooFewZones, full);
        }
        if let Some(full) = lack_of_zones_for(&rules, &labels) {
            return (Obstacle::Rules, full);
        }
    }
    if facts.state.members().keys().all(|member| facts.state.node_of(*member).is_some()) {
        let nodes = stores.iter().copied().filter(|it| facts.state.nodes().contains_key(&it.id));
        let voters = facts.state.members().values().filter(|it| it.to_raft_member().is_incoming());
        // Placement keeps its voters as long as there are nodes for them.
        let kept = voters.count().min(nodes.clone().count().saturating_sub(1) | 1);
        let seats = kept.max(min_voters(facts.state)).max(MIN_REDUNDANT_NODES);
        if let Some(full) = lack_of_zones(seats, seats, nodes.map(|it| &it.labels)) {
            return (Obstacle::TooFewZones, full);
        }
    }
    let is_level = facts.policy.levels.names().iter().any(|level| level == ZONE_LABEL);
    (if is_level { Obstacle::None } else { Obstacle::Levels }, Vec::new())
}

/// The zone of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zone<'a> {
    Named(&'a str),
    Unlabelled,
    /// The assumed zone of a separate placement member, which cannot have labels.
    Own(NodeId),
}

/// The zones of the stores that have one.
pub(super) struct StoreZones<'a>(BTreeMap<StoreId, &'a str>);

impl<'a> StoreZones<'a> {
    /// Returns `None` if no store has a zone.
    pub(super) fn of(state: &'a ClusterState) -> Option<Self> {
        let stores = state.stores().values().filter(|store| is_present(store));
        let zones: BTreeMap<_, _> =
            stores.filter_map(|it| Some((it.id, zone_of(&it.labels)?))).collect();
        (!zones.is_empty()).then_some(Self(zones))
    }

    /// Returns true if at most `limit` layouts prove that no healthy, steady region is at risk.
    pub(super) fn are_spread(&self, tree: &RegionTree, limit: usize) -> bool {
        let mut layouts = tree.voter_layouts();
        layouts.len() <= limit
            && layouts.all(|voters| risk(voters, |it| self.of_store(it), <[_]>::len).is_none())
    }

    /// Adds a region's risk, if it has one, to `risks`.
    pub(super) fn examine(
        &self,
        info: &RegionStatus,
        stores: &LiveStores,
        is_caught_up: impl Fn(&Peer) -> bool,
        risks: &mut ZoneRisks,
    ) {
        let working = |peers: &[Peer]| {
            let caught_up = peers.iter().filter(|peer| is_caught_up(peer));
            let caught_up: Vec<StoreId> = caught_up.map(|peer| peer.store).collect();
            largest_connected(&caught_up, &|one, other| stores.is_link_broken(one, other))
        };
        let mut halves = voter_sets(info).into_iter().take(1 + usize::from(info.is_joint()));
        let found = halves.find_map(|half| {
            let voters: Vec<Peer> = half.copied().collect();
            risk(&voters, |peer| self.of_store(peer.store), working)
        });
        if let Some(found) = found {
            risks.entry(found).regions += 1;
        }
    }

    fn placement_risk(
        &self,
        state: &ClusterState,
        progress: &RaftProgress,
    ) -> Option<(Cause, &'a str)> {
        let cut_off = progress.others.iter().filter(|it| it.poorly_connected).map(|it| it.member);
        let unhealthy: BTreeSet<NodeId> =
            progress.silent_members().chain(progress.lagging_members()).chain(cut_off).collect();
        [Role::IncomingVoter, Role::DemotingVoter].into_iter().find_map(|role| {
            let half = state.members().values().filter(|it| [Role::Voter, role].contains(&it.role));
            let voters: Vec<_> = half.map(|it| (it.id, self.of_member(state, it))).collect();
            risk(
                &voters,
                |it| it.1,
                |rest| rest.iter().filter(|it| !unhealthy.contains(&it.0)).count(),
            )
        })
    }

    fn of_store(&self, store: StoreId) -> Zone<'a> {
        self.0.get(&store).copied().map_or(Zone::Unlabelled, Zone::Named)
    }

    /// Returns the zone of a member's node, or else that of the stores on its host.
    fn of_member(&self, state: &ClusterState, member: &PlacementMember) -> Zone<'a> {
        if let Some(node) = state.node_of(member.id) {
            return self.of_store(node.store);
        }
        let host = host_of(&member.address);
        let beside = state.stores().values().filter(|it| host_of(&it.address) == host);
        let mut zones = beside.filter_map(|store| self.0.get(&store.id).copied());
        let only = zones.next().filter(|first| zones.all(|zone| zone == *first));
        only.map_or(Zone::Own(member.id), Zone::Named)
    }
}

/// Returns why the loss of a zone could leave `voters` without a majority, with the zone that holds
/// one. `working` counts those of some voters that can commit together.
fn risk<'a, V: Copy>(
    voters: &[V],
    locate: impl Fn(V) -> Zone<'a>,
    working: impl Fn(&[V]) -> usize,
) -> Option<(Cause, &'a str)> {
    let needed = majority(voters.len());
    let zones: Vec<Zone<'a>> = voters.iter().map(|voter| locate(*voter)).collect();
    let count = |zone: Zone<'a>| zones.iter().filter(|it| **it == zone).count();
    let known = zones.iter().copied().filter(|zone| *zone != Zone::Unlabelled);
    let Some(largest) = known.clone().max_by_key(|zone| count(*zone)) else {
        return Some((Cause::Unlabelled, ""));
    };
    let outside = voters.len() - count(largest);
    if outside < needed {
        return Some((Cause::Majority, if let Zone::Named(name) = largest { name } else { "" }));
    }
    if outside - count(Zone::Unlabelled) < needed {
        return Some((Cause::Unlabelled, ""));
    }
    let mut rest = Vec::new();
    for lost in known {
        let survivors =
            voters.iter().zip(&zones).filter(|it| ![lost, Zone::Unlabelled].contains(it.1));
        rest.clear();
        rest.extend(survivors.map(|(voter, _)| *voter));
        if working(&rest) < needed {
            return Some((Cause::Unhealthy, ""));
        }
    }
    None
}

fn is_present(store: &StoreInfo) -> bool {
    store.persisted_state != PersistedStoreState::Left
}
