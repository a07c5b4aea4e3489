//! What a store does beside serving: it tells placement what it has and carries out its orders,
//! splits what has grown, looks after replicas that are missing here or left over, lets old versions and
//! expired keys go, and hands its leaders over when it stops.
//!
//! [`Agent::step`] takes what happens and returns what is to be done, as data. It waits for nothing:
//! an effect that asks something is answered by an event, at any time and in any order. Whoever runs
//! it lets time pass with [`AgentEvent::Tick`] at [`Agent::due`].
//!
//! Nothing is remembered beyond the process: what comes to nothing is seen again, in what the store
//! has or because placement orders it again. Everything that waits is bounded; what does not fit is
//! left out and found again in the same way.

mod collecting;
mod expiring;
mod leaving;
mod orders;
pub mod placement_time;
mod replicas;
mod reports;
mod splits;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::engine::EngineError;
use quorate_consensus::multi_raft::{GroupMember, NewGroup, Stranger};
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::{SplitIds, StoreOrders, StoreReport};
use quorate_proto::{NodeId, PeerId, Region, RegionId};
use quorate_wire::kvrpcpb::LockInfo;

use self::collecting::Collecting;
use self::expiring::Expiring;
pub use self::expiring::ExpirySweep;
use self::leaving::LeaderDrain;
use self::orders::AgentProposal;
use self::placement_time::PlacementTime;
use self::replicas::Replicas;
pub use self::replicas::{admit_snapshot, answer_merged};
use self::reports::Reports;
use self::splits::Splits;
pub use self::splits::{Measurement, SplitCounts, SplitKeys};
use super::directory::RegionDirectory;
use super::serving::RequestResult;
use super::split::SplitOptions;
use super::transacting::TxnTask;

/// What is said of a proposal whose outcome nobody knows.
pub const UNKNOWN: &str = "nobody can say whether it was applied: see what is reported";

/// What happens to a store.
#[derive(Debug)]
pub enum AgentEvent {
    /// Time has passed.
    Tick,
    /// Placement takes reports from this process now.
    Connected,
    /// Placement cannot be reached, leads elsewhere, or has ended the stream: why.
    Disconnected(String),
    /// Placement answers a report, or sends orders of its own accord.
    Orders(StoreOrders),
    /// Placement answers [`AgentEffect::AskRegion`]: nothing where it does not know the region.
    Region(RegionId, Result<Option<Region>, String>),
    /// Placement answers [`AgentEffect::AskSplit`].
    SplitIds(RegionId, Result<Vec<SplitIds>, String>),
    /// Regions were measured that may have grown: those to split.
    Measured(Result<Vec<(RegionId, SplitKeys)>, EngineError>),
    /// A region was measured that is to be halved.
    Halved(RegionId, Result<SplitKeys, EngineError>),
    /// These keys were found to have expired.
    Swept(Box<ExpirySweep>, Result<Vec<Bytes>, EngineError>),
    /// What became of a proposal of that number; otherwise why it was not applied.
    Ended(u64, Result<(), String>),
    /// What came of [`AgentEffect::Chore`] of that number.
    Chore(u64, RequestResult),
    /// An [`AgentEffect::EndTransactions`] of that region has finished, successfully or not.
    TransactionsEnded(RegionId),
    /// A region was split, changed its replicas, or is led from here now.
    Changed(RegionId),
    /// Somebody speaks to a replica that is not here.
    Stranger(Stranger),
    /// The store stops: its leaders should be elsewhere by then.
    Stop(Instant),
}

/// What is to be done.
#[derive(Debug)]
pub enum AgentEffect {
    /// Join placement and open a stream to it: [`AgentEvent::Connected`] or
    /// [`AgentEvent::Disconnected`].
    Connect,
    /// The stream is over, whatever is left of it.
    Disconnect,
    /// Goes up the stream, in order. What only the process knows is to be filled in.
    Report(Box<StoreReport>),
    /// Ask placement for a region.
    AskRegion(RegionId),
    /// Ask placement for the ids of so many new regions that split off from this one.
    AskSplit(Arc<Region>, usize),
    /// Read regions, which takes time: see [`Measurement::run`].
    Measure(Measurement),
    /// Replicate a command: [`AgentEvent::Ended`].
    Propose {
        /// Names the proposal.
        call: u64,
        /// In the log of this region.
        region: RegionId,
        /// What to apply.
        command: Bytes,
        /// No lease until it is applied.
        suspends_lease: bool,
    },
    /// Change who replicates a region: [`AgentEvent::Ended`].
    ChangeMembers {
        /// Names the proposal.
        call: u64,
        /// This region.
        region: RegionId,
        /// All members afterwards.
        members: Vec<GroupMember>,
        /// What to apply.
        command: Bytes,
    },
    /// Take a request of the store itself through its steps: [`AgentEvent::Chore`].
    Chore(u64, Box<TxnTask>),
    /// Find out what became of the transactions that have these locks, whose time is over, and release them.
    /// [`AgentEvent::TransactionsEnded`] starts the region's next batch; what is left is found again.
    EndTransactions(RegionId, Vec<LockInfo>),
    /// Hand leadership of a region over.
    TransferLeader(RegionId, NodeId),
    /// Host a group from now on.
    Create(Box<NewGroup>),
    /// Remove a replica that is here, for good.
    Destroy(RegionId, PeerId),
    /// Leaders were handed over as far as possible; so many are left.
    HandedOver(usize),
}

