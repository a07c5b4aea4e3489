//! The leader's background tasks: taking over after an election, raising the timestamp ceiling,
//! bootstrapping the first regions, scheduling, saving routes, changing the placement group's
//! members, and advancing the GC safe points.
//!
//! To add a task, write a function and list it in [`DUTIES`].

use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement as wire;
use quorate_proto::{RegionId, StoreId};

use super::collect::collect_old_versions;
use super::stalls::Stalls;
use super::{DriverEffect, Leading, MemberEnding, Moment, PlacementDriver, RaftOutcome, Session};
use crate::core::command::{
    Command, CommandOutcome, JoiningMember, MAX_SAVED_REGIONS, PlacementMember, SavedRegion,
};
use crate::core::ids::IdRange;
use crate::core::leader::{Leader, OwnStep};
use crate::core::oracle::Oracle;
use crate::core::state::ClusterState;

/// A periodic task. It returns the time until its next run, and does not run while one of its
/// proposals is in flight.
type Duty = fn(&mut Leading<'_>) -> Duration;

/// All tasks, in the order in which they run.
const DUTIES: [Duty; COUNT] = [
    keep_time,
    make_first_regions,
    plan,
    replicate,
    save_routes,
    tell_own_address,
    change_group,
    collect_old_versions,
];
pub(super) const COUNT: usize = 8;

/// Interval of the tasks for operators, the timestamp ceiling and bootstrap.
const BEAT: Duration = Duration::from_millis(50);
/// Interval at which plans and events are proposed.
const REPLICATE: Duration = Duration::from_millis(20);
/// Interval at which the leader checks the placement group.
const LOOK: Duration = Duration::from_millis(200);
/// Time allowed for a leader transfer to take effect.
const TRANSFER: Duration = Duration::from_secs(2);
/// Backoff after a failed proposal.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of orders per message. The rest go in later messages.
pub(super) const ORDERS: usize = 64;

/// A background proposal in flight.
#[derive(Debug)]
pub(super) struct PendingProposal {
    pub(super) proposal: LeaderProposal,
    /// The index of the task that waits for it.
    pub(super) duty: Option<usize>,
    pub(super) since: Instant,
}

/// The purpose of a background proposal.
#[derive(Debug)]
pub(super) enum LeaderProposal {
    /// Initializes the cluster.
    Cluster,
    /// Sets the first timestamp ceiling of this term.
    FirstCeiling,
    /// Raises the timestamp ceiling.
    Ceiling,
    FirstRegions,
    Routes(Vec<SavedRegion>),
    Plans,
    Active(StoreId),
    /// Raises the safe points.
    SafePoints,
    /// Records this member's new address.
    OwnAddress,
    /// Changes the placement group's members, as described.
    Members(String),
}

impl PlacementDriver {
    /// Runs the tasks that are due, if this member is the leader.
    pub(super) fn lead(&mut self, state: &ClusterState, at: Moment) {
        if self.work.term.is_none() {
            return;
        }
        self.look_at_log(at.now);
        if self.session.is_none() {
            return self.take_over(state, at);
        }
        for (number, duty) in DUTIES.iter().enumerate() {
            let is_due = |session: &Session| at.now >= session.due[number];
            let waits = self.work.pending.values().any(|pending| pending.duty == Some(number));
            if waits || !self.session.as_ref().is_some_and(is_due) {
                continue;
            }
            let mut begun = None;
            let Some(mut led) = self.leading(state, at, Duration::ZERO, &mut begun) else { return };
            led.duty = Some(number);
            let next = at.now + duty(&mut led);
            if let Some(session) = &mut self.session {
                session.due[number] = next;
            }
        }
    }

    /// Proposes the first entries of a term: the cluster's initialization if needed, and then the
    /// first timestamp ceiling.
    fn take_over(&mut self, state: &ClusterState, at: Moment) {
        if !self.work.pending.is_empty() || at.now < self.work.rests_until {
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
            Some(_) => {
                let known = state.counters().time_ceiling_ms;
                let ceiling_ms = Oracle::first_ceiling(known, at.wall_ms);
                (LeaderProposal::FirstCeiling, Command::ExtendTime { ceiling_ms })
            }
        };
        let number = self.work.begin(PendingProposal { proposal, duty: None, since: at.now });
        self.work.effects.push(DriverEffect::Propose(number, command.encode()));
    }

    /// Handles the result of a background proposal.
    pub(super) fn ended(
        &mut self,
        number: u64,
        ended: RaftOutcome,
        state: &ClusterState,
        at: Moment,
    ) {
        // Ignore proposals from an earlier term.
        let Some(PendingProposal { proposal, duty, .. }) = self.work.pending.remove(&number) else {
            return;
        };
        self.look_at_log(at.now);
        let result = match ended {
            RaftOutcome::Applied(answer) => Ok(answer),
            RaftOutcome::Refused(refusal) => Err(refusal.to_string()),
            RaftOutcome::ReadAt => Err("the proposal completed as a read".to_owned()),
        };
        match (&proposal, &result) {
            (
                LeaderProposal::FirstCeiling,
                Ok(CommandOutcome::Time { previous_ms, ceiling_ms }),
            ) => {
                let oracle = Oracle::new(*previous_ms, *ceiling_ms, at);
                return self.begin(oracle, state, at.now);
            }
            (LeaderProposal::Cluster, Ok(CommandOutcome::Initialized(cluster_id))) => {
                let initial_stores = self.local.options.initial_stores;
                tracing::info!(cluster_id, initial_stores, "cluster initialized");
            }
            (LeaderProposal::Cluster | LeaderProposal::FirstCeiling, _) => {
                self.work.rests_until = at.now + PAUSE;
            }
            (_, Ok(_)) => {}
            (_, Err(reason)) => {
                tracing::debug!(?proposal, reason, "a proposal of the leader failed");
                if let (Some(session), Some(duty)) = (&mut self.session, duty) {
                    session.due[duty] = at.now + PAUSE;
                }
            }
        }
        let mut begun = None;
        if let Some(mut led) = self.leading(state, at, Duration::ZERO, &mut begun) {
            led.proposed(proposal, result);
        }
    }

    fn begin(&mut self, oracle: Oracle, state: &ClusterState, now: Instant) {
        let Some(term) = self.work.term else { return };
        tracing::info!(%term, member = %self.local.me.name, "became placement leader");
        self.session = Some(Session {
            leader: Leader::new(term, state, now),
            oracle,
            ids: IdRange::default(),
            streams: Default::default(),
            stalls: Stalls::default(),
            stalled: Default::default(),
            due: [now; COUNT],
            transferring: None,
        });
        self.work.effects.extend([DriverEffect::Leads(Some(term)), DriverEffect::News]);
    }
}

impl Leading<'_> {
    fn proposed(&mut self, proposal: LeaderProposal, result: Result<CommandOutcome, String>) {
        match (proposal, result) {
            (LeaderProposal::Ceiling, Ok(CommandOutcome::Time { ceiling_ms, .. })) => {
                self.oracle.raised(ceiling_ms);
                self.work.effects.push(DriverEffect::News);
            }
            (LeaderProposal::Routes(regions), Err(_)) => self.leader.not_saved(&regions),
            (LeaderProposal::Plans, Err(_)) => self.leader.not_proposed(),
            (LeaderProposal::Plans, Ok(CommandOutcome::Refused(reason))) => {
                tracing::warn!(reason, "state machine refused a store state change");
            }
            (LeaderProposal::Active(store), Ok(_)) => tracing::info!(%store, "store is up"),
            (LeaderProposal::OwnAddress, Ok(CommandOutcome::MemberJoined(_))) => {
                tracing::info!(address = self.local.me.address, "moved to its new address");
            }
            (LeaderProposal::OwnAddress, Ok(CommandOutcome::MemberRefused(refusal))) => {
                let ending = MemberEnding::Misplaced(refusal.to_string());
                self.work.effects.push(DriverEffect::End(ending));
            }
            (LeaderProposal::Members(what), Ok(CommandOutcome::Refused(why)) | Err(why)) => {
                self.leader.own_refused(&what, &why, self.at.now);
            }
            (LeaderProposal::Members(what), Ok(_)) => tracing::info!(what, "placement's members changed"),
            (
                LeaderProposal::Cluster
                | LeaderProposal::FirstCeiling
                | LeaderProposal::Ceiling
                | LeaderProposal::FirstRegions
                | LeaderProposal::Routes(_)
                | LeaderProposal::Plans
                // The store's next report triggers a retry.
                | LeaderProposal::Active(_)
                | LeaderProposal::SafePoints
                | LeaderProposal::OwnAddress,
                _,
            ) => {}
        }
    }

    /// Returns whether the first regions can be created and do not exist yet.
    pub(super) fn lacks_regions(&self) -> bool {
        self.state.initial_regions().is_none() && self.state.missing_stores() == 0
    }

    /// Proposes to mark a store as active after its first report.
    pub(super) fn activate(&mut self, store: StoreId) {
        self.propose(LeaderProposal::Active(store), &Command::ActivateStore(store));
    }

    /// Returns the orders that are due for a store, and marks them as sent.
    pub(super) fn orders(&mut self, store: StoreId) -> wire::StoreOrders {
        let orders = self.leader.orders_for(store, ORDERS, self.at.now);
        for order in &orders {
            let (region, reason): (RegionId, _) = (order.region, &order.reason);
            tracing::debug!(%store, %region, step = ?order.step, reason, "sending order");
        }
        wire::StoreOrders {
            orders: orders.into_iter().map(Into::into).collect(),
            cluster_version: self.leader.common_version(self.state, self.at.now),
            ..wire::StoreOrders::default()
        }
    }
}

