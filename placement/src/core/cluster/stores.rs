//! Store liveness, as the placement leader observes it from heartbeats.
//!
//! There is one record per store, one table of [links](super::store_links) and one clock. The
//! evidence is the end of a report stream (a killed process), missing reports (a paused one), and
//! what other stores hear. [`Liveness`] shows a failure within three seconds, but [`StoreState`],
//! which scheduling follows, much later, so that a restart moves no data.
//!
//! This is soft state: a new leader starts every store's timeout afresh when it is elected. Time
//! during which the leader itself was paused does not count against any store.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::store_state;

use super::report::{ReceivedReport, StoreStats};
use super::store_links::{BROKEN_AFTER, StoreLinks};

/// Maximum running time that one tick adds. A longer gap means that the leader was paused.
const MAX_TICK: Duration = Duration::from_millis(500);
/// Time without a report after which the next one is overdue. Stores report once a second.
const OVERDUE_AFTER: Duration = Duration::from_millis(1_200);
/// The shorter limit that replaces [`SILENT_AFTER`] if another store cannot reach the store either.
const CONFIRMED_SILENT_AFTER: Duration = Duration::from_millis(1_500);
/// Time without a report after which a store is silent.
pub const SILENT_AFTER: Duration = Duration::from_millis(2_500);
/// A store is suspect after this long without a report: nothing is moved to it, and its leaders
/// count as lost.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(20);
/// A store is down after this long without a report, and its replicas are replaced.
pub const DOWN_AFTER: Duration = Duration::from_secs(30 * 60);

/// The replicated part of a store's state. Liveness is tracked by the leader alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PersistedStoreState {
    /// It has an id but has not reported yet.
    Joining,
    /// It has reported at least once.
    Active,
    /// Its replicas are being moved away. It keeps serving in the meantime.
    Leaving {
        /// Whether it was declared permanently dead, so that nothing waits for it.
        dead: bool,
        /// The replacement store for its voters, if a user named one.
        to: Option<StoreId>,
    },
    /// It has been removed: it has no replicas and cannot rejoin.
    Left,
}

impl PersistedStoreState {
    /// Returns whether the store is removed or declared dead: it cannot rejoin, and its replicas
    /// are replaced.
    pub fn is_gone(self) -> bool {
        matches!(self, PersistedStoreState::Left | PersistedStoreState::Leaving { dead: true, .. })
    }
}

/// The replicated record of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// Its id, which is never reused.
    pub id: StoreId,
    /// Its `HOST:PORT`; empty if another store has taken that address.
    pub address: String,
    /// Whether the store that took its address was already known. That says nothing about this
    /// store's data: it may return at another address.
    pub has_moved: bool,
    /// `HOST:PORT` of its status pages; may be empty.
    pub status_address: String,
    /// Its location labels.
    pub labels: BTreeMap<String, String>,
    /// The version of its binary.
    pub version: String,
    /// Identifies the latest run of its process.
    pub incarnation: u64,
    /// Random id of its data directory.
    pub data_id: u64,
    /// Its replicated state.
    pub persisted_state: PersistedStoreState,
}

impl StoreInfo {
    /// Returns whether a new store, with an empty disk, has taken this store's address.
    pub fn is_address_taken(&self) -> bool {
        self.address.is_empty() && !self.has_moved
    }
}

/// A store's state, combining its replicated state with its liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    /// It has an id but has not reported yet.
    Joining,
    /// It is reporting.
    Up,
    /// It has not reported for [`SUSPECT_AFTER`].
    Suspect,
    /// It has not reported for [`DOWN_AFTER`], or it has lost its data.
    Down,
    /// It is being removed on request.
    Leaving,
    /// It has been removed permanently.
    Left,
}

impl StoreState {
    /// Returns the user-visible name.
    pub const fn name(self) -> &'static str {
        match self {
            StoreState::Joining => store_state::JOINING,
            StoreState::Up => store_state::UP,
            StoreState::Suspect => store_state::SUSPECT,
            StoreState::Down => store_state::DOWN,
            StoreState::Leaving => store_state::LEAVING,
            StoreState::Left => store_state::LEFT,
        }
    }

    /// All state names, in lifecycle order.
    pub const NAMES: [&'static str; 6] = [
        store_state::JOINING,
        store_state::UP,
        store_state::SUSPECT,
        store_state::DOWN,
        store_state::LEAVING,
        store_state::LEFT,
    ];
}

/// What the leader knows about a store's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// It has not reported to this leader yet, and nothing shows that it has failed.
    Unreported,
    /// Its reports arrive.
    Reporting,
    /// Its reports do not arrive, for however long, but another store still hears it.
    CutOff,
    /// Its report stream has ended, or its reports have stopped.
    Silent,
    /// It has not reported for the suspect timeout.
    Suspect,
    /// Its replicas must be replaced; see [`StoreContacts::is_lost`].
    Lost,
}

