//! Detects a data directory that was restored from an older copy
//! (`docs/design/damage.md#older-copies`).
//!
//! Such a directory is internally consistent, so only other processes can detect it. A *run* lasts
//! from the start of a process to its end. Each directory lists its latest runs, each with the
//! number of its last fsync (*sync number*). Another process, the *witness*, records the latest run
//! and sync number that it has seen. The list in an older copy does not include that point.
//!
//! Invariant: a process announces a run, or a sync number, only after it is durable. A crash
//! therefore never makes a directory look stale.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use quorate_proto::NodeId;

use crate::time::Instant;

/// Maximum number of runs in a directory's history.
const MAX_RUNS: usize = 64;
const POINT_BYTES: usize = 24;
/// How long after its last report a run may still be alive. During that time, a second process with
/// the same node id is rejected, but its directory is not marked as stale: if a copy is started by
/// mistake, the original must not be stopped.
pub const ALIVE_WINDOW: Duration = Duration::from_secs(2);

/// A position in a data directory's history: a run, and a sync number within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunPoint {
    /// The run's sequence number in this directory.
    pub(crate) generation: u64,
    /// A random id. Distinguishes two runs with the same `generation`, one of which began on a
    /// copy.
    pub(crate) incarnation: u64,
    /// The engine's sync number.
    pub(crate) sync_number: u64,
}

impl RunPoint {
    pub(crate) fn is_same_run(&self, other: &Self) -> bool {
        (self.generation, self.incarnation) == (other.generation, other.incarnation)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(POINT_BYTES);
        [self.generation, self.incarnation, self.sync_number]
            .into_iter()
            .for_each(|it| bytes.put_u64(it));
        bytes.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([generation, incarnation, synced], []) = bytes.as_chunks::<8>() else { return None };
        let [generation, incarnation, synced] =
            [*generation, *incarnation, *synced].map(u64::from_be_bytes);
        Some(Self { generation, incarnation, sync_number: synced })
    }
}

/// The end points of a directory's latest runs, oldest first. The current run has not ended, so its
/// sync number is `u64::MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RunHistory(Vec<RunPoint>);

impl RunHistory {
    /// Ends the previous run at the sync number that the engine has `recovered`, and begins a new
    /// one.
    pub(crate) fn begin(&mut self, incarnation: u64, recovered: u64) {
        if let Some(previous) = self.0.last_mut() {
            previous.sync_number = recovered;
        }
        self.0.push(RunPoint {
            generation: self.next_generation(),
            incarnation,
            sync_number: u64::MAX,
        });
        self.0.drain(..self.0.len().saturating_sub(MAX_RUNS));
    }

    /// Clears the history and renumbers from `generation` on, so that earlier runs that a witness
    /// has seen no longer make the directory look stale.
    pub(crate) fn forget_before(&mut self, generation: u64) {
        let generation = generation.max(self.next_generation());
        self.0 = vec![RunPoint { generation, incarnation: 0, sync_number: 0 }];
    }

    /// Returns the beginning of the current run.
    pub(crate) fn current(&self) -> Option<RunPoint> {
        self.0.last().map(|run| RunPoint { sync_number: 0, ..*run })
    }

    /// Returns true if the directory has provably lost a point that a witness has `seen`. A point
    /// before the oldest listed run proves nothing, because old runs are dropped from the history.
    pub(crate) fn has_lost(&self, seen: &RunPoint) -> bool {
        self.0.first().is_some_and(|oldest| oldest.generation <= seen.generation)
            && !self
                .0
                .iter()
                .any(|run| run.is_same_run(seen) && run.sync_number >= seen.sync_number)
    }

    pub(crate) fn encode(&self) -> Bytes {
        self.0.iter().flat_map(RunPoint::encode).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        bytes.chunks(POINT_BYTES).map(RunPoint::decode).collect::<Option<_>>().map(Self)
    }

    fn next_generation(&self) -> u64 {
        self.0.last().map_or(1, |run| run.generation.saturating_add(1))
    }
}

/// A witness's verdict on a run history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The history includes everything that the witness has seen.
    Accepted,
    /// The history lacks a point of a run that may still be alive.
    InUse,
    /// The history lacks this point.
    OlderCopy(RunPoint),
}

/// The latest [`RunPoint`] that a witness has observed for each process.
#[derive(Debug, Default)]
pub(crate) struct Observations(BTreeMap<NodeId, Observation>);

#[derive(Debug)]
struct Observation {
    seen: RunPoint,
    /// The point that `take_unsaved` last returned, or that was restored from disk.
    saved: Option<RunPoint>,
    /// When `seen` was observed; `None` if that was in an earlier run of the witness.
    at: Option<Instant>,
}

impl Observations {
    /// Adds a point that was saved in an earlier run of the witness.
    pub(crate) fn restore(&mut self, node: NodeId, seen: RunPoint) {
        self.0.insert(node, Observation { seen, saved: Some(seen), at: None });
    }

    /// Checks a history against the latest point observed for `node`. Records nothing.
    pub(crate) fn check(&self, node: NodeId, history: &RunHistory, now: Instant) -> Verdict {
        match self.0.get(&node).filter(|known| history.has_lost(&known.seen)) {
            None => Verdict::Accepted,
            Some(Observation { at: Some(at), .. }) if now.since(*at) < ALIVE_WINDOW => {
                Verdict::InUse
            }
            Some(known) => Verdict::OlderCopy(known.seen),
        }
    }

