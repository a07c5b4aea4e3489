//! Store support: one promise between two nodes, which renews the leader leases of all their
//! groups.
//!
//! A node *supports* every node whose liveness heartbeats it receives. Support is given in
//! *epochs*. A node may withdraw an epoch only after it has received no heartbeat for the duration
//! of the *vote promise* (the time after hearing from a leader during which a follower grants no
//! vote). A withdrawn epoch is never resumed: the next heartbeat begins a new epoch. Epochs differ
//! across restarts.
//!
//! Each heartbeat from node B to node A echoes the last one that B received from A, with the epoch
//! that it extended. If A sent that heartbeat at time `t`, B received it later, so B cannot
//! withdraw the epoch before `t` plus the lease duration, which is shorter than the vote promise.
//! That margin tolerates clock drift. Each node measures durations on its own clock, so the clocks
//! need not be synchronized. Nothing is persisted, because a restarted process grants no votes for
//! the duration of the vote promise.
//!
//! A follower *pledges* its vote for an epoch: it promises to elect no other leader while the epoch
//! lasts, and its leader derives a lease from that (for the exceptions, see `group/support.rs` and
//! `docs/design/reads.md#the-lease`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Beat, SupportEcho};

use crate::options::LeaseTiming;
use crate::time::Instant;

/// Number of sent heartbeats for which an echo is still accepted.
const MAX_UNECHOED: usize = 128;

/// The support that a process gives and gets. Shared by its workers and its heartbeat task.
#[derive(Debug)]
pub struct StoreSupport {
    incarnation: u64,
    lease: Duration,
    vote_promise: Duration,
    state: Mutex<SupportState>,
}

#[derive(Debug, Default)]
struct SupportState {
    last_epoch: u64,
    /// The sequence numbers and send times of recent heartbeats.
    sent: VecDeque<(u64, Instant)>,
    /// The latest epoch given to each node, with the incarnation and sequence number of the last
    /// heartbeat that extended it.
    given: BTreeMap<NodeId, (Arc<GivenSupport>, u64, u64)>,
    /// The latest epoch received from each node.
    received: BTreeMap<NodeId, Arc<ReceivedSupport>>,
}

/// One epoch of this node's support for another node.
#[derive(Debug)]
pub(crate) struct GivenSupport {
    pub(crate) node: NodeId,
    pub(crate) epoch: u64,
    vote_promise: Duration,
    /// `None` once the epoch is withdrawn.
    last_heartbeat: Mutex<Option<Instant>>,
}

/// One epoch of another node's support for this node.
#[derive(Debug)]
pub(crate) struct ReceivedSupport {
    pub(crate) epoch: u64,
    until: AtomicU64,
    /// Whether a lease read has relied on the epoch since the last round of heartbeats.
    is_used: AtomicBool,
}

/// The support epochs for which a group's other voters have pledged their votes to its leader.
#[derive(Debug)]
pub(crate) struct SupportQuorum {
    pub(crate) supporters: Vec<Arc<ReceivedSupport>>,
    /// Number of supporters that form a majority with the leader.
    pub(crate) needed: usize,
    /// The remaining support time at which liveness heartbeats count as late. A read then asks the
    /// leader to renew its lease through the group's Raft messages instead.
    pub(crate) margin: Duration,
}

impl StoreSupport {
    /// Creates the state of a process. `incarnation` is the one in its heartbeats.
    pub fn new(incarnation: u64, timing: LeaseTiming) -> Self {
        // Epochs must differ across restarts, but incarnations may be consecutive. Spread their
        // first epochs over the `u64` range.
        let last_epoch = incarnation.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self {
            incarnation,
            lease: Duration::from_millis(timing.lease_ms),
            vote_promise: Duration::from_millis(timing.vote_promise_ms),
            state: Mutex::new(SupportState { last_epoch, ..SupportState::default() }),
        }
    }

    /// Returns the time without a heartbeat after which an epoch may be withdrawn.
    pub(crate) fn vote_promise(&self) -> Duration {
        self.vote_promise
    }

    /// Records that the heartbeats with this sequence number are about to be sent.
    pub(crate) fn record_send(&self, sequence: u64, now: Instant) {
        let sent = &mut self.state.lock().sent;
        if sent.len() == MAX_UNECHOED {
            sent.pop_front();
        }
        sent.push_back((sequence, now));
    }