/// How a store is known to have lost its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// A new store has taken its address, which happens if its process restarts with an empty
    /// disk.
    AddressTaken,
    /// Its data directory was refused because it is out of date, such as a restored disk image.
    OlderCopy,
}

impl DataLoss {
    /// Returns the user-visible reason.
    pub const fn reason(self) -> &'static str {
        match self {
            DataLoss::AddressTaken => {
                "a new, empty store has its address; if it has only moved, start it"
            }
            DataLoss::OlderCopy => "its data directory is an older copy",
        }
    }
}

/// The latest information from a store's report stream in this term.
#[derive(Clone, Copy, Debug)]
pub struct StoreContact {
    /// Identifies the current run of its process.
    pub incarnation: u64,
    /// When it last reported.
    pub at: Instant,
    /// Its latest statistics.
    pub stats: StoreStats,
    /// Whether it has reported all the regions that it leads.
    pub has_full_report: bool,
    /// Operations per second between its last two reports.
    pub operations_per_second: u64,
    /// False if its stream has ended and no new one has started.
    pub connected: bool,
    /// The last report's sequence number and acknowledgement; see [`ReceivedReport`].
    pub(crate) sequence: u64,
    pub(crate) acked: u64,
    /// Reports up to this sequence number are out of date.
    outdated_up_to: u64,
    /// The leader's running time at its last report.
    reported: Duration,
    /// The running time since which it has been reporting without interruption.
    reporting_since: Duration,
}

impl StoreContact {
    /// Returns whether the latest statistics were collected after the last call to
    /// [`StoreContacts::mark_outdated`]. A report can be delayed arbitrarily, so its arrival time
    /// proves nothing; it must acknowledge a response that placement sent after that call.
    pub fn is_current(&self) -> bool {
        self.acked > self.outdated_up_to
    }
}

/// The liveness of all stores.
#[derive(Debug)]
pub struct StoreContacts {
    started: Instant,
    /// The time of the last tick, and the running time at that tick.
    last_tick: Option<(Instant, Duration)>,
    links: StoreLinks,
    last_seen: BTreeMap<StoreId, StoreContact>,
    /// The stores whose data directory was refused as out of date, each with the refused
    /// incarnation (run of its process).
    older_copies: BTreeMap<StoreId, u64>,
    suspect_after: Duration,
    down_after: Duration,
}

