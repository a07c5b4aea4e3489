//! Generates events from changes in the cluster: stores that join or stop responding, regions that
//! lose their leader or quorum, and placement members that stop responding.
//!
//! The placement leader periodically scans the cluster, and the detector compares each state with
//! the previous one. A new placement leader takes the state it finds as the baseline and records no
//! events for it. Leader elections can affect many regions at once, so they are summarized per
//! store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use quorate_proto::phrase;
use quorate_proto::phrase::{Phrase, Subject};
use quorate_proto::{NodeId, RegionId, StoreId, Term};

use super::conditions::RULE_UNSATISFIABLE;
use super::partition::format_list;
use crate::core::cluster::events::{PendingEvent, Severity};
use crate::core::cluster::stores::{PersistedStoreState, StoreState};
use crate::core::replicated::state::ClusterState;

/// The last seen state of stores, members and regions, used to detect changes.
#[derive(Debug, Default)]
pub struct ChangeDetector {
    /// Each store's last observed state; `None` if the store existed when this leader started and
    /// has not been observed yet.
    stores: BTreeMap<StoreId, Option<StoreState>>,
    /// Whether each placement member is unresponsive.
    members: BTreeMap<NodeId, bool>,
    /// Regions with a new leader since the last scan, by the leader's store.
    elected: BTreeMap<StoreId, BTreeMap<RegionId, Term>>,
    /// The store and term of each region's last reported leader.
    last_leaders: BTreeMap<RegionId, (StoreId, Term)>,
    leaderless: BTreeSet<RegionId>,
    no_quorum: BTreeSet<RegionId>,
    /// When each region was last seen without a leader or without a live majority.
    last_unavailable: BTreeMap<RegionId, u64>,
    /// Regions that are frozen for a merge, and since when.
    frozen: BTreeMap<RegionId, u64>,
    /// Regions in a joint configuration: since when, and whether an event was recorded.
    joint: BTreeMap<RegionId, (u64, bool)>,
    /// The descriptions of the placement rules that were unsatisfiable at the last scan.
    unmet_rules: Vec<String>,
}

/// An event is recorded if a region stays in a joint configuration for longer than this many
/// milliseconds. Leaving one normally takes well under a second.
const JOINT_TOO_LONG_MS: u64 = 30_000;

/// A region that stays frozen for a merge (rejecting writes) for longer than this counts as
/// unavailable. A merge takes well under a second if all replicas respond; clients retry meanwhile.
pub const FROZEN_TOO_LONG: Duration = Duration::from_secs(10);

impl ChangeDetector {
    /// Creates the detector for a leader that starts with this state.
    pub fn new(state: &ClusterState) -> Self {
        let is_new = |persisted_state: PersistedStoreState| match persisted_state {
            PersistedStoreState::Joining => true,
            PersistedStoreState::Active
            | PersistedStoreState::Leaving { .. }
            | PersistedStoreState::Left => false,
        };
        let known = state.stores().values().filter(|store| !is_new(store.persisted_state));
        Self { stores: known.map(|store| (store.id, None)).collect(), ..Self::default() }
    }

    /// Observes a store's state. Returns an event if it changed.
    pub fn store(&mut self, store: StoreId, state: StoreState, at_ms: u64) -> Option<PendingEvent> {
        let before = match self.stores.insert(store, Some(state)) {
            Some(Some(before)) => before,
            // The first observation is the baseline.
            Some(None) => return None,
            // The store joined after this leader started.
            None => StoreState::Joining,
        };
        if before == state {
            return None;
        }
        let (severity, kind, what) = match state {
            StoreState::Joining => return None,
            StoreState::Up if before == StoreState::Joining => {
                (Severity::Info, "store-joined", "has joined the cluster")
            }
            StoreState::Up => (Severity::Info, "store-up", "is up"),
            StoreState::Suspect => (Severity::Warning, "store-suspect", "is silent"),
            StoreState::Down => {
                (Severity::Critical, "store-down", "is down, its replicas are being replaced")
            }
            StoreState::Leaving => (Severity::Info, "store-leaving", "is leaving"),
            StoreState::Left => (Severity::Info, "store-left", "has left"),
        };
        Some(PendingEvent::new(severity, kind, phrase![store, " ", what], at_ms).with_node(store))
    }