    /// Records a point of a run that was accepted.
    pub(crate) fn observe(&mut self, node: NodeId, seen: RunPoint, now: Instant) {
        let known = self.0.get(&node);
        let saved = known.and_then(|known| known.saved);
        // A process has several streams, so its points can arrive out of order.
        let later = known.map(|known| known.seen);
        let seen = later
            .filter(|it| it.is_same_run(&seen) && it.sync_number > seen.sync_number)
            .unwrap_or(seen);
        self.0.insert(node, Observation { seen, saved, at: Some(now) });
    }

    /// Returns the points that have changed since the last call, and whether any is of a new run.
    pub(crate) fn take_unsaved(&mut self) -> (Vec<(NodeId, RunPoint)>, bool) {
        let (mut points, mut has_new_run) = (Vec::new(), false);
        for (node, known) in &mut self.0 {
            let saved = known.saved.replace(known.seen);
            if saved != Some(known.seen) {
                has_new_run |= saved.is_none_or(|saved| !saved.is_same_run(&known.seen));
                points.push((*node, known.seen));
            }
        }
        (points, has_new_run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restarted(history: &RunHistory, incarnation: u64, recovered: u64) -> RunHistory {
        let mut history = RunHistory::decode(&history.encode()).unwrap();
        history.begin(incarnation, recovered);
        history
    }

    fn at(history: &RunHistory, synced: u64) -> RunPoint {
        RunPoint { sync_number: synced, ..history.current().unwrap() }
    }

    #[test]
    fn restarts_never_make_a_directory_look_stale() {
        let mut history = restarted(&RunHistory::default(), 7, 0);
        let mut seen = Vec::new();
        for run in 1..3 * MAX_RUNS as u64 {
            seen.push(at(&history, run * 10));
            assert!(!seen.iter().any(|point| history.has_lost(point)), "in run {run}");
            history = restarted(&history, 100 + run, run * 10);
        }
        assert_eq!(history.encode().len(), MAX_RUNS * POINT_BYTES);
    }

    #[test]
    fn an_older_copy_is_detected_however_far_it_advances() {
        let first = restarted(&RunHistory::default(), 7, 0);
        let second = restarted(&first, 8, 50);
        let third = restarted(&second, 9, 60);
        // The copy was made in the first run, after sync 40.
        let mut copy = restarted(&first, 20, 40);
        for run in 1..5 {
            assert!(!copy.has_lost(&at(&first, 40)));
            for seen in [at(&first, 41), at(&second, 0), at(&third, 0)] {
                assert!(copy.has_lost(&seen), "{copy:?} includes {seen:?}");
            }
            copy = restarted(&copy, 20 + run, run * 1_000);
        }
        copy.forget_before(1_000);
        let accepted = restarted(&copy, 30, 5_000);
        assert!(!accepted.has_lost(&at(&third, 0)));
        assert!(restarted(&accepted, 31, 5_001).has_lost(&at(&accepted, 5_002)));
    }

    #[test]
    fn a_witness_refuses_a_copy_once_the_original_is_silent_and_accepts_the_original() {
        let (node, now) = (NodeId(2), Instant::from_millis(1));
        let first = restarted(&RunHistory::default(), 7, 0);
        let (copy, original) = (restarted(&first, 20, 40), restarted(&first, 8, 50));
        let mut witness = Observations::default();
        witness.observe(node, at(&first, 50), now);
        let later = now + ALIVE_WINDOW;
        assert_eq!(witness.check(node, &copy, now), Verdict::InUse);
        assert_eq!(witness.check(node, &copy, later), Verdict::OlderCopy(at(&first, 50)));
        assert_eq!(witness.check(NodeId(3), &copy, later), Verdict::Accepted);
        for time in [now, later] {
            assert_eq!(witness.check(node, &original, time), Verdict::Accepted);
        }
    }

    #[test]
    fn a_witness_saves_changes_once_and_refuses_a_copy_after_its_own_restart() {
        let (node, now) = (NodeId(2), Instant::from_millis(1));
        let first = restarted(&RunHistory::default(), 7, 0);
        let second = restarted(&first, 8, 50);
        let mut witness = Observations::default();
        for (point, is_new_run) in
            [(at(&first, 40), true), (at(&first, 50), false), (at(&second, 51), true)]
        {
            witness.observe(node, point, now);
            assert_eq!(witness.take_unsaved(), (vec![(node, point)], is_new_run));
            witness.observe(node, point, now);
            assert_eq!(witness.take_unsaved(), (vec![], false));
        }
        let mut witness = Observations::default();
        witness.restore(node, at(&second, 51));
        let copy = restarted(&first, 20, 50);
        assert_eq!(witness.check(node, &copy, now), Verdict::OlderCopy(at(&second, 51)));
    }

    #[test]
    fn a_late_point_does_not_undo_an_observation() {
        let (node, now) = (NodeId(2), Instant::from_millis(1));
        let first = restarted(&RunHistory::default(), 7, 0);
        let mut witness = Observations::default();
        witness.observe(node, at(&first, 50), now);
        witness.observe(node, at(&first, 0), now);
        let verdict = witness.check(node, &restarted(&first, 20, 40), now + ALIVE_WINDOW);
        assert_eq!(verdict, Verdict::OlderCopy(at(&first, 50)));
    }

    #[test]
    fn a_partial_point_is_not_decoded() {
        assert_eq!(RunHistory::decode(&[0; POINT_BYTES + 8]), None);
    }
}
