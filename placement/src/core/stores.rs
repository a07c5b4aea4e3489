//! Which stores are alive, as the leader of placement hears them.
//!
//! Soft: a new leader grants every store the full silence before it suspects it, counted from the
//! moment it began to lead. Time in which the leader itself did not run is nobody's silence.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::conditions::PAUSE;
use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use super::report::{ReceivedReport, StoreStats};
use super::state::{StoreInfo, StoreLife};

/// Silence after which a store is suspected: nothing is moved to it, its leaders count as lost.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(20);
/// Silence after which a store is given up.
pub const DOWN_AFTER: Duration = Duration::from_secs(30 * 60);

/// How a store is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    /// It has its id, and has not reported yet.
    Joining,
    /// It reports.
    Up,
    /// Silent for [`SUSPECT_AFTER`].
    Suspect,
    /// Silent for [`DOWN_AFTER`], or another store has taken its address.
    Down,
    /// Its replicas go elsewhere, on request.
    Leaving,
    /// It is out for good.
    Left,
}

impl StoreState {
    /// The word that people read.
    pub const fn name(self) -> &'static str {
        match self {
            StoreState::Joining => "Joining",
            StoreState::Up => "Up",
            StoreState::Suspect => "Suspect",
            StoreState::Down => "Down",
            StoreState::Leaving => "Leaving",
            StoreState::Left => "Left",
        }
    }

    /// All names, in the order of a life.
    pub const NAMES: [&'static str; 6] = ["Joining", "Up", "Suspect", "Down", "Leaving", "Left"];
}

/// What a store's stream has brought in this term of leadership.
#[derive(Clone, Copy, Debug)]
pub struct StoreContact {
    /// Its process.
    pub incarnation: u64,
    /// When it was last heard of.
    pub at: Instant,
    /// Its last numbers.
    pub stats: StoreStats,
    /// True once it has told all the regions it leads.
    pub complete: bool,
    /// Operations a second between its last two reports.
    pub operations_per_second: u64,
    /// False once its stream has ended and no other has begun.
    pub connected: bool,
    /// The last report, and what the store had heard when it made it: see [`ReceivedReport`].
    sequence: u64,
    answered: Option<u64>,
    /// What it said up to this report, or by then, is out of date.
    outdated: (u64, Instant),
    /// For so long since `at` the leader did not run.
    excused: Duration,
}

impl StoreContact {
    /// True where its last numbers are newer than the last [`StoreContacts::outdate`]. A report may
    /// be on its way for any time, so when it came in says nothing: the store must have had an
    /// answer that was given later.
    pub fn is_current(&self) -> bool {
        let (sequence, at) = self.outdated;
        match self.answered {
            Some(answered) => answered > sequence,
            // An older version does not say.
            None => self.at > at,
        }
    }
}

/// All stores' liveness.
#[derive(Debug)]
pub struct StoreContacts {
    since: Instant,
    /// When the leader was last seen to run.
    listened: Instant,
    heard: BTreeMap<StoreId, StoreContact>,
    suspect_after: Duration,
    down_after: Duration,
}

