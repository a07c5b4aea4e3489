//! A simulated placement member: the production `PlacementDriver` and state machine, with their
//! effects executed in virtual time.
//!
//! Placement's [`Mutant`]s (deliberate bugs that the checks must detect) are injected here.

mod applied;
pub(crate) mod clocks;
mod mutants;
mod requests;
mod safe_steps;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::api::{self, NewGroup, Reply};
use quorate_consensus::members::GroupMember;
use quorate_consensus::view::GroupView;
use quorate_engine::MemoryEngine;
use quorate_placement::core::driver::applied::AppliedStatus;
pub(crate) use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::driver::{
    CallStep, DriverEffect, DriverEvent, MemberResponse, PlacementDriver, RaftOutcome,
};
use quorate_placement::core::replicated::command::{self, Command, CommandOutcome};
use quorate_placement::core::replicated::settings::{
    CLUSTER_VERSION_NAME, PAUSED, RETENTION, SPLIT_AFTER, SPLIT_LOAD,
};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_placement::core::scheduling::checker::Checker;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::placement as wire;
use quorate_proto::{LogIndex, NodeId, PeerId, Role, StoreId};

use self::requests::PendingCall;
pub(crate) use self::requests::joining_member;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest, SimToken};
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::{LinkLane, StreamId};

/// The base of the members' node ids. Store ids, which placement allocates, stay below it.
pub(crate) const MEMBER_ID_BASE: u64 = 100_000;
/// The default MVCC retention, longer than any run.
const DEFAULT_RETENTION_MS: u64 = 3_600_000;

/// The state machine and services of a placement member.
pub(crate) struct MemberRole {
    engine: MemoryEngine,
    pub(crate) state: ClusterState,
    applied: AppliedStatus,
    pub(crate) view: Arc<GroupView>,
    pub(crate) driver: PlacementDriver,
    /// The waiter for each outstanding proposal or ReadIndex request, by token.
    waiting: BTreeMap<u64, PlacementWaiter>,
    /// Requests that resume after a delay or on the next state change.
    pending: BTreeMap<u64, PendingCall>,
    /// The last number given to a token or a pending request.
    last_number: u64,
    /// The offset of the wall clock from the monotonic clock, in milliseconds.
    wall_offset: u64,
    /// The Raft group, held back until this member's membership is confirmed.
    deferred_group: Option<Box<NewGroup>>,
    /// Stores that have ever reported being empty. Used by a mutant that removes stores too early.
    ever_reported_empty: BTreeSet<StoreId>,
    /// The voters that a mutant does not replace again.
    replaced_voters: BTreeSet<PeerId>,
}

enum PlacementWaiter {
    /// The driver's own proposal with this number.
    Own(u64),
    Call(PendingCall),
}

/// Returns the initial placement members.
pub(crate) fn initial_members(count: u64) -> Vec<GroupMember> {
    (MEMBER_ID_BASE + 1..=MEMBER_ID_BASE + count)
        .map(|id| command::PlacementMember::peer(NodeId(id), Role::Voter))
        .collect()
}

/// Returns a member's first address.
pub(crate) fn address(member: NodeId, data_id: u64) -> String {
    match member.0 > MEMBER_ID_BASE {
        true => format!("m{}:1", member.0 - MEMBER_ID_BASE),
        false => format!("p{data_id}:1"),
    }
}

/// Returns a member's current address.
pub(crate) fn member_address(member: NodeId, cx: &SimContext) -> String {
    cx.moved_to(member).unwrap_or_else(|| address(member, data_id(member, cx)))
}

/// Returns the placement member with this address.
fn member_at(address: &str, cx: &SimContext) -> Option<NodeId> {
    let has_address = |node: &&NodeId| member_address(**node, cx) == address;
    cx.members.iter().find(has_address).copied()
}

fn data_id(node: NodeId, cx: &SimContext) -> u64 {
    cx.joined_members.get(&node).copied().unwrap_or_default()
}

