//! The store's background state machine. It reports to placement and executes its *orders*
//! (scheduling commands), measures and splits regions, creates missing replicas and removes stale
//! ones, schedules MVCC GC and TTL expiry, and drains leaders (transfers them to other stores) at
//! shutdown.
//!
//! [`Agent::step`] takes an event and returns effects as data. It never blocks: the result of an
//! effect arrives as a later event, in any order. The caller sends [`AgentEvent::Tick`] at the time
//! given by [`Agent::due`].
//!
//! The agent persists nothing. Lost work is rediscovered from the store's state or ordered again by
//! placement. All queues are bounded; work that does not fit is dropped and rediscovered likewise.

mod drain;
mod gc;
mod load_splits;
mod orders;
mod replicas;
mod reports;
mod sizes;
mod splits;
mod ttl;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api::{NewGroup, UnknownPeer};
use quorate_consensus::members::GroupMember;
use quorate_consensus::time::Instant;
use quorate_engine::EngineError;
use quorate_proto::backoff::Backoff;
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::wire::placement::{SplitIds, StoreOrders, StoreReport};
use quorate_proto::{NodeId, PeerId, Region, RegionId, Term};

use self::drain::LeaderDrain;
use self::gc::GcState;
use self::load_splits::LoadSplits;
use self::orders::AgentProposal;
use self::replicas::Replicas;
pub use self::replicas::{admit_snapshot, merged_response, replaced_by_snapshot};
use self::reports::Reports;
pub(crate) use self::sizes::SCAN_BYTES_PER_SEC;
use self::sizes::ScanBudget;
pub use self::sizes::SizeScans;
use self::splits::Splits;
pub use self::splits::{Measurement, SplitCounts, SplitKeys};
pub use self::ttl::ExpirySweep;
use self::ttl::TtlState;
use super::split::SplitOptions;
use crate::core::execution::result::RequestResult;
use crate::core::execution::txn_scheduler::TxnTask;
use crate::core::state::directory::{RegionDirectory, Visitor};
use crate::core::state::placement_time::PlacementTime;

/// Error message for a proposal whose outcome is unknown.
pub const OUTCOME_UNKNOWN: &str =
    "outcome unknown: the proposal may have been applied; check the region";

/// An input to the [`Agent`].
#[derive(Debug)]
pub enum AgentEvent {
    /// Time has passed.
    Tick,
    /// The report stream to placement is open.
    Connected,
    /// Placement is unreachable, changed its leader or closed the stream. Carries the reason.
    Disconnected(String),
    /// Placement responded to a report or pushed orders.
    Orders(StoreOrders),
    /// The result of [`AgentEffect::GetRegion`]; `None` if placement does not know the region.
    Region(RegionId, Result<Option<Region>, String>),
    /// The result of [`AgentEffect::AskSplit`].
    SplitIds(RegionId, Result<Vec<SplitIds>, String>),
    /// The cost of [`SizeScans`], which have stored their results in the regions.
    Measured(Result<u64, EngineError>),
    /// The split key of a region that is to be halved.
    HalfSplitKey(RegionId, Result<SplitKeys, EngineError>),
    /// The expired keys that one step of a TTL sweep found.
    ExpiredKeys(Box<ExpirySweep>, Result<Vec<Bytes>, EngineError>),
    /// The proposal with this call id was applied, or failed for the given reason.
    ProposalDone(u64, Result<(), String>),
    /// The result of the [`AgentEffect::Maintenance`] with this call id.
    Maintenance(u64, RequestResult),
    /// An [`AgentEffect::ResolveLocks`] of that region has finished, successfully or not.
    LocksResolved(RegionId),
    /// A region split, changed its membership or elected the local peer as leader.
    Changed(RegionId),
    /// A Raft message arrived for a peer that this store does not host.
    UnknownPeer(UnknownPeer),
    /// The store is shutting down and should drain its leaders by this deadline.
    Stop(Instant),
}

