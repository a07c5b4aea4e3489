//! What a load did, and whether the cluster agrees.

use std::time::Duration;

use quorate_cli::load::{LoadTally, WriteTimeline};

use super::letters;
use crate::linearize::kv::{KvOperation, KvVerdict, check_kv};

/// Failures that faults of the cluster explain.
const EXPLAINED: [&str; 5] =
    ["timeout", "undetermined", "unavailable", "without quorum", "refused"];

/// Everything that a load wrote down.
#[derive(Debug)]
pub struct Accounts {
    /// Every operation on the contended keys.
    pub history: Vec<KvOperation>,
    /// The writes that were read back.
    pub tally: LoadTally,
    /// When they were acknowledged.
    pub timeline: WriteTimeline,
    /// How long the load ran.
    pub lasted: Duration,
}

impl Accounts {
    /// Nothing may be lost or wrong, and the history has to be linearizable. At least `floor` writes were
    /// acknowledged and a quarter as many contended operations answered, or the test proves nothing.
    ///
    /// # Panics
    /// With what was lost, or why the history is not linearizable.
    pub fn check(&self, floor: u64) {
        let LoadTally { acknowledged, lost, violated, words, undetermined, failures, .. } =
            &self.tally;
        let answered = self.history.iter().filter(|op| op.output.is_some()).count() as u64;
        let (gap, _) = self.timeline.longest_gap_of(|_| true, Duration::ZERO, self.lasted);
        println!(
            "{acknowledged} acknowledged, {undetermined} undetermined; {answered} of {} contended \
             operations answered; failures {failures:?}; {:.1} s, longest gap {gap:?}",
            self.history.len(),
            self.lasted.as_secs_f64()
        );
        assert!(*acknowledged >= floor, "only {acknowledged} writes went through");
        assert!(answered >= floor / 4, "only {answered} contended operations were answered");
        assert!(
            (*lost, *violated) == (0, 0),
            "{lost} writes are lost, {violated} wrong: {words:?}"
        );
        let strange = failures.keys().find(|kind| !EXPLAINED.contains(kind));
        assert_eq!(strange, None, "the load met what no fault explains: {failures:?}");
        let verdict = check_kv(&self.history);
        assert_eq!(verdict, KvVerdict::Linearizable, "{verdict}");
    }

    /// The longest time between two acknowledged writes to one of these letters, between two
    /// moments of the load.
    pub fn longest_gap(&self, of: &[u8], from: Duration, to: Duration) -> Duration {
        let all: Vec<u8> = letters().collect();
        self.timeline.longest_gap_of(|place| of.contains(&all[place]), from, to).0
    }
}