fn keep_time(led: &mut Leading<'_>) -> Duration {
    if let Some(ceiling_ms) = led.oracle.wants(led.at) {
        led.propose(LeaderProposal::Ceiling, &Command::ExtendTime { ceiling_ms });
    }
    BEAT
}

/// Creates the first regions once enough stores have joined.
fn make_first_regions(led: &mut Leading<'_>) -> Duration {
    if led.lacks_regions() {
        led.propose(LeaderProposal::FirstRegions, &Command::Bootstrap);
    }
    BEAT
}

fn plan(led: &mut Leading<'_>) -> Duration {
    led.leader.listens(led.at.now);
    for store in led.leader.tick(led.state, led.at.now) {
        if led.streams.contains_key(&store) {
            let orders = led.orders(store);
            if !orders.orders.is_empty() {
                led.work.effects.push(DriverEffect::Push(store, orders));
            }
        }
    }
    BEAT
}

/// Proposes new plans and events.
fn replicate(led: &mut Leading<'_>) -> Duration {
    for command in led.leader.to_propose(led.state, led.at.now) {
        led.propose(LeaderProposal::Plans, &command);
    }
    REPLICATE
}

/// Persists changed routes for the next leader.
fn save_routes(led: &mut Leading<'_>) -> Duration {
    let regions = led.leader.to_save(MAX_SAVED_REGIONS);
    if !regions.is_empty() {
        let command = Command::SaveRegions(regions.clone());
        led.propose(LeaderProposal::Routes(regions), &command);
    }
    led.local.options.save_every
}

