//! Scatter: spreads a group of regions over the stores because a client asked for it.
//!
//! A client that pre-splits a range gets regions on the same stores with the same leader. The
//! balance schedulers count all regions, so they may leave the new regions together. Scatter counts
//! only the regions that were requested under one group name.
//!
//! Scatter moves a region's replicas one at a time, and then its leader. A move requires that the
//! source store has at least two more of the group's replicas (or leaders) than the target. Each
//! step lowers the group's sum of squared counts, so scattering ends, and a group that is already
//! balanced does not move. Placement rules, failure-domain isolation and store limits apply as for
//! balancing, and replica counts are relative to the size of the disk.
//!
//! Requests are not replicated. After a placement failover the running operators complete, and
//! regions that were still waiting stay where they are.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{RegionId, Role, StoreId};

use super::round::{MAX_TRANSFERS, RoundState, voters_among};
use crate::core::changes::operators::{OperatorGoal, OperatorOutcome};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::filter::{
    filter_balancing_target, filter_isolation, filter_placement, filter_source,
};
use crate::core::scheduling::view::StoreView;

/// The name of scatter's operators. TiKV's clients match on this exact string.
pub const NAME: &str = "scatter-region";
/// Maximum number of remembered regions, in all groups together.
pub const MAX_REGIONS: usize = 16_384;
/// How long a region may take to scatter, and how long it then counts towards its group.
pub const DEADLINE: Duration = Duration::from_secs(600);

/// The regions that clients have asked to scatter.
#[derive(Debug, Default)]
pub struct Scatter {
    regions: BTreeMap<RegionId, ScatterRequest>,
    /// Outcomes that are not yet in the history of scheduling decisions.
    outcomes: Vec<(RegionId, String)>,
}

#[derive(Debug)]
struct ScatterRequest {
    group: String,
    /// When scattering was requested or, once `end` is set, when it ended.
    since: Instant,
    /// The last proposed step.
    step: Option<OperatorGoal>,
    end: Option<OperatorOutcome>,
}

/// The progress of scattering a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScatterStatus {
    /// A step is running or waiting to start.
    Running,
    /// No further step will be taken.
    Ended(OperatorOutcome),
}

/// Each store's number of voters and leaders among the regions of one scatter group, as they will
/// be once the running steps are done.
#[derive(Debug, Default)]
struct GroupCounts {
    voters: Counts,
    leaders: Counts,
}

#[derive(Debug, Default)]
struct Counts(BTreeMap<StoreId, usize>);

/// The next action for a region.
enum NextAction {
    Step(OperatorGoal, String),
    Wait,
    Done,
}

impl Scatter {
    /// Adds a region to a group. Returns false if [`MAX_REGIONS`] regions are still being
    /// scattered.
    pub fn request(&mut self, region: RegionId, group: &str, now: Instant) -> bool {
        let step = self.regions.remove(&region).and_then(|before| before.step);
        if self.regions.len() >= MAX_REGIONS {
            self.regions.retain(|_, requested| requested.end.is_none());
        }
        let has_capacity = self.regions.len() < MAX_REGIONS;
        if has_capacity {
            let requested = ScatterRequest { group: group.to_owned(), since: now, step, end: None };
            self.regions.insert(region, requested);
        }
        has_capacity
    }

    /// Stops proposing steps for the region.
    pub fn cancel(&mut self, region: RegionId, now: Instant) {
        if let Some(requested) = self.regions.get_mut(&region).filter(|it| it.end.is_none()) {
            (requested.end, requested.since) = (Some(OperatorOutcome::Cancelled), now);
        }
    }

    /// Returns the region's status, if it was requested recently.
    pub fn status(&self, region: RegionId) -> Option<ScatterStatus> {
        let requested = self.regions.get(&region)?;
        Some(requested.end.clone().map_or(ScatterStatus::Running, ScatterStatus::Ended))
    }