impl MemberRole {
    pub(crate) fn applied_index(&self) -> LogIndex {
        self.applied.index
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn new_token(&mut self, waiting: PlacementWaiter) -> SimToken {
        let number = self.next_number();
        self.waiting.insert(number, waiting);
        SimToken(number)
    }

    fn propose(&mut self, command: bytes::Bytes, waiting: PlacementWaiter, host: &mut Host<'_>) {
        host.propose(GROUP, command, self.new_token(waiting), false);
    }

    /// Steps the driver with an event and executes its effects.
    pub(crate) fn step_driver(&mut self, event: DriverEvent, host: &mut Host<'_>) {
        let effects = self.driver.step(event, &self.state, self.read_clocks(host));
        self.execute(effects, host);
    }

    /// Runs periodic work, every 50 ms.
    pub(crate) fn tick(&mut self, host: &mut Host<'_>) {
        self.check_time(host);
        self.step_driver(DriverEvent::Tick(Vec::new()), host);
        if !self.driver.is_leader() {
            return;
        }
        let version = self.state.cluster().map_or(0, |cluster| cluster.version);
        if version < FLOOR_VERSION {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} serves at cluster version {version}"));
        }
        // Propose this run's cluster settings until they are applied.
        let down_ms = host.cx.settings.down_ms;
        if down_ms > 0 && self.state.settings().store_down_ms() != down_ms {
            let settings = Command::ChangeSettings(host.cx.settings.cluster_settings());
            self.propose(settings.encode(), PlacementWaiter::Own(0), host);
        }
        if !host.cx.settings.schedulers_run
            && self.state.settings().schedule_paused().is_empty()
            && let Some(leader) = self.driver.leader_state()
        {
            let mut names = Checker::ALL.map(Checker::name).to_vec();
            names.extend(leader.schedulers().list().iter().map(|scheduler| scheduler.name));
            self.set(PAUSED, names.join(","), host);
        }
        let retention_ms = match host.cx.settings.retention_ms {
            0 => DEFAULT_RETENTION_MS,
            retention_ms => retention_ms,
        };
        if version == KNOWN_VERSION {
            if self.state.settings().gc_retention_ms() != retention_ms {
                self.set(RETENTION, retention_ms, host);
            }
            if host.cx.settings.load_splits {
                if self.state.settings().hot_split_load() != 5 {
                    self.set(SPLIT_LOAD, 5, host);
                }
                if self.state.settings().hot_split_after_ms() != 1_000 {
                    self.set(SPLIT_AFTER, 1_000, host);
                }
            }
            // The clients are far fewer than those that the default is meant for.
            if host.cx.settings.busy_keys.is_some()
                && host.cx.settings.overload.is_none()
                && self.state.settings().hot_split_load() != 20
            {
                self.set(SPLIT_LOAD, 20, host);
            }
        } else if (1..=host.cx.now()).contains(&host.cx.settings.raise_at) {
            self.set(CLUSTER_VERSION_NAME, KNOWN_VERSION, host);
        }
        self.remove_stores_early(host);
    }

    fn set(&mut self, name: &str, value: impl ToString, host: &mut Host<'_>) {
        let change = vec![(name.to_owned(), value.to_string())];
        self.propose(Command::ChangeSettings(change).encode(), PlacementWaiter::Own(0), host);
    }