/// An action that the [`Agent`] asks its caller to perform.
#[derive(Debug)]
pub enum AgentEffect {
    /// Register with placement and open the report stream. The result arrives as
    /// [`AgentEvent::Connected`] or [`AgentEvent::Disconnected`].
    Connect,
    /// Close the stream to placement.
    Disconnect,
    /// Send a report on the stream, in order. The caller fills in the fields that describe the
    /// process rather than its regions.
    Report(Box<StoreReport>),
    /// Ask placement for a region.
    GetRegion(RegionId),
    /// Ask placement for the ids of this many new regions to split off the region.
    AskSplit(Arc<Region>, usize),
    /// Scan regions in the background with [`Measurement::run`].
    Measure(Measurement),
    /// Propose a command. The result arrives as [`AgentEvent::ProposalDone`].
    Propose {
        /// The call id that identifies the result.
        call: u64,
        /// The region to propose to.
        region: RegionId,
        /// The encoded command.
        command: Bytes,
        /// Whether to suspend the leader lease until the command is applied.
        suspends_lease: bool,
    },
    /// Propose a membership change. The result arrives as [`AgentEvent::ProposalDone`].
    ChangeMembers {
        /// The call id that identifies the result.
        call: u64,
        /// The region to propose to.
        region: RegionId,
        /// All members after the change.
        members: Vec<GroupMember>,
        /// The encoded command.
        command: Bytes,
    },
    /// Run an internal transactional task. The result arrives as [`AgentEvent::Maintenance`].
    Maintenance(u64, Box<TxnTask>),
    /// Check the status of the transactions that hold these expired locks, and resolve the locks.
    /// [`AgentEvent::LocksResolved`] starts the next batch, which finds any leftovers again.
    ResolveLocks(RegionId, Vec<LockInfo>),
    /// Transfer the region's leadership to the given node.
    TransferLeader(RegionId, NodeId),
    /// Step down as the region's leader if its term is below this one.
    RaiseTerm(RegionId, Term),
    /// Start hosting a Raft group.
    Create(Box<NewGroup>),
    /// Permanently remove a local replica.
    Destroy(RegionId, PeerId),
    /// The leader drain has ended, with this many leaders remaining.
    LeadersDrained(usize),
}

/// Intervals, timeouts and limits of the [`Agent`].
#[derive(Debug, Clone)]
pub struct AgentOptions {
    /// Interval between reports to placement.
    pub report_interval: Duration,
    /// Idle timeout of the stream from placement. The effective value is at least five report
    /// intervals.
    pub stream_silence: Duration,
    /// Backoff between attempts to connect to placement.
    pub reconnect_backoff: Backoff,
    /// Split thresholds.
    pub split: SplitOptions,
    /// Interval between region size checks.
    pub split_interval: Duration,
    /// Maximum number of concurrent splits.
    pub concurrent_splits: usize,
    /// Delay before a failed split is retried.
    pub split_pause: Duration,
    /// Interval between checks for regions that need MVCC GC. Checks for expired keys run twice as
    /// often.
    pub collect_interval: Duration,
    /// Maximum number of regions in which GC runs at once, and likewise the removal of expired keys.
    pub concurrent_cleanups: usize,
    /// The rate at which regions are measured without writes.
    pub scan_bytes_per_sec: u64,
    /// Time without contact from a leader after which the store asks placement whether its replica
    /// is still a member. Also the interval between such queries.
    pub leader_silence: Duration,
}

impl Default for AgentOptions {
    fn default() -> Self {
        Self {
            report_interval: Duration::from_secs(1),
            stream_silence: Duration::from_secs(5),
            reconnect_backoff: Backoff::new(Duration::from_millis(100), Duration::from_secs(2)),
            split: SplitOptions::default(),
            split_interval: Duration::from_secs(2),
            concurrent_splits: 4,
            split_pause: Duration::from_secs(3),
            collect_interval: Duration::from_secs(1),
            concurrent_cleanups: 4,
            scan_bytes_per_sec: SCAN_BYTES_PER_SEC,
            leader_silence: Duration::from_secs(10),
        }
    }
}

