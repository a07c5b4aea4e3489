//! Detects placement members that lag and make no progress, although their processes may report
//! that they are healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{LogIndex, NodeId};

use crate::core::leader::RaftProgress;

/// A lagging member is stalled after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A member's progress: its match index and the snapshot bytes sent to it.
type SyncProgress = (LogIndex, u64);

/// The last progress of each lagging member, and when it was first seen.
#[derive(Debug, Default)]
pub(super) struct StallDetector(BTreeMap<NodeId, (SyncProgress, Instant)>);

impl StallDetector {
    /// Updates the progress and returns the members that are stalled at `now`.
    pub(super) fn update(
        &mut self,
        raft_progress: &RaftProgress,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        let lagging =
            raft_progress.others.iter().filter(|other| other.matched < raft_progress.last_index);
        let seen = lagging.map(|other| {
            let progress = (other.matched, other.snapshot_progress.map_or(0, |(sent, _)| sent));
            let known = self.0.get(&other.member).filter(|(known, _)| *known == progress);
            (other.member, known.copied().unwrap_or((progress, now)))
        });
        self.0 = seen.collect();
        let stalled = self.0.iter().filter(|(_, (_, since))| now.since(*since) >= STALL_TIMEOUT);
        stalled.map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::leader::MemberProgress;

    fn at(seconds: u64) -> Instant {
        Instant::from_millis(1_000 * seconds)
    }

    fn raft_progress(
        last: u64,
        matched: u64,
        snapshot_progress: Option<(u64, u64)>,
    ) -> RaftProgress {
        let (member, matched) = (NodeId(2), LogIndex(matched));
        let others = vec![MemberProgress {
            member,
            matched,
            snapshot_progress,
            applied: None,
            stalled: false,
            poorly_connected: false,
            silent_ms: 0,
        }];
        let last = LogIndex(last);
        RaftProgress { me: NodeId(1), last_index: last, committed: last, others }
    }

    #[test]
    fn a_lagging_member_is_stalled_until_it_makes_progress() {
        let (mut stalls, none) = (StallDetector::default(), BTreeSet::new());
        assert_eq!(stalls.update(&raft_progress(10, 7, None), at(1)), none);
        assert_eq!(
            stalls.update(&raft_progress(12, 8, None), at(4)),
            none,
            "the member made progress"
        );
        assert_eq!(stalls.update(&raft_progress(14, 8, None), at(8)), none);
        assert_eq!(stalls.update(&raft_progress(15, 8, None), at(9)), BTreeSet::from([NodeId(2)]));
        assert_eq!(
            stalls.update(&raft_progress(15, 15, None), at(10)),
            none,
            "the member has caught up"
        );
        assert_eq!(stalls.update(&raft_progress(20, 15, Some((1, 9))), at(11)), none);
        assert_eq!(
            stalls.update(&raft_progress(20, 15, Some((5, 9))), at(17)),
            none,
            "the member's snapshot advances"
        );
    }
}
