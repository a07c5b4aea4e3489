//! Tracks the progress of a store's removal from samples of its replica count. Does no IO.

use std::time::Duration;

use quorate_proto::wire::placement::OperatorStatus;

use crate::output;
use crate::screen;

/// A sample of the replicas that remain on the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RemovalSample {
    /// Time since the command started to track the removal.
    pub(super) at: Duration,
    /// Number of remaining replicas.
    pub(super) remaining_replicas: u64,
    /// Regions that the store still leads.
    pub(super) leaders: u64,
}

/// The progress of a store's removal.
#[derive(Debug)]
pub(super) struct RemovalProgress {
    total: u64,
    first: Option<RemovalSample>,
    last: Option<RemovalSample>,
    moved_at: Duration,
}

impl RemovalProgress {
    /// Creates a tracker for a store with `total` replicas.
    pub(super) fn new(total: u64) -> Self {
        Self { total, first: None, last: None, moved_at: Duration::ZERO }
    }

    /// Records a sample.
    pub(super) fn sample(&mut self, sample: RemovalSample) {
        self.total = self.total.max(sample.remaining_replicas);
        if self
            .last
            .as_ref()
            .is_none_or(|last| last.remaining_replicas != sample.remaining_replicas)
        {
            self.moved_at = sample.at;
        }
        self.first.get_or_insert_with(|| sample.clone());
        self.last = Some(sample);
    }

    /// Returns how long the replica count has been unchanged.
    pub(super) fn stalled_for(&self) -> Duration {
        self.last.as_ref().map_or(Duration::ZERO, |last| last.at.saturating_sub(self.moved_at))
    }

    /// Estimates the remaining time from the rate so far. Returns `None` until a replica has moved.
    pub(super) fn eta(&self) -> Option<Duration> {
        let (first, last) = (self.first.as_ref()?, self.last.as_ref()?);
        let moved = first
            .remaining_replicas
            .checked_sub(last.remaining_replicas)
            .filter(|moved| *moved > 0)?;
        let took = last.at.saturating_sub(first.at);
        Some(took.mul_f64(last.remaining_replicas as f64 / moved as f64))
    }

    /// Formats a progress bar with the replica count and the ETA.
    pub(super) fn line(&self) -> String {
        let Some(last) = &self.last else { return "waiting for placement".to_owned() };
        let gone = self.total.saturating_sub(last.remaining_replicas);
        let mut line = format!(
            "{} {gone} of {} gone",
            screen::bar(gone, self.total),
            output::plural(self.total, "replica")
        );
        if last.leaders > 0 {
            line += &format!(", still leads {}", output::plural(last.leaders, "region"));
        }
        if let Some(eta) = self.eta() {
            line += &format!(", ETA {}", output::format_duration(eta));
        }
        line
    }
}

/// Describes the oldest waiting operator and what it waits for, if there is one.
pub(super) fn longest_wait(operators: &[&OperatorStatus]) -> Option<String> {
    let running = operators.iter().filter(|operator| operator.ended.is_empty());
    let waits = running.filter(|operator| !operator.waits_for.is_empty());
    waits.min_by_key(|operator| operator.began_ms).map(|operator| {
        let (done, all) = (operator.done, operator.steps.len());
        format!(
            "r{} is waiting: {} ({}, step {} of {all})",
            operator.region_id,
            operator.waits_for,
            operator.kind,
            (done as usize + 1).min(all)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: u64, left: u64) -> RemovalSample {
        RemovalSample { at: Duration::from_secs(at), remaining_replicas: left, leaders: left / 3 }
    }

    #[test]
    fn eta_is_estimated_from_the_rate_so_far() {
        let mut progress = RemovalProgress::new(24);
        assert_eq!(progress.eta(), None);
        progress.sample(sample(0, 24));
        assert_eq!(progress.eta(), None, "nothing has moved");
        progress.sample(sample(10, 18));
        assert_eq!(progress.eta(), Some(Duration::from_secs(30)));
        let line = progress.line();
        assert!(line.ends_with("6 of 24 replicas gone, still leads 6 regions, ETA 30 s"), "{line}");
        progress.sample(sample(40, 18));
        assert_eq!(progress.stalled_for(), Duration::from_secs(30));
        progress.sample(sample(41, 0));
        assert!(
            progress.line().ends_with("24 of 24 replicas gone, ETA 0 µs"),
            "{}",
            progress.line()
        );
    }

    #[test]
    fn the_region_that_waits_longest_is_named_with_its_reason() {
        let operator = |region_id, began_ms, waits_for: &str| OperatorStatus {
            region_id,
            began_ms,
            waits_for: waits_for.to_owned(),
            kind: "move-replica".to_owned(),
            steps: vec![String::new(); 6],
            done: 1,
            ..OperatorStatus::default()
        };
        let operators =
            [operator(7, 50, "s4 to catch up"), operator(8, 20, "a free slot"), operator(9, 1, "")];
        let all: Vec<&OperatorStatus> = operators.iter().collect();
        assert_eq!(
            longest_wait(&all).as_deref(),
            Some("r8 is waiting: a free slot (move-replica, step 2 of 6)")
        );
        assert_eq!(longest_wait(&[]), None);
    }
}
