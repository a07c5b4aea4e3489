//! Accounts for the time of a request by stage.
//!
//! A [`Timeline`] is a plain value that moves with the request from thread to thread, so it needs
//! no allocation or synchronization. A request is in exactly one stage at a time, and the stages
//! therefore add up to its latency.

use std::num::NonZeroU64;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, StoreId};

/// What a request is doing or waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Running on a network thread.
    Execute,
    /// Delayed by admission control.
    Admission,
    /// Waiting for a Raft worker to take its command, or for its transactional task to start.
    Queue,
    /// Waiting for the latches of its keys.
    Latch,
    /// Waiting for another transaction.
    Lock,
    /// Waiting for a timestamp from placement.
    Timestamp,
    /// Waiting for its log entry to be durable on this store.
    Fsync,
    /// Waiting for its log entry to be committed, and for earlier entries to be applied.
    Quorum,
    /// Being applied.
    Apply,
    /// Waiting for a ReadIndex or a read barrier (a follower's request that the leader check for
    /// commits in flight on the keys to be read).
    ReadIndex,
    /// Reading on a blocking thread, or waiting for one.
    DiskRead,
    /// Waiting for a network thread to process the outcome of another stage.
    Resume,
    /// Time that cannot be attributed to a stage. This is the whole latency of a request that timed
    /// out, because the thread that is still processing it owns its [`Timeline`]. It is also the
    /// time since the proposal, if the proposal was refused or dropped before it was applied.
    Unknown,
}

impl Stage {
    /// All stages, with the names that the slow-request log uses.
    pub(crate) const NAMED: [(Self, &str); Self::Unknown as usize + 1] = [
        (Self::Execute, "execute"),
        (Self::Admission, "admission"),
        (Self::Queue, "queue"),
        (Self::Latch, "latch"),
        (Self::Lock, "lock"),
        (Self::Timestamp, "timestamp"),
        (Self::Fsync, "fsync"),
        (Self::Quorum, "quorum"),
        (Self::Apply, "apply"),
        (Self::ReadIndex, "read_index"),
        (Self::DiskRead, "disk_read"),
        (Self::Resume, "resume"),
        (Self::Unknown, "unknown"),
    ];
}

/// The time that a request has spent in each stage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeline {
    stage: Stage,
    since: Instant,
    /// Indexed by [`Stage`]. Saturates after 71 minutes.
    micros: [u32; Stage::Unknown as usize + 1],
    follower: Option<NonZeroU64>,
}

// Every pending request carries a timeline through the Raft worker's queues.
const _: () = assert!(size_of::<Timeline>() <= 72);

impl Timeline {
    /// Starts a timeline in [`Stage::Execute`].
    pub(crate) fn new(now: Instant) -> Self {
        Self { stage: Stage::Execute, since: now, micros: Default::default(), follower: None }
    }

    /// Returns the substitute for the timeline of a request that has timed out.
    pub(crate) fn unknown(arrival: Instant) -> Self {
        Self { stage: Stage::Unknown, ..Self::new(arrival) }
    }

    /// Ends the current stage at `now`, and begins `next`.
    pub(crate) fn enter(&mut self, next: Stage, now: Instant) {
        let elapsed = now.0.saturating_sub(self.since.0) / 1_000;
        let total = &mut self.micros[self.stage as usize];
        *total = total.saturating_add(u32::try_from(elapsed).unwrap_or(u32::MAX));
        (self.stage, self.since) = (next, self.since.max(now));
    }

    /// Counts the current stage, from its start, as `stage`. This needs no clock reading.
    pub(crate) fn relabel(&mut self, stage: Stage) {
        self.stage = stage;
    }

    /// Records the follower whose acknowledgement has committed the request's log entry.
    pub(crate) fn set_follower(&mut self, follower: Option<NodeId>) {
        self.follower = follower.and_then(|node| NonZeroU64::new(node.0));
    }

    /// Returns the follower that the request's last log entry waited for.
    pub(crate) fn follower(&self) -> Option<StoreId> {
        self.follower.map(|id| StoreId(id.get()))
    }

    /// Returns when the current stage began.
    pub(crate) fn since(&self) -> Instant {
        self.since
    }

    /// Returns the total of the finished periods in `stage`, or `None` if it is zero.
    pub(crate) fn spent(&self, stage: Stage) -> Option<Duration> {
        let micros = self.micros[stage as usize];
        (micros > 0).then(|| Duration::from_micros(micros.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_stages_add_up_and_saturate() {
        let mut timeline = Timeline::new(Instant::from_millis(1));
        timeline.relabel(Stage::Latch);
        for (stage, at) in [(Stage::Lock, 3), (Stage::Latch, 10), (Stage::Apply, 14)] {
            timeline.enter(stage, Instant::from_millis(at));
        }
        timeline.enter(Stage::Resume, Instant(u64::MAX));
        let stages = [Stage::Execute, Stage::Latch, Stage::Lock, Stage::Apply];
        let millis = stages.map(|stage| timeline.spent(stage).map(|it| it.as_millis()));
        assert_eq!(millis, [None, Some(6), Some(7), Some(4_294_967)]);
    }
}
