//! The results of a test workload, and their verification.

use std::time::Duration;

use quorate_test_support::key_prefixes;
use quorate_tests::linearize::kv::{KvOperation, KvVerdict, check_kv};
use quorate_workloads::load::{LoadTally, WriteTimeline};

/// Error kinds that are expected while faults are injected.
const EXPECTED_ERRORS: [&str; 5] =
    ["timeout", "undetermined", "unavailable", "without quorum", "refused"];

/// Everything that a workload recorded.
#[derive(Debug)]
pub(crate) struct LoadReport {
    /// Every operation on the contended keys, which several clients access concurrently.
    pub(crate) history: Vec<KvOperation>,
    /// The counts of acknowledged, lost and failed writes, from reading them back.
    pub(crate) tally: LoadTally,
    /// The acknowledgement times of those writes.
    pub(crate) timeline: WriteTimeline,
    /// The duration of the workload.
    pub(crate) duration: Duration,
}

impl LoadReport {
    /// Asserts that no write was lost or corrupted and that the history is linearizable. To rule
    /// out a vacuous pass, requires `min_writes` acknowledged writes and a quarter as many
    /// completed contended operations.
    ///
    /// # Panics
    /// If any of these checks fails.
    pub(crate) fn check(&self, min_writes: u64) {
        let LoadTally {
            acknowledged,
            lost,
            violation_count: violated,
            violations,
            undetermined,
            failures,
            ..
        } = &self.tally;
        let completed = self.history.iter().filter(|op| op.output.is_some()).count() as u64;
        let (gap, _) = self.timeline.longest_gap_of(|_| true, Duration::ZERO, self.duration);
        println!(
            "{acknowledged} acknowledged, {undetermined} undetermined; {completed} of {} contended \
             operations completed; failures {failures:?}; {:.1} s, longest gap {gap:?}",
            self.history.len(),
            self.duration.as_secs_f64()
        );
        assert!(*acknowledged >= min_writes, "only {acknowledged} writes were acknowledged");
        assert!(completed >= min_writes / 4, "only {completed} contended operations completed");
        assert!(
            (*lost, *violated) == (0, 0),
            "{lost} writes are lost, {violated} wrong: {violations:?}"
        );
        let unexpected = failures.keys().find(|kind| !EXPECTED_ERRORS.contains(kind));
        assert_eq!(unexpected, None, "unexpected error kind in the workload: {failures:?}");
        let outcome = check_kv(&self.history);
        assert_eq!(outcome, KvVerdict::Linearizable, "{outcome}");
    }

    /// Returns the longest gap between acknowledged writes to one of the key `prefixes`, within
    /// the interval `from..to` of the workload.
    pub(crate) fn longest_gap(&self, prefixes: &[u8], from: Duration, to: Duration) -> Duration {
        let all: Vec<u8> = key_prefixes().collect();
        self.timeline.longest_gap_of(|index| prefixes.contains(&all[index]), from, to).0
    }
}