impl StoreContacts {
    /// Creates the tracker for a leader that starts at `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            started: now,
            last_tick: None,
            links: StoreLinks::default(),
            last_seen: BTreeMap::new(),
            older_copies: BTreeMap::new(),
            suspect_after: SUSPECT_AFTER,
            down_after: DOWN_AFTER,
        }
    }

    /// Sets the timeouts after which a store is suspect and down.
    pub fn set_limits(&mut self, suspect_after: Duration, down_after: Duration) {
        self.suspect_after = suspect_after;
        self.down_after = down_after;
    }

    /// Records that the leader is running; call it many times a second. Without it, a leader that
    /// resumes from a pause would declare all stores down at once.
    pub fn tick(&mut self, now: Instant) {
        self.last_tick = Some((now, self.running_time(now)));
    }

    /// Returns the time since this leader started, less its pauses since the first tick.
    pub fn running_time(&self, now: Instant) -> Duration {
        match self.last_tick {
            Some((at, running_time)) => running_time + now.since(at).min(MAX_TICK),
            None => now.since(self.started),
        }
    }

    /// Records a store's report.
    pub fn record_report(&mut self, report: &ReceivedReport, now: Instant) {
        let ReceivedReport { store, incarnation, stats, full, sequence, acked, .. } = *report;
        // The refused process may keep reporting until it exits. A report from another incarnation
        // means that the store was restarted with usable data.
        if self.older_copies.get(&store).is_some_and(|refused| *refused != incarnation) {
            self.older_copies.remove(&store);
        }
        let reported = self.running_time(now);
        let on_stream = self.last_seen.get(&store).filter(|last| last.connected);
        self.links.record(report, on_stream.is_some(), reported);
        let reporting_since = on_stream
            .filter(|last| reported < last.reported + SILENT_AFTER)
            .map_or(reported, |last| last.reporting_since);
        let before =
            self.last_seen.get(&store).filter(|last_seen| last_seen.incarnation == incarnation);
        let complete = full || before.is_some_and(|last_seen| last_seen.has_full_report);
        let operations_per_second = before.map_or(0, |last_seen| {
            let new_operations = stats.operations.saturating_sub(last_seen.stats.operations);
            match u64::try_from(now.since(last_seen.at).as_millis()).unwrap_or(u64::MAX) {
                // Reports can arrive in quick succession; a rate needs a minimum interval.
                0..100 => last_seen.operations_per_second,
                millis => new_operations.saturating_mul(1_000) / millis,
            }
        });
        // Treat the reports before the first one that this leader receives as out of date, so that
        // acknowledging another leader's response does not make a report current.
        let first = sequence.saturating_sub(1);
        let outdated = before.map_or(first, |last_seen| last_seen.outdated_up_to);
        // A report from an older stream may arrive out of order.
        let sequence = before.map_or(sequence, |last_seen| last_seen.sequence.max(sequence));
        let last_seen = StoreContact {
            incarnation,
            at: now,
            stats,
            has_full_report: complete,
            operations_per_second,
            connected: true,
            sequence,
            acked,
            outdated_up_to: outdated,
            reported,
            reporting_since,
        };
        self.last_seen.insert(store, last_seen);
    }

    /// Marks all of a store's reports so far as out of date, including those in flight.
    pub fn mark_outdated(&mut self, store: StoreId) {
        if let Some(last_seen) = self.last_seen.get_mut(&store) {
            last_seen.outdated_up_to = last_seen.sequence;
        }
    }

    /// Records that a store's stream ended. It may have stopped, or may be reconnecting.
    pub fn record_disconnect(&mut self, store: StoreId) {
        if let Some(last_seen) = self.last_seen.get_mut(&store) {
            last_seen.connected = false;
        }
    }

    /// Records that a store process was refused because its data directory is out of date.
    pub fn record_older_copy(&mut self, store: StoreId, incarnation: u64) {
        self.older_copies.insert(store, incarnation);
    }

    /// Returns the latest information from a store in this term.
    pub fn last(&self, store: StoreId) -> Option<&StoreContact> {
        self.last_seen.get(&store)
    }

    /// Returns the time since a store's last report, or since this leader started if it has none.
    pub fn silence(&self, store: StoreId, now: Instant) -> Duration {
        let reported = self.last(store).map_or(Duration::ZERO, |last| last.reported);
        self.running_time(now).saturating_sub(reported)
    }

    /// Returns what is known about a store's process.
    pub fn liveness(&self, store: &StoreInfo, now: Instant) -> Liveness {
        let id = store.id;
        if self.is_cut_off(id, now) {
            Liveness::CutOff
        } else if self.is_lost(store, now) {
            Liveness::Lost
        } else if self.is_overdue(id, now) {
            Liveness::Suspect
        } else if self.is_silent(id, now) {
            Liveness::Silent
        } else if self.last(id).is_some() {
            Liveness::Reporting
        } else {
            Liveness::Unreported
        }
    }

    /// Returns a store's state.
    pub fn state(&self, store: &StoreInfo, now: Instant) -> StoreState {
        match store.persisted_state {
            PersistedStoreState::Left => return StoreState::Left,
            PersistedStoreState::Leaving { .. } => return StoreState::Leaving,
            PersistedStoreState::Joining | PersistedStoreState::Active => {}
        }
        let silence = self.silence(store.id, now);
        if silence >= self.down_after || self.data_loss(store).is_some() {
            StoreState::Down
        } else if silence >= self.suspect_after {
            StoreState::Suspect
        } else if store.persisted_state == PersistedStoreState::Joining {
            StoreState::Joining
        } else {
            StoreState::Up
        }
    }

    /// Returns whether the store is serving: neither suspect nor lost.
    pub fn is_serving(&self, store: &StoreInfo, now: Instant) -> bool {
        !self.is_lost(store, now) && self.silence(store.id, now) < self.suspect_after
    }

    /// Returns whether the store's replicas must be replaced: it is removed or dead, has lost its
    /// data, or has not reported for the down timeout.
    pub fn is_lost(&self, store: &StoreInfo, now: Instant) -> bool {
        store.persisted_state.is_gone()
            || self.data_loss(store).is_some()
            || self.silence(store.id, now) >= self.down_after
    }

    /// Returns the time until the store counts as lost if it does not report.
    pub fn time_until_lost(&self, store: &StoreInfo, now: Instant) -> Duration {
        match self.is_lost(store, now) {
            true => Duration::ZERO,
            false => self.down_after.saturating_sub(self.silence(store.id, now)),
        }
    }

    /// Returns whether the store has not reported for the suspect timeout.
    pub fn is_overdue(&self, store: StoreId, now: Instant) -> bool {
        self.silence(store, now) >= self.suspect_after
    }

    /// Returns why the store's replicas are known to be gone, if they are. Their replacement does
    /// not wait for the down timeout. Returns `None` while the store's report stream is connected.
    pub fn data_loss(&self, store: &StoreInfo) -> Option<DataLoss> {
        let loss = if store.is_address_taken() {
            DataLoss::AddressTaken
        } else if self.older_copies.contains_key(&store.id) {
            DataLoss::OlderCopy
        } else {
            return None;
        };
        self.last_seen.get(&store.id).is_none_or(|last_seen| !last_seen.connected).then_some(loss)
    }

    /// Returns whether the store is connected and has reported within the suspect timeout.
    pub fn is_alive(&self, store: StoreId, now: Instant) -> bool {
        self.has_reported_within(store, self.suspect_after, now)
    }

    /// Returns whether a store has stopped responding, for however long. A store that has not yet
    /// reported to this leader is silent only if another store cannot reach it either.
    pub fn is_silent(&self, store: StoreId, now: Instant) -> bool {
        let is_confirmed =
            || self.reporters(now).any(|(id, _)| self.links.unheard_since(id, store).is_some());
        (self.last(store).is_some() && !self.has_reported_within(store, SILENT_AFTER, now))
            || (self.silence(store, now) >= CONFIRMED_SILENT_AFTER && is_confirmed())
    }

    /// Returns whether a store's next report is overdue, or the store is not connected to this
    /// leader. On its own, this does not show that the store has failed.
    pub fn is_report_overdue(&self, store: StoreId, now: Instant) -> bool {
        !self.has_reported_within(store, OVERDUE_AFTER, now)
    }

    /// Returns whether the last report of a responsive store says that it hears this one.
    pub fn is_heard(&self, store: StoreId, now: Instant) -> bool {
        self.reporters(now).any(|(id, _)| self.links.hears(id, store))
    }

    /// Returns the links between stores.
    pub fn links(&self) -> &StoreLinks {
        &self.links
    }

    /// Returns whether one of two stores keeps reporting that it cannot reach the other.
    pub fn is_link_broken(&self, one: StoreId, other: StoreId) -> bool {
        [(one, other), (other, one)].into_iter().any(|(receiver, sender)| {
            let unheard = self.links.unheard_since(receiver, sender).zip(self.last(receiver));
            unheard.is_some_and(|(since, last)| last.reported >= since + BROKEN_AFTER)
        })
    }

    /// Iterates over the broken links between running stores, as (sender, receiver).
    pub fn broken_links(&self) -> impl Iterator<Item = (StoreId, StoreId)> {
        self.unheard_links()
            .filter(|(_, [by_receiver, by_sender])| {
                *by_receiver >= BROKEN_AFTER && !by_sender.is_zero()
            })
            .map(|((receiver, sender), _)| match self.links.is_unasked(receiver, sender) {
                true => (receiver, sender),
                false => (sender, receiver),
            })
    }

    /// Iterates over the links without heartbeats, as (receiver, sender), with the time for which
    /// each end has kept reporting since. That excludes a sender that has stopped or restarted.
    pub fn unheard_links(&self) -> impl Iterator<Item = ((StoreId, StoreId), [Duration; 2])> {
        self.links.unheard().filter_map(|(receiver, sender, since)| {
            let ends = [self.last(receiver)?, self.last(sender)?];
            let since = since.max(ends[1].reporting_since);
            Some(((receiver, sender), ends.map(|end| end.reported.saturating_sub(since))))
        })
    }

    /// Returns the addresses of the members that a store cannot call, or none if it is silent.
    pub fn unreachable_members(&self, store: StoreId, now: Instant) -> Vec<String> {
        match self.has_reported_within(store, SILENT_AFTER, now) {
            true => self.links.unreachable_members(store),
            false => Vec::new(),
        }
    }

    fn is_cut_off(&self, store: StoreId, now: Instant) -> bool {
        let reported = self.last(store).map_or(Duration::ZERO, |last| last.reported);
        // A store that has just started hears all its peers until their heartbeats time out.
        !self.has_reported_within(store, SILENT_AFTER, now)
            && self.reporters(now).any(|(id, other)| {
                other.reported >= reported.max(other.reporting_since) + SILENT_AFTER
                    && self.links.hears(id, store)
            })
    }

    /// Iterates over the stores whose last report is recent enough to be evidence about others.
    fn reporters(&self, now: Instant) -> impl Iterator<Item = (StoreId, &StoreContact)> {
        let all = self.last_seen.iter().map(|(id, last)| (*id, last));
        all.filter(move |(id, _)| self.has_reported_within(*id, SILENT_AFTER, now))
    }

    fn has_reported_within(&self, store: StoreId, limit: Duration, now: Instant) -> bool {
        self.last(store).is_some_and(|last| last.connected) && self.silence(store, now) < limit
    }
}
