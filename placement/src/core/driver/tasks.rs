//! The leader's background tasks: taking over after an election, raising the timestamp ceiling (the
//! replicated upper bound of all issued timestamps), bootstrapping the first regions, scheduling,
//! persisting the region map, changing the placement group's members, advancing the GC safe
//! points, and enforcing quotas.
//!
//! To add a task, write a function and list it in [`TASKS`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_consensus::time::Instant;
use quorate_proto::tikv_checksum::crc64;
use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement_state::BeginEra;
use quorate_proto::{RegionId, StoreId};

use super::gc::advance_safe_points;
use super::stalls::StallDetector;
use super::{
    DriverEffect, ExitReason, LeaderContext, LocalMember, PlacementDriver, RaftOutcome, Session,
};
use crate::core::cluster::tree::SavedRegion;
use crate::core::leader::ids::{IdRange, LOST_IDS};
use crate::core::leader::oracle::{ClockReading, TimestampOracle};
use crate::core::leader::{EVENT_SCAN_INTERVAL, Leader, PlacementGroupStep};
use crate::core::replicated::command::{
    Command, CommandOutcome, MAX_IDS, MAX_SAVED_REGIONS, MemberJoinRequest, PlacementMember,
};
use crate::core::replicated::state::ClusterState;

/// A periodic task. It returns the time until its next run, and does not run while one of its
/// proposals is in flight.
type Task = fn(&mut LeaderContext<'_>) -> Duration;

/// All tasks, in the order in which they run.
const TASKS: [Task; TASK_COUNT] = [
    raise_ceiling,
    skip_lost_ids,
    bootstrap_regions,
    plan,
    replicate,
    save_routes,
    register_own_address,
    change_group,
    advance_safe_points,
    judge_quotas,
    send_quotas,
];
pub(super) const TASK_COUNT: usize = 11;

/// Interval of the tasks for operators, the timestamp ceiling and bootstrap.
const SCHEDULE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which plans (operators and lifecycle records) and events are proposed.
const REPLICATE_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the leader checks the placement group.
const GROUP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for a leader transfer to take effect.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after a failed proposal.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of orders (operator steps addressed to a store) per message. The rest go in later
/// messages.
pub(super) const MAX_ORDERS: usize = 64;

/// A background proposal in flight.
#[derive(Debug)]
pub(super) struct PendingProposal {
    pub(super) proposal: LeaderProposal,
    /// The index in [`TASKS`] of the task that waits for this proposal.
    pub(super) task: Option<usize>,
    pub(super) since: Instant,
}

/// The purpose of a background proposal.
#[derive(Debug)]
pub(super) enum LeaderProposal {
    /// Initializes the cluster.
    Cluster,
    /// Waits until the entries of earlier terms are applied.
    Barrier,
    /// Raises the cluster version to the floor.
    Floor,
    /// Sets the first timestamp ceiling of this term.
    FirstCeiling,
    /// Raises the timestamp ceiling.
    Ceiling,
    /// Skips the ids that a lost history may have used.
    SkipIds,
    FirstRegions,
    Routes(Vec<SavedRegion>),
    /// Saves operators, lifecycle records and events, or completes the removal of a store.
    Plans,
    /// Marks a store as active after its first report.
    Active(StoreId),
    /// Offers a node a seat in the placement group, or withdraws the offer.
    Seat,
    /// Raises the safe points.
    SafePoints,
    /// Records the verdicts of quotas.
    Quotas,
    /// Records this member's new address.
    OwnAddress,
    /// Changes the placement group's members. The string describes the change.
    Members(String),
}

impl PlacementDriver {
    /// Runs the tasks that are due, if this member is the leader.
    pub(super) fn run_leader_tasks(&mut self, state: &ClusterState, at: ClockReading) {
        if self.work.term.is_none() {
            return;
        }
        self.detect_log_stall(at.now);
        if self.session.is_none() {
            return self.take_over(state, at);
        }
        for (number, task) in TASKS.iter().enumerate() {
            let is_due = |session: &Session| at.now >= session.task_due_at[number];
            let has_pending_proposal =
                self.work.pending.values().any(|pending| pending.task == Some(number));
            if has_pending_proposal || !self.session.as_ref().is_some_and(is_due) {
                continue;
            }
            let mut side_effect_id = None;
            let Some(mut ctx) = self.leader_context(state, at, Duration::ZERO, &mut side_effect_id)
            else {
                return;
            };
            ctx.task = Some(number);
            let next = at.now + task(&mut ctx);
            if let Some(session) = &mut self.session {
                session.task_due_at[number] = next;
            }
        }
    }

    /// Proposes the first entries of a term: the cluster's initialization and the raise to the
    /// floor if needed, and then the first timestamp ceiling.
    fn take_over(&mut self, state: &ClusterState, at: ClockReading) {
        if !self.work.pending.is_empty() || at.now < self.work.backoff_until {
            return;
        }
        let options = &self.local.options;
        let (proposal, command) = match state.cluster() {
            None => {
                let command = Command::Initialize {
                    cluster_id: options.cluster_id,
                    members: self.local.members(state).cloned().collect(),
                    initial_stores: options.initial_stores,
                    replicas: options.replicas,
                    version: options.version,
                };
                (LeaderProposal::Cluster, command)
            }
            Some(cluster) if cluster.version < FLOOR_VERSION => {
                return self.raise_to_floor(cluster, state, at.now);
            }
            Some(_) => {
                let known = state.counters().time_ceiling_ms;
                let Some(wall_ms) = self.clock.start_term(known, at) else { return };
                let ceiling_ms = TimestampOracle::first_ceiling(known, wall_ms);
                let era = self.local.new_era(known.max(wall_ms), ceiling_ms);
                (LeaderProposal::FirstCeiling, Command::BeginEra(era))
            }
        };
        self.work.propose_takeover(proposal, command.encode(), at.now);
    }

    /// Handles the result of a background proposal.
    pub(super) fn handle_proposal_result(
        &mut self,
        number: u64,
        outcome: RaftOutcome,
        state: &ClusterState,
        at: ClockReading,
    ) {
        // Ignore proposals from an earlier term.
        let Some(PendingProposal { proposal, task, .. }) = self.work.pending.remove(&number) else {
            return;
        };
        self.detect_log_stall(at.now);
        let result = match outcome {
            RaftOutcome::Applied(response) => Ok(response),
            RaftOutcome::Refused(refusal) => Err(refusal.to_string()),
            RaftOutcome::ReadAt => Err("Raft returned a read result for a proposal".to_owned()),
        };
        match (&proposal, &result) {
            (
                LeaderProposal::FirstCeiling,
                Ok(CommandOutcome::Time { previous_ms, ceiling_ms }),
            ) => {
                let at = self.clock.read(at);
                let oracle = TimestampOracle::new(*previous_ms, *ceiling_ms, at);
                return self.start_session(oracle, state, at);
            }
            (LeaderProposal::Cluster, Ok(CommandOutcome::Initialized(cluster_id))) => {
                let initial_stores = self.local.options.initial_stores;
                tracing::info!(cluster_id, initial_stores, "cluster initialized");
            }
            (LeaderProposal::Barrier, Ok(_)) => self.work.has_applied_own_entry = true,
            (LeaderProposal::Floor, Ok(CommandOutcome::Done)) => {
                tracing::info!(version = FLOOR_VERSION, "raised cluster_version to the floor");
            }
            (
                LeaderProposal::Cluster
                | LeaderProposal::Barrier
                | LeaderProposal::Floor
                | LeaderProposal::FirstCeiling,
                _,
            ) => {
                self.work.backoff_until = at.now + RETRY_BACKOFF;
            }
            (_, Ok(_)) => {}
            (_, Err(reason)) => {
                tracing::debug!(?proposal, reason, "a proposal of the leader failed");
                if let (Some(session), Some(task)) = (&mut self.session, task) {
                    session.task_due_at[task] = at.now + RETRY_BACKOFF;
                }
            }
        }
        let mut side_effect_id = None;
        if let Some(mut ctx) = self.leader_context(state, at, Duration::ZERO, &mut side_effect_id) {
            ctx.on_proposal_result(proposal, result);
        }
    }

    fn start_session(
        &mut self,
        mut oracle: TimestampOracle,
        state: &ClusterState,
        at: ClockReading,
    ) {
        let Some(term) = self.work.term else { return };
        tracing::info!(%term, member = %self.local.me.name, "became placement leader");
        let now = at.now;
        let mut leader = Leader::new(term, state, now);
        leader.catch_up(oracle.clock_ms(at), now);
        self.session = Some(Session {
            leader,
            oracle: Arc::new(Mutex::new(oracle)),
            ids: IdRange::default(),
            streams: Default::default(),
            stall_detector: StallDetector::default(),
            stalled: Default::default(),
            task_due_at: [now; TASK_COUNT],
            leader_transfer: None,
        });
        self.work
            .effects
            .extend([DriverEffect::LeadershipChanged(Some(term)), DriverEffect::WakeCalls]);
    }
}

impl LeaderContext<'_> {
    fn on_proposal_result(
        &mut self,
        proposal: LeaderProposal,
        result: Result<CommandOutcome, String>,
    ) {
        match (proposal, result) {
            (LeaderProposal::Ceiling, Ok(CommandOutcome::Time { ceiling_ms, .. })) => {
                self.oracle.lock().set_ceiling(ceiling_ms);
                self.work.effects.push(DriverEffect::WakeCalls);
            }
            (LeaderProposal::Routes(regions), Err(_)) => self.leader.mark_unsaved(&regions),
            (LeaderProposal::Plans, Err(_)) => self.leader.on_proposal_failed(),
            (LeaderProposal::Plans, Ok(CommandOutcome::Refused(reason))) => {
                tracing::warn!(reason, "state machine refused a store state change");
            }
            (LeaderProposal::Active(store), Ok(_)) => tracing::info!(%store, "store is up"),
            (LeaderProposal::OwnAddress, Ok(CommandOutcome::MemberJoined(_))) => {
                tracing::info!(address = self.local.me.address, "recorded this member's address");
            }
            (LeaderProposal::OwnAddress, Ok(CommandOutcome::MemberRefused(refusal))) => {
                let exit_reason = ExitReason::WrongAddress(refusal.to_string());
                self.work.effects.push(DriverEffect::Exit(exit_reason));
            }
            (LeaderProposal::Members(what), Ok(CommandOutcome::Refused(why)) | Err(why)) => {
                self.leader.on_placement_step_refused(&what, &why, self.at.now);
            }
            (LeaderProposal::Members(what), Ok(_)) => tracing::info!(what, "placement's members changed"),
            (
                LeaderProposal::Cluster
                | LeaderProposal::Barrier
                | LeaderProposal::Floor
                | LeaderProposal::FirstCeiling
                | LeaderProposal::Ceiling
                | LeaderProposal::SkipIds
                | LeaderProposal::FirstRegions
                | LeaderProposal::Routes(_)
                | LeaderProposal::Plans
                // The store's next report triggers a retry.
                | LeaderProposal::Active(_)
                | LeaderProposal::Seat
                | LeaderProposal::SafePoints
                | LeaderProposal::Quotas
                | LeaderProposal::OwnAddress,
                _,
            ) => {}
        }
    }

    /// Returns whether the first regions can be created and do not exist yet.
    pub(super) fn needs_bootstrap(&self) -> bool {
        self.state.initial_regions().is_none() && self.state.missing_stores() == 0
    }

    /// Proposes to mark a store as active after its first report.
    pub(super) fn activate(&mut self, store: StoreId) {
        self.propose(LeaderProposal::Active(store), &Command::ActivateStore(store));
    }

    /// Returns the operator steps that are due for a store, and marks them as sent.
    pub(super) fn take_due_orders(&mut self, store: StoreId) -> wire::StoreOrders {
        // No step may be sent that rules which were applied since the last tick forbid.
        self.leader.apply_settings(self.state);
        let orders = self.leader.orders_for(store, MAX_ORDERS, self.at.now);
        for order in &orders {
            let (region, reason): (RegionId, _) = (order.region, &order.reason);
            tracing::debug!(%store, %region, step = ?order.step, reason, "sending order");
        }
        wire::StoreOrders {
            orders: orders.into_iter().map(Into::into).collect(),
            cluster_version: Some(self.leader.common_version(self.state, self.at.now)),
            ..wire::StoreOrders::default()
        }
    }
}