    /// Observes whether a placement member responds. Returns an event if that changed.
    pub fn observe_member(
        &mut self,
        member: NodeId,
        silent: bool,
        at_ms: u64,
    ) -> Option<PendingEvent> {
        let before = self.members.insert(member, silent)?;
        let (severity, kind, what) = match (before, silent) {
            (false, true) => (Severity::Warning, "placement-member-silent", "is silent"),
            (true, false) => (Severity::Info, "placement-member-back", "is responding again"),
            (true, true) | (false, false) => return None,
        };
        let text = phrase![Subject::Member(member), " ", what];
        Some(PendingEvent::new(severity, kind, text, at_ms).with_node(member))
    }

    /// Returns an event for each newly unsatisfiable rule, or one when all are satisfiable again. A
    /// new leader repeats the warning, because its predecessor may not have replicated it.
    pub fn observe_unmet_rules(&mut self, unmet: Vec<String>, at_ms: u64) -> Vec<PendingEvent> {
        let before = std::mem::replace(&mut self.unmet_rules, unmet);
        if self.unmet_rules.is_empty() && !before.is_empty() {
            let text = "all placement rules can be satisfied again".to_owned();
            return vec![PendingEvent::new(Severity::Info, "rules-satisfiable", text, at_ms)];
        }
        let new = self.unmet_rules.iter().filter(|text| !before.contains(text));
        new.map(|text| {
            PendingEvent::new(Severity::Warning, RULE_UNSATISFIABLE, text.clone(), at_ms)
        })
        .collect()
    }