    fn execute(&mut self, effects: Vec<DriverEffect>, host: &mut Host<'_>) {
        let node = host.node;
        for effect in effects {
            match effect {
                DriverEffect::Propose(number, command) => {
                    let command = self.mutate_proposal(command, host.cx);
                    self.observe_proposal(command.clone(), host);
                    self.propose(command, PlacementWaiter::Own(number), host);
                }
                DriverEffect::ChangeMembers(number, members, command) => {
                    host.cx.note(format_args!("{node} proposes the members {members:?}"));
                    let (group, token) = (GROUP, self.new_token(PlacementWaiter::Own(number)));
                    host.raft_events.push(api::RaftEvent::ChangeMembers {
                        group,
                        members,
                        command,
                        token,
                    });
                }
                DriverEffect::RenewLease => {
                    host.raft_events.push(api::RaftEvent::RenewLease { group: GROUP })
                }
                DriverEffect::TransferLeader(to) => {
                    host.cx.note(format_args!("{node} transfers placement leadership to {to}"));
                    host.raft_events.push(api::RaftEvent::TransferLeader { group: GROUP, to });
                }
                DriverEffect::Push(store, orders) => {
                    self.respond(NodeId::from(store), 0, PdReply::Orders(orders), host);
                }
                DriverEffect::LeadershipChanged(term) => {
                    host.cx.note(format_args!("{node} leads placement: {term:?}"))
                }
                DriverEffect::WakeCalls => {
                    let waits =
                        self.pending.iter().filter(|(_, pending)| pending.awaits_state_change);
                    for number in waits.map(|(number, _)| *number).collect::<Vec<u64>>() {
                        let pending = self.pending.remove(&number);
                        pending.into_iter().for_each(|pending| self.resume(pending, host));
                    }
                }
                DriverEffect::CheckMembership(call, address, request) => {
                    let Some(to) = member_at(&address, host.cx) else { continue };
                    host.cx.note(format_args!("{node} asks {to} whether it is a member"));
                    let req = Box::new(PdRequest::JoinMember(*request));
                    host.cx.send(
                        node,
                        to,
                        LinkLane::Services,
                        Body::PdRequest { call, request: req },
                    );
                }
                DriverEffect::ReadClocks(round, members) => {
                    self.request_clocks(round, &members, host)
                }
                DriverEffect::MembershipConfirmed(membership_status) => {
                    host.cx.note(format_args!(
                        "{node} has its membership confirmed: {membership_status:?}"
                    ));
                    let create = |group| host.raft_events.push(api::RaftEvent::Create(group));
                    self.deferred_group.take().into_iter().for_each(create);
                }
                DriverEffect::Exit(reason) => {
                    if !host.cx.checks.lifecycle.is_retired(node) {
                        host.cx.checks.fail(|| {
                            format!("{node} is still a member, but was ordered to exit: {reason:?}")
                        });
                    }
                    host.end();
                }
            }
        }
    }

    /// Schedules the next step of a request after a short random delay.
    fn resume(&mut self, pending: PendingCall, host: &mut Host<'_>) {
        let services = StreamId::Services(host.node);
        let slow = host.cx.random_bool(services, 0.05);
        let after = host.cx.random_in(services, (0, if slow { 20 * MS } else { MS / 20 }));
        self.resume_after(after, false, pending, host);
    }

    fn resume_after(
        &mut self,
        after: u64,
        waits: bool,
        mut pending: PendingCall,
        host: &mut Host<'_>,
    ) {
        pending.awaits_state_change = waits;
        let number = self.next_number();
        self.pending.insert(number, pending);
        host.schedule_job(after, number);
    }

    fn respond(&self, to: NodeId, call: u64, mut pd_reply: PdReply, host: &mut Host<'_>) {
        if let PdReply::Orders(orders) = &mut pd_reply {
            self.mutate_orders(orders);
            for order @ wire::Order { reason, step, .. } in &orders.orders {
                self.check_order(order, host.cx);
                host.cx.note(format_args!("placement orders {to}: {step:?}: {reason}"));
            }
        }
        host.cx.send(host.node, to, LinkLane::Services, Body::PdResponse { call, reply: pd_reply });
    }

    /// Handles an incoming request.
    pub(crate) fn on_request(
        &mut self,
        from: NodeId,
        call: u64,
        mut request: PdRequest,
        host: &mut Host<'_>,
    ) {
        if let PdRequest::EndOfStream(store, stream) = request {
            return self.step_driver(DriverEvent::Disconnected(store, stream), host);
        }
        self.mutate_report(&mut request, host.cx);
        match PendingCall::new(from, call, request, host) {
            Ok(pending) => self.resume(pending, host),
            Err(refusal) => self.respond(from, call, PdReply::Refused(refusal), host),
        }
    }

