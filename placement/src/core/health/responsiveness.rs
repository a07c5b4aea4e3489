//! Detects stores that have stopped responding, replicas that keep lagging, and regions that do
//! not commit.
//!
//! This is the fast failure detector used by `quorate status`, the metrics and `quorate may-stop`:
//! it reacts within three seconds. Scheduling uses the slow one in
//! [`stores`](crate::core::cluster::stores), so that a restart moves no data.
//!
//! It uses three signals: the end of a store's report stream (a killed process), missing reports (a
//! paused process or machine), and the peers that each store cannot reach (a partition or a hung
//! disk). Times, except for replica lag, are measured in *running time*, which excludes pauses of
//! the placement leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{LogIndex, Peer, PeerId, RegionId, StoreId};

use crate::core::cluster::report::ReceivedReport;
use crate::core::cluster::tree::RegionStatus;

/// Time without a report after which a store is silent. By default, stores report once a second.
pub const SILENT_AFTER: Duration = Duration::from_millis(2_500);
/// The shorter limit that replaces [`SILENT_AFTER`] if another store cannot reach the store either.
const CONFIRMED_SILENT_AFTER: Duration = Duration::from_millis(1_500);
/// Time without a report after which the next one is overdue.
const OVERDUE_AFTER: Duration = Duration::from_millis(1_200);
/// Time for which a peer must be unreachable before the link counts as broken. It is just under the
/// report interval of one second, so two consecutive regular reports suffice.
const BROKEN_LINK_AFTER: Duration = Duration::from_millis(900);
/// Time without a Raft response after which a member of a group counts as unreachable.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
/// Time for which a replica must be *pending* (reported by its leader as behind) before it counts
/// as lagging. A burst of writes or a new leader makes replicas pending for one report.
const LAGGING_AFTER: Duration = Duration::from_millis(1_500);
/// A region with uncommitted entries is stuck if its commit index does not advance for this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);
/// Maximum running time that one tick adds. A longer gap means that the leader was paused.
const MAX_TICK: Duration = Duration::from_millis(500);

/// The state of the detector. Its size is bounded by that of the reports.
#[derive(Debug)]
pub struct FailureDetector {
    /// The time of the last tick, and the leader's running time at that tick.
    tick: (Instant, Duration),
    stores: BTreeMap<StoreId, LastReport>,
    /// Since when each replica has been pending or unreachable without interruption.
    behind_since: BTreeMap<RegionId, BTreeMap<PeerId, Instant>>,
    /// The commit index of each region with uncommitted entries, and the running time at which that
    /// index was first reported.
    uncommitted: BTreeMap<RegionId, (LogIndex, Duration)>,
}

/// A store's last report. Times are measured in the leader's running time, excluding pauses.
#[derive(Debug)]
struct LastReport {
    at: Duration,
    connected: bool,
    /// Since when the store has been reporting without interruption.
    reporting_since: Duration,
    heard: Vec<StoreId>,
    unconnected: Vec<StoreId>,
    unreachable_members: Vec<String>,
    /// The stores that the reporting store cannot reach, and since when.
    unreachable: BTreeMap<StoreId, Duration>,
}