    /// Drops the state of processes that are no longer placement members.
    pub fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.members.retain(|member, _| is_member(*member));
    }

    /// Observes a region's reported leader. A change becomes an event at the next scan.
    pub fn leader(&mut self, region: RegionId, store: StoreId, term: Term) {
        let before = self.last_leaders.insert(region, (store, term));
        let was_leaderless = self.leaderless.remove(&region);
        if let Some((last, _)) = before.filter(|before| was_leaderless || *before != (store, term))
        {
            if let Some(regions) = self.elected.get_mut(&last) {
                regions.remove(&region);
            }
            self.elected.entry(store).or_default().insert(region, term);
        }
    }

    /// Returns the store that was last reported to lead a region.
    pub fn last_leader(&self, region: RegionId) -> Option<StoreId> {
        self.last_leaders.get(&region).map(|(store, _)| *store)
    }

    /// Returns one event per store for the leaders elected since the last scan.
    pub fn take_election_events(&mut self, at_ms: u64) -> Vec<PendingEvent> {
        let elected = std::mem::take(&mut self.elected).into_iter();
        let to_event = |(store, regions): (StoreId, BTreeMap<RegionId, Term>)| {
            let (first, term) = regions.first_key_value()?;
            let (text, region) = match regions.len() {
                1 => (phrase![*first, " is led by ", store, format!(" in {term}")], *first),
                many => {
                    let region_list = format_list(regions.keys().copied());
                    let start = format!("{many} regions are led by ");
                    (phrase![start, store, ": ", region_list], RegionId(0))
                }
            };
            let event = PendingEvent::new(Severity::Info, "leader-elected", text, at_ms);
            Some(event.with_region(region).with_node(store))
        };
        elected.filter_map(to_event).collect()
    }

    /// Observes whether a region has a live leader and how many of its voters are alive. Returns
    /// events for a lost leader, and for a lost or regained quorum.
    pub fn region(
        &mut self,
        region: RegionId,
        has_leader: bool,
        (alive, voters): (usize, usize),
        at_ms: u64,
    ) -> Vec<PendingEvent> {
        let mut events = Vec::new();
        let mut emit = |severity, kind, text: Phrase| {
            events.push(PendingEvent::new(severity, kind, text, at_ms).with_region(region));
        };
        if !has_leader || alive * 2 <= voters {
            self.last_unavailable.insert(region, at_ms);
        }
        // Report a lost leader only if this placement leader has seen the region with a leader.
        if !has_leader && self.last_leaders.contains_key(&region) && self.leaderless.insert(region)
        {
            let last = self.last_leaders[&region].0;
            emit(
                Severity::Warning,
                "leader-lost",
                phrase![region, " has no leader; ", last, " was the last one"],
            );
        }
        if alive * 2 <= voters {
            if self.no_quorum.insert(region) {
                emit(
                    Severity::Critical,
                    "quorum-lost",
                    format!("{region} lost its quorum: {alive} of {voters} voters are alive")
                        .into(),
                );
            }
        } else if self.no_quorum.remove(&region) {
            emit(
                Severity::Info,
                "quorum-regained",
                format!("{region} has a quorum again: {alive} of {voters} voters are alive").into(),
            );
        }
        events
    }

    /// Observes whether a region is in a joint configuration. Returns an event if it is stuck.
    pub fn observe_joint(
        &mut self,
        region: RegionId,
        is_joint: bool,
        at_ms: u64,
    ) -> Option<PendingEvent> {
        if !is_joint {
            self.joint.remove(&region);
            return None;
        }
        let (since_ms, announced) = self.joint.entry(region).or_insert((at_ms, false));
        if *announced || at_ms.saturating_sub(*since_ms) < JOINT_TOO_LONG_MS {
            return None;
        }
        *announced = true;
        let text = format!(
            "{region} is stuck in a joint configuration: it needs both majorities to leave it"
        );
        Some(PendingEvent::new(Severity::Critical, "joint-stuck", text, at_ms).with_region(region))
    }

    /// Drops the state of a region that no longer exists.
    pub fn forget(&mut self, region: RegionId) {
        self.last_leaders.remove(&region);
        for regions in self.elected.values_mut() {
            regions.remove(&region);
        }
        self.leaderless.remove(&region);
        self.no_quorum.remove(&region);
        self.last_unavailable.remove(&region);
        self.joint.remove(&region);
        self.frozen.remove(&region);
    }

    /// Observes whether a region is frozen for a merge.
    pub fn observe_frozen(&mut self, region: RegionId, is_frozen: bool, at_ms: u64) {
        match is_frozen {
            true => {
                self.frozen.entry(region).or_insert(at_ms);
            }
            false => {
                self.frozen.remove(&region);
            }
        }
    }

    /// Iterates over the regions after `id` that lacked a quorum or were in a joint configuration
    /// when they were last observed, up to `limit` of each kind.
    pub fn troubled_after(&self, id: RegionId, limit: usize) -> impl Iterator<Item = RegionId> {
        let after = (Bound::Excluded(id), Bound::Unbounded);
        let joint = self.joint.range(after).map(|(id, _)| id);
        self.no_quorum.range(after).take(limit).chain(joint.take(limit)).copied()
    }

    /// Iterates over the regions that were frozen when they were last observed.
    pub fn frozen_regions(&self) -> impl Iterator<Item = RegionId> {
        self.frozen.keys().copied()
    }

    /// Returns the number of regions frozen for longer than [`FROZEN_TOO_LONG`].
    pub fn long_frozen_count(&self, now_ms: u64) -> usize {
        let threshold_ms = u64::try_from(FROZEN_TOO_LONG.as_millis()).unwrap_or(u64::MAX);
        self.frozen
            .values()
            .filter(|since_ms| now_ms.saturating_sub(**since_ms) >= threshold_ms)
            .count()
    }

    /// Returns when a region was last seen without a leader or a live majority, in milliseconds on
    /// the placement leader's clock.
    pub fn last_unavailable_ms(&self, region: RegionId) -> Option<u64> {
        self.last_unavailable.get(&region).copied()
    }
}
