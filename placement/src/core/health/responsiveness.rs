//! Detects replicas that keep lagging, and regions that do not commit.
//!
//! Commits are timed in the leader's
//! [running time](crate::core::cluster::stores::StoreContacts::running_time).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{LogIndex, Peer, PeerId, RegionId};

use crate::core::cluster::tree::RegionStatus;

/// Time without a Raft response after which a member of a group counts as unreachable.
pub const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
/// Time for which a replica must be *pending* (reported by its leader as behind) before it counts
/// as lagging. A burst of writes or a new leader makes replicas pending for one report.
const LAGGING_AFTER: Duration = Duration::from_millis(1_500);
/// Time within which a new leader reports the replicas that are behind. It sends no second report if
/// there are none.
const PROGRESS_KNOWN_AFTER: Duration = Duration::from_secs(2);
/// A region with uncommitted entries is stuck if its commit index does not advance for this long.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The replicas and regions that are behind. Its size is bounded by that of the reports.
#[derive(Debug, Default)]
pub struct LagDetector {
    /// Since when each replica has been pending or unreachable without interruption.
    behind_since: BTreeMap<RegionId, BTreeMap<PeerId, Instant>>,
    /// The regions whose entry in `behind_since` is from an earlier leader, and when that expires.
    presumed_until: BTreeMap<RegionId, Instant>,
    /// The commit index of each region with uncommitted entries, and the running time at which that
    /// index was first reported.
    uncommitted: BTreeMap<RegionId, (LogIndex, Duration)>,
}

impl LagDetector {
    /// Records a region's report. A replica that is behind counts as lagging at once if it is
    /// `unobserved`: its region or its store has not been reporting, so the lag may be of any age.
    /// The first report of a term may lack the replicas' progress, so it ends no lag at once.
    pub fn region_reported(
        &mut self,
        info: &RegionStatus,
        has_new_term: bool,
        unobserved: impl Fn(&Peer) -> bool,
        now: Instant,
        running_time: Duration,
    ) {
        let id = info.region.id;
        let has_expired = self.presumed_until.remove(&id).is_some_and(|end| now >= end);
        let before = self.behind_since.remove(&id).filter(|_| !has_expired).unwrap_or_default();
        // Until a replica has accepted an entry of this leader, its log may have diverged.
        let is_unmatched = |peer: &Peer| {
            info.progress.iter().any(|it| it.peer == peer.id && it.matched == LogIndex(0))
        };
        let is_behind = |peer: &&Peer| {
            info.pending.contains(&peer.id) || is_unreachable(info, peer) || is_unmatched(peer)
        };
        let since = |peer: &Peer| match unobserved(peer) {
            true => Instant::default(),
            false => before.get(&peer.id).copied().unwrap_or(now),
        };
        let behind = info.region.peers.iter().filter(is_behind).map(|peer| (peer.id, since(peer)));
        let mut behind: BTreeMap<_, _> = behind.collect();
        if has_new_term && behind.is_empty() && info.progress.is_empty() {
            let leader = info.leader.map(|peer| peer.id);
            behind = before;
            behind
                .retain(|peer, since| Some(*peer) != leader && now.since(*since) >= LAGGING_AFTER);
            if !behind.is_empty() {
                self.presumed_until.insert(id, now + PROGRESS_KNOWN_AFTER);
            }
        }
        if !behind.is_empty() {
            self.behind_since.insert(info.region.id, behind);
        }
        let commit = info.stats.commit;
        let unchanged = self.uncommitted.remove(&info.region.id).filter(|it| it.0 == commit);
        if commit < info.last_index {
            let since = unchanged.map_or(running_time, |(_, since)| since);
            self.uncommitted.insert(info.region.id, (commit, since));
        }
    }

    /// Forgets a region that no longer exists.
    pub fn forget(&mut self, region: RegionId) {
        self.behind_since.remove(&region);
        self.presumed_until.remove(&region);
        self.uncommitted.remove(&region);
    }

    /// Returns the regions in which a replica counts as lagging although the last report shows no lag.
    pub fn presumed_lagging(&self, now: Instant) -> impl Iterator<Item = RegionId> {
        self.presumed_until.iter().filter(move |(_, end)| now < **end).map(|(id, _)| *id)
    }

    /// Returns whether a replica needs a snapshot or has been behind for `LAGGING_AFTER`.
    pub fn is_lagging(&self, info: &RegionStatus, peer: PeerId, now: Instant) -> bool {
        let since = self.behind_since.get(&info.region.id).and_then(|peers| peers.get(&peer));
        let is_current = self.presumed_until.get(&info.region.id).is_none_or(|end| now < *end);
        since.is_some_and(|since| is_current && now.since(*since) >= LAGGING_AFTER)
            || info.progress.iter().any(|it| it.peer == peer && it.snapshot_progress.is_some())
    }

    /// Returns whether a region has uncommitted entries and has not committed any for a while. A
    /// leader with such entries reports whenever its commit index changes, so the absence of a
    /// report also means that nothing was committed.
    pub fn is_commit_stuck(&self, region: RegionId, running_time: Duration) -> bool {
        let uncommitted = self.uncommitted.get(&region);
        uncommitted.is_some_and(|(_, since)| running_time >= *since + STUCK_AFTER)
    }
}

/// Returns whether the region's leader reported that it cannot reach the replica.
pub fn is_unreachable(info: &RegionStatus, peer: &Peer) -> bool {
    info.down.contains(&peer.id)
        || info.progress.iter().any(|it| it.peer == peer.id && it.silent_for >= UNREACHABLE_AFTER)
}
