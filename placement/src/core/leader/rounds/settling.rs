//! Decides whether the cluster has *settled*: the checkers and schedulers have nothing left to do.
//!
//! This module has no notion of balance. It observes the real scheduling rounds, and records as
//! *work* whatever they start or defer, and whatever keeps them from acting for a while. The cluster
//! has settled after a whole patrol and [`QUIET_TIME`] without work. A repair that is impossible, as
//! for lack of stores, is not work: a settled cluster can be degraded.

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::Peer;
use quorate_proto::text::plural;
use quorate_proto::wire::placement as wire;

use super::Rounds;
use crate::core::changes::lifecycle::{MemberRecord, MemberState};
use crate::core::changes::limit::LimitKind;
use crate::core::cluster::stores::{StoreInfo, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::facts::Facts;
use crate::core::leader::monitor::HealthMonitor;
use crate::core::leader::running::{PLACEMENT_GROUP, RunningChanges};

/// The minimum time without work. It outlasts the schedulers' cache of failed searches, and the
/// time in which a store's silence is noticed.
const QUIET_TIME: Duration = Duration::from_millis(3_500);
/// Maximum number of stores that the reasons name.
const MAX_NAMED_STORES: usize = 5;

/// What the recent scheduling rounds have found.
#[derive(Debug)]
pub(super) struct Settling {
    /// The last work that a round found, and the time of that round.
    work: Vec<String>,
    worked_at: Instant,
    last_round: Instant,
    /// The checkers' passes over the regions, and the schedulers' over the possible moves.
    patrol: Passes,
    search: Passes,
    /// The numbers of regions and of ended operators, which reveal changes between two rounds.
    counts: (usize, u64),
}

/// The start times of a repeated task that can take several rounds.
#[derive(Clone, Copy, Debug)]
struct Passes {
    running: Instant,
    completed: Instant,
}

impl Passes {
    fn complete(&mut self, now: Instant) {
        *self = Self { running: now, completed: self.running };
    }
}

impl Settling {
    pub(super) fn new(now: Instant) -> Self {
        let passes = Passes { running: now, completed: now };
        Self {
            work: vec!["placement has a new leader".to_owned()],
            worked_at: now,
            last_round: now,
            patrol: passes,
            search: passes,
            counts: (0, 0),
        }
    }
}

impl Rounds {
    /// Returns whether the cluster has settled, and why not.
    pub(crate) fn settling(&self, changes: &RunningChanges, now: Instant) -> wire::Settling {
        let Settling { work, worked_at, last_round, patrol, search, .. } = &self.settling;
        let age = now.since(patrol.completed.min(search.completed));
        let age = age.max(now.since(*last_round) + QUIET_TIME);
        let quiet = now.since(*worked_at);
        let reasons = if worked_at == last_round {
            work.clone()
        } else if let Some(running) = running_operators(changes) {
            vec![running]
        } else if quiet <= age {
            vec![format!("checking for more work ({} s ago: {})", quiet.as_secs(), work.join("; "))]
        } else {
            Vec::new()
        };
        wire::Settling {
            reasons,
            age_ms: age.as_millis() as u64,
            quiet_ms: quiet.as_millis() as u64,
        }
    }

    /// Records the work of the round that has just run, of which its patrol has found `region_work`.
    pub(super) fn observe_round(
        &mut self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &RunningChanges,
        region_work: Option<String>,
    ) {
        let mut work =
            Vec::from_iter(running_operators(changes).or_else(|| waiting_change(facts, changes)));
        let stores = facts
            .state
            .stores()
            .values()
            .filter_map(|store| store_work(facts, health, changes, store));
        work.extend(stores.take(MAX_NAMED_STORES));
        let schedulers = self.schedulers.unfinished();
        work.extend(schedulers.map(|it| format!("{}: {}", it.name, it.last_summary)));
        if !facts.tree.is_complete() {
            work.push("some regions have not been reported".to_owned());
        }
        if work.is_empty() {
            work.extend(region_work);
        }
        let counts = (facts.tree.len(), changes.operators().outcome_counts().values().sum::<u64>());
        let settling = &mut self.settling;
        if std::mem::replace(&mut settling.counts, counts) != counts && work.is_empty() {
            work.push("regions have changed".to_owned());
        }
        if !work.is_empty() {
            (settling.work, settling.worked_at) = (work, facts.now);
        }
        settling.last_round = facts.now;
        if self.patrol.is_complete() {
            settling.patrol.complete(facts.now);
        }
        if !self.schedulers.is_searching() {
            settling.search.complete(facts.now);
        }
    }
}

fn running_operators(changes: &RunningChanges) -> Option<String> {
    let first = changes.operators().iter().next()?;
    let count = plural(changes.operators().iter().count(), "operator");
    Some(format!("{count} running, such as {} {}", first.region, first.goal))
}

/// Describes a change that has no operator at the moment.
fn waiting_change(facts: &Facts<'_>, changes: &RunningChanges) -> Option<String> {
    if let Some(group) = changes.lifecycles().groups(|record| record.has_pending_change()).next() {
        let name = if group == PLACEMENT_GROUP { "placement".into() } else { group.to_string() };
        let is_pairing = |it: &MemberRecord| matches!(it.state, MemberState::Pairing { .. });
        if changes.lifecycles().of(group).iter().any(is_pairing) {
            return Some(format!("a learner of {name} awaits a partner for lifecycle.pairing_ms"));
        }
        return Some(format!("a member of {name} is joining or leaving"));
    }
    if let Some(region) = changes.lifecycles().groups(|record| record.has_lost_its_rule()).next() {
        return Some(format!("a learner of {region} stands by for lifecycle.promotion_ms"));
    }
    let addition =
        || changes.operators().failed_additions(facts.now_ms).pop_first().map(|(key, _)| key.0);
    let region = changes.operators().busy_regions(facts.now_ms).pop_first().or_else(addition);
    let region = region.or_else(|| changes.operators().failed_splits().next())?;
    Some(format!("{region} is backing off after a failed operator"))
}

/// Describes a store's state if it is temporary, and placement may act once it ends.
fn store_work(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    changes: &RunningChanges,
    store: &StoreInfo,
) -> Option<String> {
    let id = store.id;
    match facts.stores.state(store, facts.now) {
        StoreState::Down | StoreState::Left => return None,
        StoreState::Joining => return Some(format!("{id} is joining")),
        StoreState::Leaving => return Some(format!("{id} is leaving")),
        StoreState::Up if !facts.stores.is_silent(id, facts.now) => {}
        StoreState::Up | StoreState::Suspect => return Some(format!("{id} does not respond")),
    }
    let Some(contact) = facts.stores.last(id).filter(|it| it.has_full_report) else {
        return Some(format!("{id} has not reported its regions"));
    };
    if contact.stats.stopping {
        return Some(format!("{id} is stopping"));
    }
    if let Some(slow) = facts.slow_stores.get(&id)
        && health.is_recovering(id)
    {
        return Some(format!("{id} {slow}, and gets leaders again once it has recovered"));
    }
    let rates = changes.limits().rates();
    let limits = [
        (LimitKind::Addition, rates.additions, "additions"),
        (LimitKind::Removal, rates.removals, "removals"),
    ];
    // A rate of 0 is a pause, not a wait.
    let (.., name) = limits.into_iter().find(|(kind, rate, _)| {
        *rate > 0.0 && changes.limits().tokens(id, *kind, facts.now) <= 0.0
    })?;
    Some(format!("{id} has reached store_limit.{name}"))
}

/// Describes why the checkers and schedulers skip a region for now.
pub(super) fn region_work(facts: &Facts<'_>, info: &RegionStatus) -> Option<String> {
    let region = info.region.id;
    if info.reported_leader().is_none() {
        return Some(format!("{region} has no leader"));
    }
    // A replica on a full, slow or failing store may stay behind until someone repairs that.
    let is_catching_up = |peer: &&Peer| {
        (info.pending.contains(&peer.id) || info.down.contains(&peer.id))
            && facts
                .state
                .stores()
                .get(&peer.store)
                .is_some_and(|it| !facts.stores.is_lost(it, facts.now))
            && !facts.reports.has_full_disk(peer.store)
            && !facts.slow_stores.contains_key(&peer.store)
    };
    let peer = info.region.peers.iter().find(is_catching_up)?;
    Some(format!("the replica of {region} on {} is behind", peer.store))
}