    /// Runs the next step of a request.
    pub(crate) fn run_job(&mut self, job: u64, host: &mut Host<'_>) {
        let Some(mut pending) = self.pending.remove(&job) else { return };
        let at = self.read_clocks(host);
        let step = pending.call.step(&mut self.driver, &self.state, at);
        let effects = self.driver.take_effects();
        match step {
            CallStep::Again => self.resume(pending, host),
            CallStep::ReadIndex if host.cx.has_mutant(Mutant::PlacementSkipsReadIndex) => {
                pending.call.on_raft_outcome(RaftOutcome::ReadAt);
                self.resume(pending, host);
            }
            CallStep::ReadIndex => {
                let token = self.new_token(PlacementWaiter::Call(pending));
                host.raft_events.push(api::RaftEvent::Read { group: GROUP, token });
            }
            CallStep::Propose(command) => {
                self.propose(command, PlacementWaiter::Call(pending), host)
            }
            CallStep::Wait(pause) => {
                self.resume_after(pause.as_nanos() as u64, true, pending, host)
            }
            CallStep::Done(result) => {
                let pd_reply =
                    result.unwrap_or_else(|refusal| pending.refusal_reply(refusal, host.cx));
                self.respond(pending.from, pending.number, pd_reply, host);
            }
        }
        // Effects run after the request's own step, because they may wake other requests.
        self.execute(effects, host);
    }

    /// Passes the outcome of a proposal or ReadIndex request to its waiter.
    fn notify_waiter(&mut self, waiting: PlacementWaiter, ended: RaftOutcome, host: &mut Host<'_>) {
        let ended = match ended {
            RaftOutcome::Applied(CommandOutcome::Time { .. })
                if host.cx.has_mutant(Mutant::TimestampsBeyondCeiling) =>
            {
                RaftOutcome::Applied(CommandOutcome::Time {
                    previous_ms: 0,
                    ceiling_ms: u64::MAX >> 20,
                })
            }
            ended => ended,
        };
        match waiting {
            PlacementWaiter::Own(number) => {
                self.step_driver(DriverEvent::ProposalResult(number, ended), host)
            }
            PlacementWaiter::Call(mut pending) => {
                pending.call.on_raft_outcome(ended);
                self.resume(pending, host);
            }
        }
    }

    /// Handles Raft's reply to a proposal or ReadIndex request.
    pub(crate) fn on_raft_reply(&mut self, token: SimToken, reply: Reply, host: &mut Host<'_>) {
        let Some(waiting) = self.waiting.remove(&token.0) else {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} replied to {token:?} twice"));
            return;
        };
        self.notify_waiter(waiting, reply.into(), host);
    }

    /// Handles another member's response to a membership check.
    pub(crate) fn on_placement_reply(&mut self, call: u64, pd_reply: PdReply, host: &mut Host<'_>) {
        let response = match pd_reply {
            PdReply::MemberJoined { .. } => MemberResponse::Accepted(LogIndex(0)),
            PdReply::Refused(refusal) => {
                MemberResponse::Refused(self.mutate_membership_error(refusal, host.cx))
            }
            // The simulator sends this on behalf of a process that is down.
            PdReply::NotLeader(_) => MemberResponse::NoResponse("connection refused".to_owned()),
            PdReply::Joined { .. }
            | PdReply::Orders(_)
            | PdReply::Ids(_)
            | PdReply::Timestamp(..)
            | PdReply::Deadlock(_)
            | PdReply::Settings(_)
            | PdReply::Region(_)
            | PdReply::Done => return,
        };
        let node = host.node;
        host.cx.note(format_args!("{node} gets a membership response: {response:?}"));
        self.step_driver(DriverEvent::MemberResponse(call, response), host);
    }
}