impl LocalMember {
    /// Returns the command that starts an era of timestamps at `start_ms`, and raises the ceiling
    /// to at least `ceiling_ms`.
    pub(super) fn new_era(&self, start_ms: u64, ceiling_ms: u64) -> BeginEra {
        // The id for a new cluster is drawn at each start of the process, so two copies of a data
        // directory choose independent tags.
        let tag = crc64(&[&self.options.cluster_id.to_be_bytes(), &start_ms.to_be_bytes()]) as u32;
        BeginEra { tag, start_ms, ceiling_ms, ..BeginEra::default() }
    }
}

fn raise_ceiling(ctx: &mut LeaderContext<'_>) -> Duration {
    let now_ms = ctx.clock_ms();
    ctx.leader.catch_up(now_ms, ctx.at.now);
    let next_ceiling = ctx.oracle.lock().next_ceiling(ctx.at);
    if let Some(ceiling_ms) = next_ceiling {
        ctx.propose(LeaderProposal::Ceiling, &Command::ExtendTime { ceiling_ms });
    }
    SCHEDULE_INTERVAL
}

/// Skips the ids that a lost history may have used. A store that reports an id which was never
/// reserved proves that the replicated state comes from an older copy.
fn skip_lost_ids(ctx: &mut LeaderContext<'_>) -> Duration {
    let last_id = ctx.state.counters().last_id;
    let reported = ctx.leader.highest_reported_id();
    if reported > last_id {
        ctx.leader.raise_id_floor(reported + LOST_IDS);
    }
    if let Some(count @ 1..) = ctx.leader.id_floor().checked_sub(last_id) {
        *ctx.ids = IdRange::default();
        ctx.propose(LeaderProposal::SkipIds, &Command::AllocateIds { count: count.min(MAX_IDS) });
    }
    SCHEDULE_INTERVAL
}