impl StoreContacts {
    /// For a leader that begins at `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            since: now,
            listened: now,
            heard: BTreeMap::new(),
            suspect_after: SUSPECT_AFTER,
            down_after: DOWN_AFTER,
        }
    }

    /// Other limits than the defaults.
    pub fn set_limits(&mut self, suspect_after: Duration, down_after: Duration) {
        self.suspect_after = suspect_after;
        self.down_after = down_after;
    }

    /// The leader runs; said many times a second. One that wakes from a suspension would otherwise give
    /// up all stores at once.
    pub fn listens(&mut self, now: Instant) {
        let pause = now.since(std::mem::replace(&mut self.listened, now));
        if pause >= PAUSE {
            self.since = self.since + pause;
            for heard in self.heard.values_mut() {
                heard.excused += pause.min(now.since(heard.at));
            }
        }
    }

    /// A report came in.
    pub fn heard(&mut self, report: &ReceivedReport, now: Instant) {
        let ReceivedReport { store, incarnation, stats, full, sequence, answered, .. } = *report;
        let before = self.heard.get(&store).filter(|heard| heard.incarnation == incarnation);
        let complete = full || before.is_some_and(|heard| heard.complete);
        let operations_per_second = before.map_or(0, |heard| {
            let done = stats.operations.saturating_sub(heard.stats.operations);
            match u64::try_from(now.since(heard.at).as_millis()).unwrap_or(u64::MAX) {
                // Pushed reports follow each other closely; a rate needs some time between.
                0..100 => heard.operations_per_second,
                millis => done.saturating_mul(1_000) / millis,
            }
        });
        // Nothing that was answered by another leader of placement counts.
        let first = (sequence.saturating_sub(1), Instant::default());
        let outdated = before.map_or(first, |heard| heard.outdated);
        // One may have been overtaken, on an older stream.
        let sequence = before.map_or(sequence, |heard| heard.sequence.max(sequence));
        let heard = StoreContact {
            incarnation,
            at: now,
            stats,
            complete,
            operations_per_second,
            connected: true,
            sequence,
            answered,
            outdated,
            excused: Duration::ZERO,
        };
        self.heard.insert(store, heard);
    }
    /// Whatever the store has said so far is out of date, and so is what it has on its way.
    pub fn outdate(&mut self, store: StoreId, now: Instant) {
        if let Some(heard) = self.heard.get_mut(&store) {
            heard.outdated = (heard.sequence, now);
        }
    }

    /// Its stream ended: it may have stopped, or look for this leader anew.
    pub fn disconnected(&mut self, store: StoreId) {
        if let Some(heard) = self.heard.get_mut(&store) {
            heard.connected = false;
        }
    }

    /// What was last heard of a store in this term of leadership.
    pub fn last(&self, store: StoreId) -> Option<&StoreContact> {
        self.heard.get(&store)
    }

    /// How long a store has been silent, or this leader has been leading without hearing of it.
    pub fn silence(&self, store: StoreId, now: Instant) -> Duration {
        now.since(self.heard.get(&store).map_or(self.since, |heard| heard.at + heard.excused))
    }

    /// How a store is doing.
    pub fn state(&self, store: &StoreInfo, now: Instant) -> StoreState {
        match store.life {
            StoreLife::Left => return StoreState::Left,
            StoreLife::Leaving { .. } => return StoreState::Leaving,
            StoreLife::Joining | StoreLife::Active => {}
        }
        let silence = self.silence(store.id, now);
        if silence >= self.down_after || self.is_displaced(store) {
            StoreState::Down
        } else if silence >= self.suspect_after {
            StoreState::Suspect
        } else if store.life == StoreLife::Joining {
            StoreState::Joining
        } else {
            StoreState::Up
        }
    }

    /// True where the store serves: not suspected, not out.
    pub fn serves(&self, store: &StoreInfo, now: Instant) -> bool {
        !self.is_lost(store, now) && self.silence(store.id, now) < self.suspect_after
    }

    /// True where the store will not come back, or has been silent for so long that it counts as
    /// lost: its replicas are replaced.
    pub fn is_lost(&self, store: &StoreInfo, now: Instant) -> bool {
        store.life.is_gone()
            || self.is_displaced(store)
            || self.silence(store.id, now) >= self.down_after
    }

    /// Returns whether another store has taken this store's address, which happens if its process
    /// restarts with an empty disk. Its replicas are unreachable, so repair does not wait for them.
    pub fn is_displaced(&self, store: &StoreInfo) -> bool {
        store.address.is_empty() && self.heard.get(&store.id).is_none_or(|heard| !heard.connected)
    }

    /// True where the store is connected and has been heard of lately.
    pub fn is_alive(&self, store: StoreId, now: Instant) -> bool {
        self.heard.get(&store).is_some_and(|heard| heard.connected)
            && self.silence(store, now) < self.suspect_after
    }
}