/// How often things are looked at, and how long is waited.
#[derive(Debug, Clone)]
pub struct AgentOptions {
    /// Between two reports.
    pub report_interval: Duration,
    /// How long placement may say nothing on the stream; five reports have to go unanswered as well.
    pub stream_silence: Duration,
    /// Shortest and longest pause between attempts to reach placement.
    pub reconnect_pauses: (Duration, Duration),
    /// When regions are split.
    pub split: SplitOptions,
    /// Between two looks at which regions have grown.
    pub split_interval: Duration,
    /// Splits at once.
    pub concurrent_splits: usize,
    /// How long a region is left alone after a split of it failed.
    pub split_pause: Duration,
    /// Between two looks at which regions have old versions that can go.
    pub collect_interval: Duration,
    /// How long a leader is silent until placement is asked whether the replica here still is one;
    /// and the time until it is asked again.
    pub leader_silence: Duration,
}

impl Default for AgentOptions {
    fn default() -> Self {
        Self {
            report_interval: Duration::from_secs(1),
            stream_silence: Duration::from_secs(5),
            reconnect_pauses: (Duration::from_millis(100), Duration::from_secs(2)),
            split: SplitOptions::default(),
            split_interval: Duration::from_secs(2),
            concurrent_splits: 4,
            split_pause: Duration::from_secs(3),
            collect_interval: Duration::from_secs(1),
            leader_silence: Duration::from_secs(10),
        }
    }
}

/// See the module.
#[derive(Debug)]
pub struct Agent {
    directory: Arc<RegionDirectory>,
    time: Arc<PlacementTime>,
    options: AgentOptions,
    reports: Reports,
    proposals: BTreeMap<u64, AgentProposal>,
    /// The number of the last proposal.
    call: u64,
    splits: Splits,
    replicas: Replicas,
    collecting: Collecting,
    expiring: Expiring,
    leaving: Option<LeaderDrain>,
    effects: Vec<AgentEffect>,
}

impl Agent {
    /// Of a store that has these regions. `time` learns what placement says.
    pub fn new(
        directory: Arc<RegionDirectory>,
        time: Arc<PlacementTime>,
        options: AgentOptions,
    ) -> Self {
        Self {
            directory,
            time,
            options,
            reports: Reports::default(),
            proposals: BTreeMap::new(),
            call: 0,
            splits: Splits::default(),
            replicas: Replicas::default(),
            collecting: Collecting::default(),
            expiring: Expiring::default(),
            leaving: None,
            effects: Vec::new(),
        }
    }

    /// Something happens at `now`. Returns what is to be done, in order.
    pub fn step(&mut self, event: AgentEvent, now: Instant) -> Vec<AgentEffect> {
        match event {
            AgentEvent::Tick => {}
            AgentEvent::Connected => self.connected(now),
            AgentEvent::Disconnected(why) => self.disconnected(&why, now),
            AgentEvent::Orders(orders) => self.hear(orders, now),
            AgentEvent::Region(region, answer) => self.found(region, answer),
            AgentEvent::SplitIds(region, answer) => self.split_with(region, answer, now),
            AgentEvent::Measured(plans) => self.split_grown(plans, now),
            AgentEvent::Halved(region, keys) => self.cut(region, keys, now),
            AgentEvent::Swept(sweep, keys) => self.swept(sweep, keys, now),
            AgentEvent::Ended(call, result) => self.ended(call, result, now),
            AgentEvent::Chore(call, answer) => self.collected(call, answer, now),
            AgentEvent::TransactionsEnded(region) => self.transactions_ended(region),
            AgentEvent::Changed(region) => self.reports.nudge(region),
            AgentEvent::Stranger(stranger) => self.meet(&stranger),
            AgentEvent::Stop(deadline) => self.stop(deadline, now),
        }
        self.expire(now);
        self.hand_over(now);
        self.split_what_is_due(now);
        self.ask_about_replicas(now);
        self.collect(now);
        self.pass_time(now);
        // Last: what came of the others goes along.
        self.tell(now);
        std::mem::take(&mut self.effects)
    }

    /// When time has to pass next: always later than the last step.
    pub fn due(&self) -> Instant {
        let leaving = self.leaving.as_ref().map(LeaderDrain::due);
        let looks = [self.splits.due(), self.replicas.due(), self.reports.due(&self.options)];
        looks.into_iter().chain([self.collecting.due()]).chain(leaving).min().unwrap_or_default()
    }

    /// What became of splits since the start.
    pub fn split_counts(&self) -> SplitCounts {
        self.splits.counts
    }
}
