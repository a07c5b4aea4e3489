//! A simulated store: the production `RegionDirectory` (the in-memory index of local replicas),
//! `Applier` and `ReadPath`.
//!
//! This file holds its state and applies its Raft log entries. [`serving`] handles requests, and
//! [`background`] runs background work.

mod background;
mod barriers;
mod change_feed;
mod consistency;
mod damage;
mod ingesting;
mod mutants;
mod read_mutants;
mod reading;
mod serving;
mod streaming;
mod transactions;
mod versions;
mod watch;
mod write_queue;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use quorate_consensus::api::{ApplyTask, LeaderChange, NewGroup, SnapshotInstall};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{ApplyOutcome, InstallOutcome};
use quorate_engine::{Cf, Damage, Engine, EngineError, MemoryEngine, WriteBatch};
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::placement::StoreReport;
use quorate_proto::{Epoch, NodeId, PeerId, RegionId, StoreId, Tso};
use quorate_store::core::background::agent::{Agent, AgentEvent, OUTCOME_UNKNOWN};
use quorate_store::core::execution::change_feed::ChangeFeeds;
use quorate_store::core::execution::read::WatchPolls;
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::execution::txn_scheduler::TxnRuntime;
use quorate_store::core::format::keys;
use quorate_store::core::request::write_queue::WriteQueue;
use quorate_store::core::state::cluster_cache::ClusterCache;
use quorate_store::core::state::placement_time::PlacementTime;
use quorate_store::core::{Applier, ApplyResponse, ReadPath, RegionDirectory};
use quorate_store::identity::StoreIdentity;

use self::background::RequestPurpose;
pub(crate) use self::background::{store_address, store_join_request};
use self::change_feed::{FeedWait, PendingFeedRead};
pub(crate) use self::ingesting::SimIngestion;
use self::serving::{ServingJob, SimCaller, TokenWaiter};
use self::transactions::Task;
use self::write_queue::{PendingWrite, StartedWrite};
use crate::checks::{ignore_damage, region_hash};
use crate::cx::SimContext;
use crate::messages::SimToken;
use crate::mutant::Mutant;
use crate::placement::MEMBER_ID_BASE;
use crate::process::role::Host;

/// The state machine and services of a store.
pub(crate) struct StoreRole {
    pub(crate) id: StoreId,
    pub(crate) applier: Applier,
    pub(crate) directory: Arc<RegionDirectory>,
    reads: ReadPath,
    write_queue: WriteQueue<PendingWrite>,
    /// By the number of their token or task.
    started_writes: BTreeMap<u64, StartedWrite>,
    waiting: BTreeMap<u64, TokenWaiter>,
    jobs: BTreeMap<u64, ServingJob>,
    transactions: TxnRuntime<u64>,
    tasks: BTreeMap<u64, Task>,
    /// The waiting watch polls of each region.
    polls: BTreeMap<RegionId, WatchPolls<SimCaller>>,
    feeds: ChangeFeeds,
    feed_reads: BTreeMap<u64, PendingFeedRead>,
    /// The latest long poll of each feed.
    feed_waits: BTreeMap<u64, FeedWait>,
    /// Whether a graceful shutdown is in progress.
    pub(crate) is_stopping: bool,
    /// For an injected bug (`Mutant`): the previous timestamp fetched for a transaction.
    previous_timestamp: Option<Tso>,
    /// The last id that `next_number` allocated.
    last_number: u64,
    /// The last region epochs seen in this incarnation.
    epochs: BTreeMap<RegionId, Epoch>,
    /// For an injected bug (`Mutant`): regions whose joint configuration this store entered.
    joint_entered: BTreeSet<RegionId>,
    /// Drives background work, such as reports to placement, splits and GC.
    agent: Agent,
    /// The estimate of placement's clock.
    time: Arc<PlacementTime>,
    /// Changed regions that the agent has not been notified of.
    pub(crate) changed: BTreeSet<RegionId>,
    /// Maps the token of each pending proposal of `agent` to the agent's own id for it.
    proposed: BTreeMap<u64, u64>,
    identity: StoreIdentity,
    /// What the store has learned from placement, such as addresses and the cluster version.
    pub(crate) cluster_cache: ClusterCache,
    /// Whether the store has bootstrapped its first regions.
    is_bootstrapped: bool,
    incarnation: u64,
    /// The placement member that requests go to.
    placement: NodeId,
    /// The id of the current heartbeat stream. Ids increase.
    stream: u64,
    /// The placement member that the last store heartbeat was sent to.
    reports_to: NodeId,
    /// Placement requests in flight, with their send times.
    placement_requests: BTreeMap<u64, (RequestPurpose, Instant)>,
    /// Queued reports. Only one is in flight, to preserve the order of a stream.
    reports: VecDeque<StoreReport>,
    /// Corrupt ranges to delete next (`Engine::excise`). Their replicas no longer serve data.
    pending_excisions: Vec<Damage>,
}