    /// Returns the outcomes since the last call, for the decision history.
    pub fn take_outcomes(&mut self) -> Vec<(RegionId, String)> {
        std::mem::take(&mut self.outcomes)
    }

    /// Proposes the next step of every region that can take one.
    pub(super) fn plan(&mut self, round: &mut RoundState<'_>, now: Instant) {
        self.regions.retain(|_, it| it.end.is_none() || now.since(it.since) < DEADLINE);
        if self.regions.values().all(|requested| requested.end.is_some()) {
            return;
        }
        let view = round.view;
        let mut groups: BTreeMap<String, GroupCounts> = BTreeMap::new();
        for (id, requested) in &mut self.regions {
            let Some(region) = view.region(*id) else { continue };
            requested.step.take_if(|_| !view.busy.contains(id));
            let counts = groups.entry(requested.group.clone()).or_default();
            counts.add(region.info, requested.step.as_ref());
        }
        for (id, requested) in self.regions.iter_mut().filter(|(_, it)| it.end.is_none()) {
            let group = &requested.group;
            let (end, note) = match view.region(*id).zip(groups.get_mut(group)) {
                // The region was merged, or it is the sentinel (the empty last region).
                None => (OperatorOutcome::Superseded, "there is nothing to scatter".to_owned()),
                Some(_) if now.since(requested.since) >= DEADLINE => (
                    OperatorOutcome::TimedOut,
                    format!("not scattered within {} s", DEADLINE.as_secs()),
                ),
                Some((region, counts)) => match next_action(round, region.info, counts) {
                    NextAction::Step(goal, reason) => {
                        counts.remove(region.info);
                        counts.add(region.info, Some(&goal));
                        requested.step = Some(goal.clone());
                        round.propose(
                            NAME,
                            region.info,
                            goal,
                            format!("in group {group:?}, {reason}"),
                        );
                        continue;
                    }
                    NextAction::Wait => continue,
                    NextAction::Done => (
                        OperatorOutcome::Done,
                        format!("no allowed move spreads group {group:?} further"),
                    ),
                },
            };
            (requested.end, requested.since) = (Some(end), now);
            self.outcomes.push((*id, note));
        }
    }
}

impl Counts {
    fn of(&self, store: StoreId) -> usize {
        self.0.get(&store).copied().unwrap_or_default()
    }

    fn add(&mut self, store: StoreId) {
        *self.0.entry(store).or_default() += 1;
    }

    fn remove(&mut self, store: StoreId) {
        self.0.entry(store).and_modify(|count| *count -= 1);
    }

    /// Returns whether moving a leader from `from` to `to` makes the counts more even.
    fn improves(&self, from: StoreId, to: StoreId) -> bool {
        self.of(from) >= self.of(to) + 2
    }
}

impl GroupCounts {
    /// Counts the region as it will be after `step`.
    fn add(&mut self, info: &RegionStatus, step: Option<&OperatorGoal>) {
        let (from, to) = step.map_or((None, None), OperatorGoal::moves_replica);
        let staying = voters(info).filter(|store| ![from, to].contains(&Some(*store)));
        staying.chain(to).for_each(|store| self.voters.add(store));
        let leader = match step {
            Some(OperatorGoal::TransferLeader { to, .. }) => Some(*to),
            _ => leader(info).filter(|store| Some(*store) != from),
        };
        leader.into_iter().for_each(|store| self.leaders.add(store));
    }

    /// Undoes [`Self::add`] for a region without a step.
    fn remove(&mut self, info: &RegionStatus) {
        voters(info).for_each(|store| self.voters.remove(store));
        leader(info).into_iter().for_each(|store| self.leaders.remove(store));
    }
}

fn voters(info: &RegionStatus) -> impl Iterator<Item = StoreId> {
    info.region.peers.iter().filter(|peer| peer.role == Role::Voter).map(|peer| peer.store)
}