/// Creates the first regions once enough stores have joined.
fn bootstrap_regions(ctx: &mut LeaderContext<'_>) -> Duration {
    if ctx.needs_bootstrap() {
        ctx.propose(LeaderProposal::FirstRegions, &Command::Bootstrap);
    }
    SCHEDULE_INTERVAL
}

/// Advances scheduling, and sends the resulting operator steps to the connected stores.
fn plan(ctx: &mut LeaderContext<'_>) -> Duration {
    for store in ctx.leader.tick(ctx.state, ctx.at.now) {
        if ctx.streams.contains_key(&store) {
            let orders = ctx.take_due_orders(store);
            if !orders.orders.is_empty() {
                ctx.work.effects.push(DriverEffect::Push(store, orders));
            }
        }
    }
    // Each step of a running operator waits for this task twice, so run it with every tick.
    let is_busy = ctx.leader.operators().iter().next().is_some() || ctx.leader.has_steps_left();
    if is_busy { Duration::ZERO } else { SCHEDULE_INTERVAL }
}

/// Proposes new operators, lifecycle records and events.
fn replicate(ctx: &mut LeaderContext<'_>) -> Duration {
    for command in ctx.leader.to_propose(ctx.state, ctx.at.now) {
        ctx.propose(LeaderProposal::Plans, &command);
    }
    REPLICATE_INTERVAL
}

