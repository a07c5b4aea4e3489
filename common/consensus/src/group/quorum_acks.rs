//! Remembers which follower's acknowledgement committed each entry, until the entry is applied, so
//! that a slow request can name the follower that it waited for. Replication does not depend on it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// Ranges of log indexes in ascending order, each with the peer that completed its quorum. An entry
/// whose last missing copy was the leader's own is in no range.
#[derive(Default)]
pub(super) struct QuorumAcks(VecDeque<(RangeInclusive<u64>, u64)>);

impl QuorumAcks {
    /// Records that a response of `peer` has committed `entries`, which may be empty, and forgets
    /// the entries up to `applied`.
    pub(super) fn record(&mut self, peer: u64, entries: RangeInclusive<u64>, applied: u64) {
        while self.0.front().is_some_and(|(range, _)| *range.end() <= applied) {
            self.0.pop_front();
        }
        if !entries.is_empty() {
            self.0.push_back((entries, peer));
        }
    }

    /// Returns the peer that completed the quorum of the entry at `index`.
    pub(super) fn peer_of(&self, index: u64) -> Option<u64> {
        let (range, peer) = self.0.get(self.0.partition_point(|(it, _)| *it.end() < index))?;
        range.contains(&index).then_some(*peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_entry_keeps_its_own_follower_until_it_is_applied() {
        let mut acks = QuorumAcks::default();
        acks.record(2, 1..=2, 0);
        acks.record(3, 4..=4, 1);
        let peers = |acks: &QuorumAcks| [2, 3, 4, 5].map(|index| acks.peer_of(index));
        assert_eq!(peers(&acks), [Some(2), None, Some(3), None]);
        acks.record(2, RangeInclusive::new(5, 4), 2);
        assert_eq!(peers(&acks), [None, None, Some(3), None]);
    }
}