fn leader(info: &RegionStatus) -> Option<StoreId> {
    info.leader.filter(|_| info.leader_reported).map(|leader| leader.store)
}

fn next_action(round: &RoundState<'_>, info: &RegionStatus, counts: &GroupCounts) -> NextAction {
    let is_catching_up =
        voters_among(info, &info.pending).any(|peer| !info.down.contains(&peer.id));
    let is_ready = round.is_idle(info) && !info.is_joint() && !is_catching_up;
    let Some(leader) = leader(info).filter(|_| is_ready) else { return NextAction::Wait };
    match move_replica(round, info, leader, &counts.voters) {
        NextAction::Done => move_leader(round, info, leader, &counts.leaders),
        next @ (NextAction::Step(..) | NextAction::Wait) => next,
    }
}

fn move_replica(
    round: &RoundState<'_>,
    info: &RegionStatus,
    leader: StoreId,
    counts: &Counts,
) -> NextAction {
    let (view, role) = (round.view, RuleRole::Voters);
    // Move no replica if a voter is down. The checkers replace it only after the store's down timeout
    // (30 minutes by default), and the client should not wait that long.
    if view.policy.are_rules_lost || round.has_absent_voter(info) {
        return NextAction::Done;
    }
    let (mut possible, mut is_limited) = (Vec::new(), false);
    for from in voters(info) {
        let Some(source) = view.stores.get(&from) else { continue };
        let evens_out = |(to, target): &(&StoreId, &StoreView)| {
            (counts.of(from) as f64 - 0.5) / source.disk.weight
                > (counts.of(**to) as f64 + 0.5) / target.disk.weight
        };
        for (&to, target) in view.stores.iter().filter(evens_out) {
            let obstacle = filter_placement(view, info, to, role, Some(from))
                .or_else(|| filter_isolation(view, info, from, to, role))
                .or_else(|| {
                    let counts = &round.expected_counts;
                    filter_balancing_target(view, [source, target], counts, info.stats.bytes)
                })
                .or_else(|| filter_source(view, source, &round.expected_counts.of(from)));
            match obstacle {
                None if round.moves_left() > 0 && round.may_leave(info, from) => {
                    possible.push((from, to));
                }
                None => is_limited = true,
                Some(obstacle) => is_limited |= obstacle.is_transient(),
            }
        }
    }
    let rank = |&(from, to): &(StoreId, StoreId)| {
        (
            Reverse(counts.of(from).saturating_sub(counts.of(to))),
            from == leader,
            round.expected_counts.of(to).replicas,
        )
    };
    match possible.into_iter().min_by_key(rank) {
        Some((from, to)) => {
            let (source_count, target_count) = (counts.of(from), counts.of(to));
            let reason = format!("{from} has {source_count} replicas, {to} has {target_count}");
            NextAction::Step(OperatorGoal::move_replica(from, to), reason)
        }
        None if is_limited => NextAction::Wait,
        None => NextAction::Done,
    }
}

fn move_leader(
    round: &RoundState<'_>,
    info: &RegionStatus,
    from: StoreId,
    counts: &Counts,
) -> NextAction {
    let candidates = round.leading_stores().filter(|to| info.can_lead_on(*to));
    let better = candidates.filter(|to| counts.improves(from, *to));
    let is_busy = |to| !round.may_transfer(info, to);
    let rank = |to: &StoreId| (is_busy(*to), counts.of(*to), round.expected_counts.of(*to).leaders);
    match better.min_by_key(rank) {
        None => NextAction::Done,
        Some(to) if is_busy(to) || round.transfers_left(MAX_TRANSFERS) == 0 => NextAction::Wait,
        Some(to) => {
            let (source_count, target_count) = (counts.of(from), counts.of(to));
            let reason = format!("{from} leads {source_count} regions, {to} leads {target_count}");
            NextAction::Step(OperatorGoal::TransferLeader { from, to }, reason)
        }
    }
}