/// Persists the changed entries of the region map for the next leader.
fn save_routes(ctx: &mut LeaderContext<'_>) -> Duration {
    let regions = ctx.leader.to_save(MAX_SAVED_REGIONS);
    if !regions.is_empty() {
        let command = Command::SaveRegions(regions.clone());
        ctx.propose(LeaderProposal::Routes(regions), &command);
    }
    ctx.local.options.save_interval
}

/// Proposes the verdicts of quotas that have changed.
fn judge_quotas(ctx: &mut LeaderContext<'_>) -> Duration {
    let put = ctx.leader.changed_verdicts(ctx.state);
    if !put.is_empty() {
        let (if_revision, at_ms) = (ctx.state.quotas().revision, ctx.clock_ms());
        let update = wire::QuotaUpdate { put, remove: Vec::new(), if_revision, at_ms };
        ctx.propose(LeaderProposal::Quotas, &Command::UpdateQuotas(update));
    }
    EVENT_SCAN_INTERVAL
}

/// Sends changed quotas to the stores. One that misses them gets them with its next heartbeat.
fn send_quotas(ctx: &mut LeaderContext<'_>) -> Duration {
    if ctx.leader.follow_quotas(ctx.state, ctx.at.now) {
        for store in ctx.streams.keys() {
            let quotas = Some(ctx.state.quotas().clone());
            let orders = wire::StoreOrders { quotas, ..wire::StoreOrders::default() };
            ctx.work.effects.push(DriverEffect::Push(*store, orders));
        }
    }
    SCHEDULE_INTERVAL
}