/// The state machine that drives a store's background work.
#[derive(Debug)]
pub struct Agent {
    directory: Arc<RegionDirectory>,
    time: Arc<PlacementTime>,
    options: AgentOptions,
    reports: Reports,
    proposals: BTreeMap<u64, AgentProposal>,
    /// The most recently assigned call id.
    last_call_id: u64,
    scan_budget: ScanBudget,
    splits: Splits,
    load_splits: LoadSplits,
    replicas: Replicas,
    /// The regions that may be disputed: all, until placement has responded.
    disputed: BTreeSet<RegionId>,
    gc: GcState,
    ttl: TtlState,
    /// The revision of the quotas with which all regions were last visited.
    quota_revision: u64,
    next_sweep: Instant,
    drain: Option<LeaderDrain>,
    effects: Vec<AgentEffect>,
}

impl Agent {
    /// Creates the agent for the regions in `directory`. It updates `time` from placement's clock.
    pub fn new(
        directory: Arc<RegionDirectory>,
        time: Arc<PlacementTime>,
        options: AgentOptions,
    ) -> Self {
        Self {
            disputed: directory.hosted().iter().map(|local| local.id()).collect(),
            directory,
            time,
            options,
            reports: Reports::default(),
            proposals: BTreeMap::new(),
            last_call_id: 0,
            scan_budget: ScanBudget::default(),
            splits: Splits::default(),
            load_splits: LoadSplits::default(),
            replicas: Replicas::default(),
            gc: GcState::default(),
            ttl: TtlState::default(),
            quota_revision: 0,
            next_sweep: Instant::default(),
            drain: None,
            effects: Vec::new(),
        }
    }

    /// Handles an event at `now` and returns the effects to perform, in order.
    pub fn step(&mut self, event: AgentEvent, now: Instant) -> Vec<AgentEffect> {
        match event {
            AgentEvent::Tick => {}
            AgentEvent::Connected => self.on_connected(now),
            AgentEvent::Disconnected(why) => self.on_disconnected(&why, now),
            AgentEvent::Orders(orders) => self.on_orders(orders, now),
            AgentEvent::Region(region, response) => self.on_region_lookup(region, response),
            AgentEvent::SplitIds(region, response) => self.on_split_ids(region, response, now),
            AgentEvent::Measured(cost) => self.on_scans_done(cost, now),
            AgentEvent::HalfSplitKey(region, keys) => self.on_split_keys(region, keys, now),
            AgentEvent::ExpiredKeys(sweep, keys) => self.on_sweep_step(sweep, keys, now),
            AgentEvent::ProposalDone(call, result) => self.on_proposal_done(call, result, now),
            AgentEvent::Maintenance(call, response) => self.on_gc_task_done(call, response, now),
            AgentEvent::LocksResolved(region) => self.on_locks_resolved(region),
            AgentEvent::Changed(region) => self.reports.report_soon(region),
            AgentEvent::UnknownPeer(unknown_peer) => self.on_unknown_peer(&unknown_peer),
            AgentEvent::Stop(deadline) => self.stop(deadline, now),
        }
        self.revisit_regions(now);
        self.expire_proposals(now);
        self.drain_leaders(now);
        self.advance_load_splits(now);
        self.schedule_splits(now);
        self.check_replicas(now);
        self.schedule_gc(now);
        self.schedule_housekeeping(now);
        // Report last, to include the changes made above.
        self.send_reports(now);
        std::mem::take(&mut self.effects)
    }

    /// Has the tasks visit regions that have not changed themselves.
    fn revisit_regions(&mut self, now: Instant) {
        if now >= self.next_sweep {
            self.next_sweep = now + self.options.report_interval;
            self.directory.sweep();
        }
        let revision = self.directory.quotas().revision();
        if std::mem::replace(&mut self.quota_revision, revision) != revision {
            self.directory.revisit_all(Visitor::Reports);
            self.directory.revisit_all(Visitor::Splits);
        }
    }

    /// Returns when the next tick is due, which is always after the last step.
    pub fn due(&self) -> Instant {
        let drain = self.drain.as_ref().map(LeaderDrain::due);
        let deadlines = [self.splits.due(), self.replicas.due(), self.reports.due(&self.options)];
        let optional = [drain, self.load_splits.due()].into_iter().flatten();
        deadlines.into_iter().chain([self.gc.due()]).chain(optional).min().unwrap_or_default()
    }

    /// Returns the split counters since process start.
    pub fn split_counts(&self) -> SplitCounts {
        self.splits.counts
    }
}
