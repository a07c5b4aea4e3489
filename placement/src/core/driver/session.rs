//! The state of one term of leadership, and the context that requests and tasks run in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_consensus::snapshot::SnapshotProgress;
use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, StoreId, Term};

use super::addresses::ProvisionalAddress;
use super::majority_clock::MajorityClock;
use super::stalls::StallDetector;
use super::tasks::{self, LeaderProposal, PendingProposal};
use super::{DriverEffect, LocalMember, PlacementDriver};
use crate::core::health::clocks::StoreClocks;
use crate::core::leader::ids::IdRange;
use crate::core::leader::oracle::{ClockReading, TimestampOracle};
use crate::core::leader::{Leader, RaftProgress};
use crate::core::replicated::command::Command;
use crate::core::replicated::state::ClusterState;

/// The state of one term of leadership.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) leader: Leader,
    /// Shared with the [`TimestampIssuer`](super::TimestampIssuer), and locked only briefly.
    pub(super) oracle: Arc<Mutex<TimestampOracle>>,
    pub(super) ids: IdRange,
    pub(super) streams: BTreeMap<StoreId, SessionStream>,
    pub(super) stall_detector: StallDetector,
    /// Members that lag and make no progress.
    pub(super) stalled: BTreeSet<NodeId>,
    /// When each background task runs next.
    pub(super) task_due_at: [Instant; tasks::TASK_COUNT],
    /// A description of the leader transfer in progress, if any.
    pub(super) leader_transfer: Option<String>,
}

/// A store's heartbeat stream.
#[derive(Debug)]
pub(super) struct SessionStream {
    /// The stream's number; a newer stream has a higher one.
    pub(super) number: u64,
    /// The generation of the store list last sent on this stream.
    pub(super) store_list_generation: u64,
}

/// The driver's proposals in flight and its pending effects.
#[derive(Debug, Default)]
pub(super) struct DriverWork {
    /// The term in which this member leads.
    pub(super) term: Option<Term>,
    /// The background proposals in flight, by number.
    pub(super) pending: BTreeMap<u64, PendingProposal>,
    /// The last number assigned to a proposal or to a request that checks whether this process is
    /// still a placement member.
    pub(super) last_number: u64,
    /// Whether the log is stalled: proposals are no longer being applied.
    pub(super) log_stalled: bool,
    /// Whether [`LeaderProposal::Barrier`] was applied in this term.
    pub(super) has_applied_own_entry: bool,
    /// The end of the backoff after a proposal failed while this newly elected leader was preparing
    /// to serve.
    pub(super) backoff_until: Instant,
    /// The progress of snapshot transfers, as of the last tick.
    pub(super) snapshot_progress: Vec<SnapshotProgress>,
    /// The addresses of members that no leader has confirmed.
    pub(super) provisional_addresses: BTreeMap<NodeId, ProvisionalAddress>,
    pub(super) effects: Vec<DriverEffect>,
}

/// The context in which the leader evaluates a request or runs a background task.
#[derive(Debug)]
pub struct LeaderContext<'a> {
    /// The leader's unreplicated state.
    pub leader: &'a mut Leader,
    /// The timestamp oracle.
    pub oracle: &'a Mutex<TimestampOracle>,
    /// The ids reserved for this leader.
    pub ids: &'a mut IdRange,
    /// The replicated state.
    pub state: &'a ClusterState,
    /// This member's identity and configuration.
    pub local: &'a LocalMember,
    /// The current time, with the majority clock in place of the local wall clock.
    pub at: ClockReading,
    /// How long the request has waited.
    pub waited: Duration,
    pub(super) clock: &'a MajorityClock,
    pub(super) store_clocks: &'a StoreClocks,
    pub(super) streams: &'a mut BTreeMap<StoreId, SessionStream>,
    pub(super) stall_detector: &'a mut StallDetector,
    pub(super) stalled: &'a mut BTreeSet<NodeId>,
    pub(super) leader_transfer: &'a mut Option<String>,
    /// Set once the request has started its side effect, so that evaluating it again does not
    /// repeat that. Holds the operator id or event number, if there is one.
    pub(super) side_effect_id: &'a mut Option<u64>,
    pub(super) work: &'a mut DriverWork,
    /// The index of the running background task, if any.
    pub(super) task: Option<usize>,
}

impl PlacementDriver {
    /// Returns the leader context if this member has a leader `Session` and its proposals are still
    /// being applied.
    pub(super) fn leader_context<'a>(
        &'a mut self,
        state: &'a ClusterState,
        at: ClockReading,
        waited: Duration,
        side_effect_id: &'a mut Option<u64>,
    ) -> Option<LeaderContext<'a>> {
        self.sync_leadership();
        if self.work.log_stalled {
            return None;
        }
        let Session {
            leader,
            oracle,
            ids,
            streams,
            stall_detector: stalls,
            stalled,
            leader_transfer: transferring,
            ..
        } = self.session.as_mut()?;
        if leader.tree().is_empty() && !state.saved_regions().is_empty() {
            leader.load_saved_regions(state);
            tracing::info!(stores = state.stores().len(), "cluster bootstrapped");
            self.work.effects.push(DriverEffect::WakeCalls);
        }
        let (local, work) = (&self.local, &mut self.work);
        Some(LeaderContext {
            leader,
            oracle,
            ids,
            state,
            local,
            at: self.clock.read(at),
            waited,
            clock: &self.clock,
            store_clocks: &self.store_clocks,
            streams,
            stall_detector: stalls,
            stalled,
            leader_transfer: transferring,
            side_effect_id,
            work,
            task: None,
        })
    }
}

impl LeaderContext<'_> {
    /// Returns the Raft replication progress of the other members.
    pub fn raft_progress(&self) -> RaftProgress {
        let sent = |peer| {
            let sending = self.work.snapshot_progress.iter();
            let mut in_flight = sending.filter(|it| it.sending && it.peer == peer);
            in_flight.next().map(|snapshot| (snapshot.bytes, snapshot.total_bytes))
        };
        RaftProgress::of(self.local.me.id, &self.local.view, sent, self.at.now)
    }

    pub(super) fn propose(&mut self, proposal: LeaderProposal, command: &Command) {
        let pending = PendingProposal { proposal, task: self.task, since: self.at.now };
        let number = self.work.register_proposal(pending);
        self.work.effects.push(DriverEffect::Propose(number, command.encode()));
    }
}

impl DriverWork {
    /// Proposes an entry that precedes the session.
    pub(super) fn propose_takeover(
        &mut self,
        proposal: LeaderProposal,
        entry: Bytes,
        now: Instant,
    ) {
        let number = self.register_proposal(PendingProposal { proposal, task: None, since: now });
        self.effects.push(DriverEffect::Propose(number, entry));
    }

    pub(super) fn register_proposal(&mut self, pending: PendingProposal) -> u64 {
        self.last_number += 1;
        self.pending.insert(self.last_number, pending);
        self.last_number
    }
}