/// Loads or creates the store's identity on `disk`.
fn identity(node: NodeId, disk: &MemoryEngine, cx: &SimContext) -> StoreIdentity {
    let data_id = cx.data_ids.get(&node).copied().unwrap_or(node.0);
    StoreIdentity::open(disk, Path::new(""), data_id).expect("cannot load the store's identity")
}

impl StoreRole {
    pub(crate) fn start(
        node: NodeId,
        incarnation: u64,
        disk: &MemoryEngine,
        cx: &mut SimContext,
    ) -> Result<(Self, Vec<NewGroup>), EngineError> {
        let id = StoreId::from(node);
        let engine = Arc::new(disk.clone());
        let identity = identity(node, disk, cx);
        let (applier, groups) = Applier::recover(engine.clone(), id)?;
        let directory = Arc::clone(applier.directory());
        let known = ClusterCache::open(engine.clone())?;
        if identity.store.0 == 0 {
            // A real store asks first. Here its join proves the same (`world::floor`).
            known.raise_version(FLOOR_VERSION)?;
        }
        if known.version() < FLOOR_VERSION {
            cx.checks.fail(|| format!("{node} starts at cluster version {}", known.version()));
        }
        directory.set_cluster_version(known.version());
        let mut epochs = BTreeMap::new();
        cx.checks.check_directory(node, &directory, &mut epochs);
        let time = Arc::new(PlacementTime::default());
        let agent = Agent::new(Arc::clone(&directory), Arc::clone(&time), background::options(cx));
        let reads = ReadPath::new(Arc::clone(&directory), engine.clone());
        let concurrency_state = Arc::clone(reads.concurrency());
        let role = Self {
            id,
            reads,
            write_queue: WriteQueue::new(write_queue::LIMITS),
            started_writes: BTreeMap::new(),
            feeds: ChangeFeeds::new(
                Arc::clone(&directory),
                engine.clone(),
                change_feed::limits(node, &cx.settings),
            ),
            feed_reads: BTreeMap::new(),
            feed_waits: BTreeMap::new(),
            transactions: TxnRuntime::new(Arc::clone(&directory), engine, concurrency_state),
            tasks: BTreeMap::new(),
            polls: BTreeMap::new(),
            previous_timestamp: None,
            is_stopping: false,
            applier,
            directory,
            waiting: BTreeMap::new(),
            jobs: BTreeMap::new(),
            // Keeps token, job and call numbers unique across incarnations.
            last_number: incarnation << 32,
            epochs,
            joint_entered: BTreeSet::new(),
            agent,
            time,
            changed: BTreeSet::new(),
            proposed: BTreeMap::new(),
            identity,
            cluster_cache: known,
            is_bootstrapped: !groups.is_empty(),
            incarnation,
            placement: NodeId(MEMBER_ID_BASE + 1),
            stream: 0,
            reports_to: NodeId(MEMBER_ID_BASE + 1),
            placement_requests: BTreeMap::new(),
            reports: VecDeque::new(),
            pending_excisions: Vec::new(),
        };
        Ok((role, groups))
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn new_token(&mut self, waiting: TokenWaiter) -> SimToken {
        let number = self.next_number();
        self.waiting.insert(number, waiting);
        SimToken(number)
    }

    pub(crate) fn apply(
        &mut self,
        tasks: Vec<ApplyTask<SimToken>>,
        host: &mut Host<'_>,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut results = Vec::new();
        let committed = self::versions::committed_keys(&tasks, host);
        let outcome = self.apply_checked(tasks, &mut results, host);
        // Record the committed MVCC versions for the checkers. If this store's data is corrupt,
        // intact replicas record them.
        if !committed.is_empty() && !self.is_damaged(host.disk) {
            self::versions::record_current(&committed, host)?;
        }
        for applied in results {
            if let Some(call) = self.proposed.remove(&applied.token.0) {
                let result = match applied.response {
                    ApplyResponse::Done | ApplyResponse::Output(_) => Ok(()),
                    ApplyResponse::Refused(refused) => Err(refused.to_string()),
                    ApplyResponse::Undetermined => Err(OUTCOME_UNKNOWN.to_owned()),
                };
                self.step_agent(AgentEvent::ProposalDone(call, result), host);
                continue;
            }
            let Some(waiting) = self.waiting.remove(&applied.token.0) else {
                let node = host.node;
                host.cx.checks.fail(|| format!("{node} replied to {:?} twice", applied.token));
                continue;
            };
            let result = |region| match applied.response {
                ApplyResponse::Done => Ok(RequestOutput::Done),
                ApplyResponse::Output(output) => output.result(),
                ApplyResponse::Refused(refused) => Err(refused.into()),
                ApplyResponse::Undetermined => Err(RequestFailure::Undetermined(region)),
            };
            match waiting {
                TokenWaiter::Transaction(task, region) => {
                    self.on_proposal_result(task, result(region).map(drop), host)
                }
                TokenWaiter::Write { caller, region } => {
                    let result = result(region);
                    self.finish_write(applied.token.0, Some(&result), host);
                    self.respond(caller, result, host);
                }
                TokenWaiter::Read(read) => match result(read.read.region()) {
                    // The read's no-op command advanced the region's clock, so retry the read.
                    Ok(_) => self.schedule(ServingJob::Next(read), host),
                    Err(failure) => self.fail(read.caller, failure, host),
                },
            }
        }
        let outcome = outcome?;
        self.end_feed_waits(host);
        for progress in &outcome.progress {
            self.check((progress.group, progress.index.0, false), host)?;
        }
        for new in &outcome.created {
            self.check((new.group, new.applied.0.0, true), host)?;
        }
        for (group, _) in &outcome.merged {
            if let Some(merged) = self.directory.merged_into(*group) {
                host.cx.checks.record_merge(&merged.region);
            }
        }
        self.check_directory(host);
        Ok(outcome)
    }

    /// Compares a replica's state with that of the others at `index`, and checks that `index` is
    /// committed. `is_new` skips the latter for a replica that a split or snapshot has just set up.
    fn check(
        &self,
        (group, index, is_new): (RegionId, u64, bool),
        host: &mut Host<'_>,
    ) -> Result<(), EngineError> {
        let local = self.directory.get(group).filter(|local| !local.view().is_quarantined());
        if let Some(region) = local.and_then(|local| local.replicated_region())
            && !host.cx.consistency.injected.contains(&(host.node, group))
            && let Some(hash) = ignore_damage(region_hash(host.disk, &region))?
        {
            host.cx.checks.state(host.node, group, index, hash);
        }
        let committed = self.directory.get(group).map(|local| local.view().committed());
        if let Some(committed) = committed.filter(|_| !is_new).filter(|it| it.0 < index) {
            let node = host.node;
            host.cx.checks.fail(|| {
                format!("{node} applied {group} up to {index}, past commit index {committed}")
            });
        }
        Ok(())
    }

    pub(crate) fn install(
        &mut self,
        install: SnapshotInstall,
        host: &mut Host<'_>,
    ) -> Result<InstallOutcome, EngineError> {
        let (group, index) = (install.group, install.index.0);
        let installed = self.applier.install(install)?;
        self.check((group, index, true), host)?;
        self.check_directory(host);
        Ok(installed)
    }

    /// Deletes the data of a destroyed replica.
    pub(crate) fn destroy(
        &mut self,
        group: RegionId,
        peer: PeerId,
        host: &mut Host<'_>,
    ) -> Result<(), EngineError> {
        let keeps_data = host.cx.has_mutant(Mutant::RemovedReplicaKeepsData)
            && self.directory.get(group).is_some_and(|hosted| hosted.peer() == peer);
        if keeps_data || !self.applier.remove_replica(group, peer)? {
            return Ok(());
        }
        host.cx.checks.record_destroyed(host.node, group, peer);
        if host.cx.has_mutant(Mutant::DestroyedWithoutTombstone) {
            let mut batch = WriteBatch::new();
            batch.delete(Cf::Meta, keys::region_state(group));
            host.disk.write_synced(batch)?;
        }
        self.check_directory(host);
        Ok(())
    }

    /// Marks a region for an immediate report if this store became its leader.
    pub(crate) fn leader_changed(&mut self, change: LeaderChange) {
        self.changed.extend(change.is_local.then_some(change.group));
    }

    /// Checks the invariants of this store's `RegionDirectory`.
    pub(crate) fn check_directory(&mut self, host: &mut Host<'_>) {
        host.cx.checks.check_directory(host.node, &self.directory, &mut self.epochs);
    }

    /// Returns the store's estimate of placement's clock, in milliseconds.
    pub(crate) fn time_ms(&self, now: Instant) -> u64 {
        self.time.at(now)
    }

    /// Returns when placement last responded.
    pub(crate) fn placement_contact(&self) -> Instant {
        self.time.last_response()
    }
}