/// Records this member's new address if it differs from the replicated one. A member normally
/// registers it by asking the other members at startup, but there may have been no leader to ask.
fn register_own_address(ctx: &mut LeaderContext<'_>) -> Duration {
    let (me, data_id) = (&ctx.local.me, ctx.local.data_id);
    let known = ctx.state.members().get(&me.id);
    if known.is_some_and(|known| known.address != me.address) {
        let PlacementMember { id, name, address, .. } = me.clone();
        let cluster_id = ctx.state.cluster().map_or(0, |cluster| cluster.id);
        let request = MemberJoinRequest { cluster_id, id: Some(id), name, address, data_id };
        ctx.propose(LeaderProposal::OwnAddress, &Command::JoinMember(request));
    }
    GROUP_CHECK_INTERVAL
}

/// Assigns seats to nodes, and advances the placement group's membership change.
fn change_group(ctx: &mut LeaderContext<'_>) -> Duration {
    let (raft_progress, now) = (ctx.raft_progress(), ctx.at.now);
    *ctx.stalled = ctx.stall_detector.update(&raft_progress, now);
    if let Some(what) = ctx.leader_transfer.take() {
        ctx.leader.on_placement_step_refused(&what, "the target did not take over", now);
    }
    if let Some(command) = ctx.leader.plan_seats(ctx.state, &raft_progress, now) {
        ctx.propose(LeaderProposal::Seat, &command);
    }
    let step = ctx.leader.advance_placement_group(ctx.state, &raft_progress, now);
    match step.or_else(|| ctx.leader.evict_placement_leader(ctx.state, &raft_progress)) {
        None => {}
        Some(PlacementGroupStep::Transfer { to, why }) => {
            tracing::info!(to = to.0, %why, "transferring placement leadership");
            ctx.work.effects.push(DriverEffect::TransferLeader(to));
            *ctx.leader_transfer = Some(format!("transfer leadership to placement-{}", to.0));
            return TRANSFER_TIMEOUT;
        }
        Some(PlacementGroupStep::Change { members, command, what }) => {
            let members =
                members.iter().map(|(id, role)| PlacementMember::peer(*id, *role)).collect();
            let (proposal, task) = (LeaderProposal::Members(what), ctx.task);
            let number = ctx.work.register_proposal(PendingProposal { proposal, task, since: now });
            ctx.work.effects.push(DriverEffect::ChangeMembers(number, members, command.encode()));
        }
    }
    GROUP_CHECK_INTERVAL
}