impl FailureDetector {
    /// Creates the detector for a placement leader whose term begins at `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            tick: (now, Duration::ZERO),
            stores: BTreeMap::new(),
            behind_since: BTreeMap::new(),
            uncommitted: BTreeMap::new(),
        }
    }

    /// Records that the placement leader is running. Call it many times a second.
    pub fn tick(&mut self, now: Instant) {
        self.tick = (now, self.running_time(now));
    }

    /// Records a store's report, with the peers that it cannot reach.
    pub fn store_reported(&mut self, report: &ReceivedReport, now: Instant) {
        let (store, at) = (report.store, self.running_time(now));
        let before = self.stores.remove(&store).filter(|last| last.connected);
        let since = |other| before.as_ref().and_then(|last| last.unreachable.get(other)).copied();
        let unreachable =
            report.unreachable.iter().map(|other| (*other, since(other).unwrap_or(at))).collect();
        let recent = before.filter(|last| at < last.at + SILENT_AFTER);
        let last = LastReport {
            at,
            connected: true,
            reporting_since: recent.map_or(at, |last| last.reporting_since),
            heard: report.heard.clone(),
            unconnected: report.unconnected.clone(),
            unreachable_members: report.unreachable_members.clone(),
            unreachable,
        };
        self.stores.insert(store, last);
    }

    /// Records the end of a store's report stream.
    pub fn record_disconnect(&mut self, store: StoreId) {
        if let Some(last) = self.stores.get_mut(&store) {
            last.connected = false;
        }
    }

    /// Records a region's report. In the first report of a stream (`full`), it is unknown how long
    /// a replica has been behind, so it counts as lagging at once.
    pub fn region_reported(&mut self, info: &RegionStatus, full: bool, now: Instant) {
        let before = self.behind_since.remove(&info.region.id).unwrap_or_default();
        let is_behind =
            |peer: &&Peer| info.pending.contains(&peer.id) || is_unreachable(info, peer);
        let since = |peer: &Peer| match full {
            true => Instant::default(),
            false => before.get(&peer.id).copied().unwrap_or(now),
        };
        let behind = info.region.peers.iter().filter(is_behind).map(|peer| (peer.id, since(peer)));
        let behind: BTreeMap<_, _> = behind.collect();
        if !behind.is_empty() {
            self.behind_since.insert(info.region.id, behind);
        }
        let commit = info.stats.commit;
        let unchanged = self.uncommitted.remove(&info.region.id).filter(|it| it.0 == commit);
        if commit < info.last_index {
            let since = unchanged.map_or(self.running_time(now), |(_, since)| since);
            self.uncommitted.insert(info.region.id, (commit, since));
        }
    }

    /// Forgets a region that no longer exists.
    pub fn forget(&mut self, region: RegionId) {
        self.behind_since.remove(&region);
        self.uncommitted.remove(&region);
    }

    /// Returns the time since a store's last report, or since this placement leader took over.
    pub fn silence(&self, store: StoreId, now: Instant) -> Duration {
        let at = self.stores.get(&store).map_or(Duration::ZERO, |last| last.at);
        self.running_time(now).saturating_sub(at)
    }

    /// Returns whether a store has stopped responding. A store that has not yet reported to this
    /// placement leader is silent only if another store cannot reach it either.
    pub fn is_silent(&self, store: StoreId, now: Instant) -> bool {
        let is_confirmed = || {
            let mut others = self.stores.iter();
            others.any(|(id, last)| {
                last.unreachable.contains_key(&store) && self.is_reporting(*id, now)
            })
        };
        (self.stores.contains_key(&store) && !self.is_reporting(store, now))
            || (self.silence(store, now) >= CONFIRMED_SILENT_AFTER && is_confirmed())
    }

    /// Returns whether a store's next report is overdue, or the store is not connected to this
    /// placement leader. On its own, this does not show that the store has failed.
    pub fn is_report_overdue(&self, store: StoreId, now: Instant) -> bool {
        !self.is_reporting(store, now) || self.silence(store, now) >= OVERDUE_AFTER
    }

    /// Returns whether one of two stores keeps reporting that it cannot reach the other.
    pub fn is_link_broken(&self, one: StoreId, other: StoreId) -> bool {
        let cannot_reach = |from, to| {
            self.stores.get(&from).is_some_and(|last: &LastReport| {
                last.unreachable.get(&to).is_some_and(|since| last.at >= *since + BROKEN_LINK_AFTER)
            })
        };
        cannot_reach(one, other) || cannot_reach(other, one)
    }

    /// Returns whether the last report of either store says that it cannot reach the other.
    pub fn is_link_suspect(&self, one: StoreId, other: StoreId) -> bool {
        [(one, other), (other, one)].iter().any(|(from, to)| {
            self.stores.get(from).is_some_and(|last| last.unreachable.contains_key(to))
        })
    }

    /// Iterates over the broken links, as (sender, receiver). Both stores must have been reporting
    /// while the link was broken, which excludes a sender that has just stopped or restarted.
    pub fn confirmed_broken_links(&self) -> impl Iterator<Item = (StoreId, StoreId)> {
        self.stores.iter().flat_map(move |(to, receiver)| {
            receiver.unreachable.iter().filter_map(move |(from, since)| {
                let sender = self.stores.get(from)?;
                let since = sender.reporting_since.max(*since);
                // A store without replicas sends heartbeats only in reply. If it cannot be connected
                // to, it is silent although its own connections work.
                let is_unasked = receiver.unconnected.contains(from)
                    && !sender.unreachable.contains_key(to)
                    && !sender.heard.contains(to);
                (sender.at > since && receiver.at >= since + BROKEN_LINK_AFTER)
                    .then_some(if is_unasked { (*to, *from) } else { (*from, *to) })
            })
        })
    }

    /// Returns whether a store has stopped reporting although another store still hears it.
    pub fn is_cut_from_placement(&self, store: StoreId, now: Instant) -> bool {
        let reported_at = self.stores.get(&store).map_or(Duration::ZERO, |last| last.at);
        // A store that has just started hears all its peers until their heartbeats time out.
        !self.is_reporting(store, now)
            && self.stores.iter().any(|(id, other)| {
                other.at >= reported_at.max(other.reporting_since) + SILENT_AFTER
                    && self.is_reporting(*id, now)
                    && other.heard.contains(&store)
            })
    }

    /// Returns whether the last report of a responsive store says that it hears this one.
    pub fn is_heard(&self, store: StoreId, now: Instant) -> bool {
        let mut others = self.stores.iter();
        others.any(|(id, other)| self.is_reporting(*id, now) && other.heard.contains(&store))
    }

    /// Returns the addresses of the members that a store cannot call, or none if it is silent.
    pub fn unreachable_members(&self, store: StoreId, now: Instant) -> Vec<String> {
        let last = self.stores.get(&store).filter(|_| self.is_reporting(store, now));
        last.map(|last| last.unreachable_members.clone()).unwrap_or_default()
    }

    /// Iterates over the stores that another store cannot reach. Every broken link involves one of
    /// them.
    pub fn unreachable_stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.values().flat_map(|last| last.unreachable.keys().copied())
    }

    /// Returns whether a replica needs a snapshot or has been behind for `LAGGING_AFTER`.
    pub fn is_lagging(&self, info: &RegionStatus, peer: PeerId, now: Instant) -> bool {
        let since = self.behind_since.get(&info.region.id).and_then(|peers| peers.get(&peer));
        since.is_some_and(|since| now.since(*since) >= LAGGING_AFTER)
            || info.progress.iter().any(|it| it.peer == peer && it.snapshot_progress.is_some())
    }

    /// Returns whether a region has uncommitted entries and has not committed any for a while. A
    /// leader with such entries reports whenever its commit index changes, so the absence of a
    /// report also means that nothing was committed.
    pub fn is_commit_stuck(&self, region: RegionId, now: Instant) -> bool {
        let uncommitted = self.uncommitted.get(&region);
        uncommitted.is_some_and(|(_, since)| self.running_time(now) >= *since + STUCK_AFTER)
    }

    fn is_reporting(&self, store: StoreId, now: Instant) -> bool {
        self.stores.get(&store).is_some_and(|last| last.connected)
            && self.silence(store, now) < SILENT_AFTER
    }

    fn running_time(&self, now: Instant) -> Duration {
        let (at, running_time) = self.tick;
        running_time + now.since(at).min(MAX_TICK)
    }
}

/// Returns whether the region's leader reported that it cannot reach the replica.
pub fn is_unreachable(info: &RegionStatus, peer: &Peer) -> bool {
    info.down.contains(&peer.id)
        || info.progress.iter().any(|it| it.peer == peer.id && it.silent_for >= UNREACHABLE_AFTER)
}
