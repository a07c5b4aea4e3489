//! What a leader does without being asked: takes over, keeps the ceiling of timestamps ahead, makes
//! the first regions, writes routes behind, plans, changes its own group, lets old versions go.
//!
//! A new duty is a function, and its name in [`DUTIES`].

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

/// Does its part, and says when its next turn is. It has none while something that it has proposed
/// is under way.
type Duty = fn(&mut Leading<'_>) -> Duration;

/// All duties, in their order.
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

/// How often time is let pass for operators and the ceiling.
const BEAT: Duration = Duration::from_millis(50);
/// How often plans and news are gathered for the log.
const REPLICATE: Duration = Duration::from_millis(20);
/// How often the leader looks at its group.
const LOOK: Duration = Duration::from_millis(200);
/// How long a transfer of leadership may take to show.
const TRANSFER: Duration = Duration::from_secs(2);
/// Pause after a proposal that failed.
const PAUSE: Duration = Duration::from_millis(100);
/// Orders in one message; more follow.
pub(super) const ORDERS: usize = 64;

/// A proposal of the leader's own, under way.
#[derive(Debug)]
pub(super) struct PendingProposal {
    pub(super) proposal: LeaderProposal,
    /// The duty that waits for it.
    pub(super) duty: Option<usize>,
    pub(super) since: Instant,
}

/// What the leader has proposed without being asked.
#[derive(Debug)]
pub(super) enum LeaderProposal {
    /// The cluster itself.
    Cluster,
    /// The ceiling from which its timestamps start.
    FirstCeiling,
    /// A higher one.
    Ceiling,
    FirstRegions,
    Routes(Vec<SavedRegion>),
    Plans,
    Active(StoreId),
    /// Higher safe points.
    SafePoints,
    /// Where this member is.
    OwnAddress,
    /// A step of its own group, in words.
    Members(String),
}

impl PlacementDriver {
    /// Time has passed for a leader, if this member is one.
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

    /// The first entries of a leader's term: the cluster, if there is none, and the ceiling from
    /// which its timestamps start.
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

    /// What became of a proposal of its own.
    pub(super) fn ended(
        &mut self,
        number: u64,
        ended: RaftOutcome,
        state: &ClusterState,
        at: Moment,
    ) {
        // One of a former term is of no use to this one.
        let Some(PendingProposal { proposal, duty, .. }) = self.work.pending.remove(&number) else {
            return;
        };
        self.look_at_log(at.now);
        let result = match ended {
            RaftOutcome::Applied(answer) => Ok(answer),
            RaftOutcome::Refused(refusal) => Err(refusal.to_string()),
            RaftOutcome::ReadAt => Err("it was taken for a read".to_owned()),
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
                tracing::info!(cluster_id, initial_stores, "the cluster has its id");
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
        tracing::info!(%term, member = %self.local.me.name, "leads placement");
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
                tracing::warn!(reason, "a store's change was refused by the state");
            }
            (LeaderProposal::Active(store), Ok(_)) => tracing::info!(%store, "is up"),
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
                // A store's next report asks again.
                | LeaderProposal::Active(_)
                | LeaderProposal::SafePoints
                | LeaderProposal::OwnAddress,
                _,
            ) => {}
        }
    }

    /// True where the first regions can be made, and are not yet.
    pub(super) fn lacks_regions(&self) -> bool {
        self.state.initial_regions().is_none() && self.state.missing_stores() == 0
    }

    /// Notes in the log that a store has reported.
    pub(super) fn activate(&mut self, store: StoreId) {
        self.propose(LeaderProposal::Active(store), &Command::ActivateStore(store));
    }

    /// Orders that are due to a store, on their way to it.
    pub(super) fn orders(&mut self, store: StoreId) -> wire::StoreOrders {
        let orders = self.leader.orders_for(store, ORDERS, self.at.now);
        for order in &orders {
            let (region, reason): (RegionId, _) = (order.region, &order.reason);
            tracing::debug!(%store, %region, step = ?order.step, reason, "ordered");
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

/// Once enough stores have joined.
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

/// Writes plans and news into the log as they come.
fn replicate(led: &mut Leading<'_>) -> Duration {
    for command in led.leader.to_propose(led.state, led.at.now) {
        led.propose(LeaderProposal::Plans, &command);
    }
    REPLICATE
}

/// For the next leader.
fn save_routes(led: &mut Leading<'_>) -> Duration {
    let regions = led.leader.to_save(MAX_SAVED_REGIONS);
    if !regions.is_empty() {
        let command = Command::SaveRegions(regions.clone());
        led.propose(LeaderProposal::Routes(regions), &command);
    }
    led.local.options.save_every
}

/// A member that was alone when it was started elsewhere had nobody to ask: it writes down where it is.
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

/// Takes placement's own group from step to step.
fn change_group(led: &mut Leading<'_>) -> Duration {
    let (standing, now) = (led.standing(), led.at.now);
    *led.stalled = led.stalls.look(&standing, now);
    if let Some(what) = led.transferring.take() {
        led.leader.own_refused(&what, "it was not taken", now);
    }
    match led.leader.advance_own(led.state, &standing, now) {
        None => {}
        Some(OwnStep::Transfer { to, why }) => {
            tracing::info!(to = to.0, %why, "hands placement's leadership over");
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