/// Records this member's new address if it moved while it had no other member to ask.
fn tell_own_address(led: &mut Leading<'_>) -> Duration {
    let (me, data_id) = (&led.local.me, led.local.data_id);
    let known = led.state.members().get(&me.id);
    if data_id != 0 && known.is_some_and(|known| known.address != me.address) {
        let PlacementMember { id, name, address, .. } = me.clone();
        let cluster_id = led.state.cluster().map_or(0, |cluster| cluster.id);
        let joining = JoiningMember { cluster_id, id: Some(id), name, address, data_id };
        led.propose(LeaderProposal::OwnAddress, &Command::JoinMember(joining));
    }
    LOOK
}

/// Advances the placement group's membership change.
fn change_group(led: &mut Leading<'_>) -> Duration {
    let (standing, now) = (led.standing(), led.at.now);
    *led.stalled = led.stalls.look(&standing, now);
    if let Some(what) = led.transferring.take() {
        led.leader.own_refused(&what, "the target did not take over", now);
    }
    match led.leader.advance_own(led.state, &standing, now) {
        None => {}
        Some(OwnStep::Transfer { to, why }) => {
            tracing::info!(to = to.0, %why, "transferring placement leadership");
            led.work.effects.push(DriverEffect::TransferLeader(to));
            *led.transferring = Some(format!("transfer leadership to placement-{}", to.0));
            return TRANSFER;
        }
        Some(OwnStep::Change { members, command, what }) => {
            let members =
                members.iter().map(|(id, role)| PlacementMember::peer(*id, *role)).collect();
            let (proposal, duty) = (LeaderProposal::Members(what), led.duty);
            let number = led.work.begin(PendingProposal { proposal, duty, since: now });
            led.work.effects.push(DriverEffect::ChangeMembers(number, members, command.encode()));
        }
    }
    LOOK
}