    /// Returns the echo for a heartbeat to `node`. All values are 0 if there is nothing to echo.
    pub(crate) fn echo(&self, node: NodeId) -> SupportEcho {
        match self.state.lock().given.get(&node) {
            Some((given, incarnation, sequence)) => {
                SupportEcho { epoch: given.epoch, incarnation: *incarnation, sequence: *sequence }
            }
            None => SupportEcho::default(),
        }
    }

    /// Handles a heartbeat: extends the support for its sender, and records its echo.
    pub(crate) fn on_heartbeat(&self, from: NodeId, heartbeat: &Beat, now: Instant) {
        let Some(SupportEcho { epoch, incarnation, sequence }) = heartbeat.support else { return };
        let mut state = self.state.lock();
        let given = match state.given.remove(&from) {
            Some((given, ..)) if given.extend(now) => given,
            Some(_) | None => {
                state.last_epoch = state.last_epoch.wrapping_add(1).max(1);
                Arc::new(GivenSupport {
                    node: from,
                    epoch: state.last_epoch,
                    vote_promise: self.vote_promise,
                    last_heartbeat: Mutex::new(Some(now)),
                })
            }
        };
        state.given.insert(from, (given, heartbeat.incarnation, heartbeat.sequence));

        let echoed = state
            .sent
            .iter()
            .rfind(|(sent, _)| *sent == sequence)
            .filter(|_| incarnation == self.incarnation);
        let Some(until) = echoed.map(|(_, sent)| *sent + self.lease) else { return };
        match state.received.get(&from) {
            // A duplicate, or an echo that was reordered in transit.
            Some(known) if known.until() >= until => {}
            Some(known) if known.epoch == epoch => known.until.store(until.0, Ordering::Release),
            Some(_) | None => {
                let (until, is_used) = (AtomicU64::new(until.0), AtomicBool::new(false));
                state.received.insert(from, Arc::new(ReceivedSupport { epoch, until, is_used }));
            }
        }
    }

    /// Returns the nodes whose support lease reads have used since the last call.
    pub(super) fn take_used(&self) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        let used =
            state.received.iter().filter(|(_, it)| it.is_used.swap(false, Ordering::Relaxed));
        used.map(|(node, _)| *node).collect()
    }

    /// Returns the latest epoch given to `node`, which may be withdrawn.
    pub(crate) fn given(&self, node: NodeId) -> Option<Arc<GivenSupport>> {
        self.state.lock().given.get(&node).map(|(given, ..)| Arc::clone(given))
    }

    /// Returns this epoch of `node`'s support, if it is the latest one that was echoed.
    pub(crate) fn received(&self, node: NodeId, epoch: u64) -> Option<Arc<ReceivedSupport>> {
        self.state.lock().received.get(&node).filter(|known| known.epoch == epoch).cloned()
    }
}

impl GivenSupport {
    /// Returns the time of the last heartbeat while the epoch lasts. Withdraws the epoch if that
    /// heartbeat is older than the vote promise, so a result of `None` is final.
    pub(crate) fn check(&self, now: Instant) -> Option<Instant> {
        let mut last = self.last_heartbeat.lock();
        *last = last.filter(|last| now.since(*last) < self.vote_promise);
        *last
    }

    /// Records a heartbeat. Returns false if the epoch is withdrawn.
    fn extend(&self, now: Instant) -> bool {
        let mut last = self.last_heartbeat.lock();
        *last = last.map(|last| last.max(now));
        last.is_some()
    }
}

impl ReceivedSupport {
    /// Returns the local time before which the epoch is certainly not withdrawn. It only grows.
    pub(crate) fn until(&self) -> Instant {
        Instant(self.until.load(Ordering::Acquire))
    }
}

impl SupportQuorum {
    /// Returns true if the support lasts long enough that the lease needs no renewal.
    pub(crate) fn is_ample(&self, now: Instant) -> bool {
        now + self.margin < self.until()
    }

    /// Records a lease read, which keeps the supporters' heartbeats at the full rate.
    pub(crate) fn record_use(&self) {
        // Readers on many threads share the flags, so avoid writing them.
        for supporter in self.supporters.iter().filter(|it| !it.is_used.load(Ordering::Relaxed)) {
            supporter.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the time until which enough supporters' epochs last; zero if there are too few.
    pub(crate) fn until(&self) -> Instant {
        let ends = || self.supporters.iter().map(|supporter| supporter.until());
        let has_quorum = |end: &Instant| ends().filter(|other| other >= end).count() >= self.needed;
        ends().filter(has_quorum).max().unwrap_or_default()
    }
}

#[cfg(test)]
#[path = "support_tests.rs"]
mod tests;
