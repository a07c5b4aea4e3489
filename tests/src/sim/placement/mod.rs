//! A simulated placement member: the production driver and state machine, with their effects
//! executed in virtual time.
//!
//! Placement's [`Mutant`]s are injected here.

mod applied;
mod asked;
mod careless;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::engine::MemoryEngine;
use quorate_consensus::multi_raft::{self, GroupMember, NewGroup, Reply};
use quorate_consensus::view::GroupView;
use quorate_placement::core::command::{self, CLUSTER_VERSION, Command, CommandOutcome};
use quorate_placement::core::driver::applied::AppliedStatus;
pub(crate) use quorate_placement::core::driver::applied::GROUP;
use quorate_placement::core::driver::{
    CallStep, DriverEffect, DriverEvent, MemberAnswer, Moment, PlacementDriver, RaftOutcome,
};
use quorate_placement::core::settings::{CLUSTER_VERSION_NAME, RETENTION};
use quorate_placement::core::state::ClusterState;
use quorate_proto::wire::placement as wire;
use quorate_proto::{LogIndex, NodeId, Role, StoreId};

use self::asked::PendingCall;
pub(crate) use self::asked::joining_member;
use crate::sim::agenda::MS;
use crate::sim::chance::{Concern, LinkLane};
use crate::sim::cx::Cx;
use crate::sim::messages::{Body, PdReply, PdRequest, SimToken};
use crate::sim::mutant::Mutant;
use crate::sim::process::role::Host;

/// The base of the members' node ids. Store ids, which placement allocates, stay below it.
pub(crate) const MEMBERS: u64 = 100_000;
/// The default MVCC retention, longer than any run.
const KEPT_MS: u64 = 3_600_000;

/// The state machine and services of a placement member.
pub(crate) struct MemberRole {
    engine: MemoryEngine,
    pub(crate) state: ClusterState,
    applied: AppliedStatus,
    pub(crate) view: Arc<GroupView>,
    pub(crate) driver: PlacementDriver,
    /// The waiter for each outstanding token.
    waiting: BTreeMap<u64, PlacementWaiter>,
    /// Requests that resume after a delay or on the next state change.
    asking: BTreeMap<u64, PendingCall>,
    next: u64,
    /// The offset of the wall clock from the monotonic clock, in milliseconds.
    wall_offset: u64,
    /// The Raft group, held back until this member's membership is confirmed.
    outside: Option<Box<NewGroup>>,
    /// For a mutant: stores that have ever reported being empty.
    once_empty: BTreeSet<StoreId>,
}

enum PlacementWaiter {
    /// The driver's own proposal with this number.
    Own(u64),
    Call(PendingCall),
}

/// Returns the initial placement members.
pub(crate) fn founders(count: u64) -> Vec<GroupMember> {
    (MEMBERS + 1..=MEMBERS + count)
        .map(|id| command::PlacementMember::peer(NodeId(id), Role::Voter))
        .collect()
}

/// Returns a member's address.
fn address(member: NodeId, data_id: u64) -> String {
    match member.0 > MEMBERS {
        true => format!("m{}:1", member.0 - MEMBERS),
        false => format!("p{data_id}:1"),
    }
}

/// The member of placement at that address.
fn member_at(address: &str, cx: &Cx) -> Option<NodeId> {
    let of = |node: &&NodeId| self::address(**node, data_id(**node, cx)) == address;
    cx.members.iter().find(of).copied()
}

fn data_id(node: NodeId, cx: &Cx) -> u64 {
    cx.grown.get(&node).copied().unwrap_or_default()
}

impl MemberRole {
    fn at(&self, host: &Host<'_>) -> Moment {
        Moment { now: host.now, wall_ms: self.wall_offset + host.now.0 / MS }
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn token(&mut self, waiting: PlacementWaiter) -> SimToken {
        let number = self.number();
        self.waiting.insert(number, waiting);
        SimToken(number)
    }

    fn propose(&mut self, command: bytes::Bytes, waiting: PlacementWaiter, host: &mut Host<'_>) {
        host.propose(GROUP, command, self.token(waiting), false);
    }

    /// Steps the driver with an event and executes its effects.
    pub(crate) fn happened(&mut self, event: DriverEvent, host: &mut Host<'_>) {
        let effects = self.driver.step(event, &self.state, self.at(host));
        self.carry_out(effects, host);
    }

    /// Runs periodic work, every 50 ms.
    pub(crate) fn duty(&mut self, host: &mut Host<'_>) {
        self.happened(DriverEvent::Tick(Vec::new()), host);
        if !self.driver.leads() {
            return;
        }
        // Propose this run's cluster settings until they are applied.
        let down_ms = host.cx.settings.down_ms;
        if down_ms > 0 && self.state.settings().number("store.down_ms") != down_ms {
            let settings = Command::ChangeSettings(host.cx.settings.of_cluster());
            self.propose(settings.encode(), PlacementWaiter::Own(0), host);
        }
        let retention_ms = match host.cx.settings.retention_ms {
            0 => KEPT_MS,
            retention_ms => retention_ms,
        };
        let version = self.state.cluster().map(|cluster| cluster.version);
        if version == Some(CLUSTER_VERSION) {
            if self.state.settings().number(RETENTION) != retention_ms {
                self.set(RETENTION, retention_ms, host);
            }
        } else if version.is_some() && (1..=host.cx.now()).contains(&host.cx.settings.raise_at) {
            self.set(CLUSTER_VERSION_NAME, CLUSTER_VERSION.into(), host);
        }
        self.let_go_carelessly(host);
    }

    fn set(&mut self, name: &str, value: u64, host: &mut Host<'_>) {
        let change = vec![(name.to_owned(), value.to_string())];
        self.propose(Command::ChangeSettings(change).encode(), PlacementWaiter::Own(0), host);
    }

    fn carry_out(&mut self, effects: Vec<DriverEffect>, host: &mut Host<'_>) {
        let node = host.node;
        for effect in effects {
            match effect {
                DriverEffect::Propose(number, command) => {
                    let command = careless::proposal(command, host.cx);
                    self.look_at_proposal(command.clone(), host);
                    self.propose(command, PlacementWaiter::Own(number), host);
                }
                DriverEffect::ChangeMembers(number, members, command) => {
                    host.cx.note(format_args!("{node} wants {members:?}"));
                    let (group, token) = (GROUP, self.token(PlacementWaiter::Own(number)));
                    host.mail.push(multi_raft::RaftEvent::ChangeMembers {
                        group,
                        members,
                        command,
                        token,
                    });
                }
                DriverEffect::RenewLease => {
                    host.mail.push(multi_raft::RaftEvent::RenewLease { group: GROUP })
                }
                DriverEffect::TransferLeader(to) => {
                    host.cx.note(format_args!("{node} hands placement to {to}"));
                    host.mail.push(multi_raft::RaftEvent::TransferLeader { group: GROUP, to });
                }
                DriverEffect::Push(store, orders) => {
                    self.respond(NodeId::from(store), 0, PdReply::Orders(orders), host);
                }
                DriverEffect::Leads(term) => {
                    host.cx.note(format_args!("{node} leads placement: {term:?}"))
                }
                DriverEffect::News => {
                    let waits = self.asking.iter().filter(|(_, asking)| asking.waits);
                    for number in waits.map(|(number, _)| *number).collect::<Vec<u64>>() {
                        let asking = self.asking.remove(&number);
                        asking.into_iter().for_each(|asking| self.go_on(asking, host));
                    }
                }
                DriverEffect::Ask(call, address, request) => {
                    let Some(to) = member_at(&address, host.cx) else { continue };
                    host.cx.note(format_args!("{node} asks {to} whether it is a member"));
                    let id = Some(NodeId(request.member_id));
                    let joining = joining_member(id, request.cluster_id, request.data_id);
                    let ask = Box::new(PdRequest::JoinMember(joining));
                    host.cx.send(node, to, LinkLane::Services, Body::Ask { call, ask });
                }
                DriverEffect::Enter(certainty) => {
                    host.cx.note(format_args!("{node} takes part: {certainty:?}"));
                    let create = |group| host.mail.push(multi_raft::RaftEvent::Create(group));
                    self.outside.take().into_iter().for_each(create);
                }
                DriverEffect::End(ending) => {
                    if !host.cx.checks.lives.is_retired(node) {
                        host.cx.checks.fail(|| {
                            format!("{node} is still a member, but was ordered to exit: {ending:?}")
                        });
                    }
                    host.end();
                }
            }
        }
    }

    /// Schedules the next step of a request after a short random delay.
    fn go_on(&mut self, asking: PendingCall, host: &mut Host<'_>) {
        let services = Concern::Services(host.node);
        let slow = host.cx.chance(services, 0.05);
        let after = host.cx.within(services, (0, if slow { 20 * MS } else { MS / 20 }));
        self.go_on_after(after, false, asking, host);
    }

    fn go_on_after(
        &mut self,
        after: u64,
        waits: bool,
        mut asking: PendingCall,
        host: &mut Host<'_>,
    ) {
        asking.waits = waits;
        let number = self.number();
        self.asking.insert(number, asking);
        host.job(after, number);
    }

    fn respond(&self, to: NodeId, call: u64, told: PdReply, host: &mut Host<'_>) {
        if let PdReply::Orders(wire::StoreOrders { orders, .. }) = &told {
            for wire::Order { reason, step, .. } in orders {
                host.cx.note(format_args!("placement orders {to}: {step:?}: {reason}"));
            }
        }
        host.cx.send(host.node, to, LinkLane::Services, Body::Told { call, told });
    }

    /// Handles an incoming request.
    pub(crate) fn asked(
        &mut self,
        from: NodeId,
        call: u64,
        mut ask: PdRequest,
        host: &mut Host<'_>,
    ) {
        if let PdRequest::EndOfStream(store, stream) = ask {
            return self.happened(DriverEvent::Disconnected(store, stream), host);
        }
        self.mishear(&mut ask, host.cx);
        match PendingCall::new(from, call, ask, host) {
            Ok(asking) => self.go_on(asking, host),
            Err(refusal) => self.respond(from, call, PdReply::Refused(refusal), host),
        }
    }

    /// Runs the next step of a request.
    pub(crate) fn job(&mut self, job: u64, host: &mut Host<'_>) {
        let Some(mut asking) = self.asking.remove(&job) else { return };
        let at = self.at(host);
        let step = asking.call.step(&mut self.driver, &self.state, at);
        let effects = self.driver.effects();
        match step {
            CallStep::Again => self.go_on(asking, host),
            CallStep::ReadIndex if host.cx.is(Mutant::UnprovenPlacement) => {
                asking.call.ended(RaftOutcome::ReadAt);
                self.go_on(asking, host);
            }
            CallStep::ReadIndex => {
                let token = self.token(PlacementWaiter::Call(asking));
                host.mail.push(multi_raft::RaftEvent::Read { group: GROUP, token });
            }
            CallStep::Propose(command) => {
                self.propose(command, PlacementWaiter::Call(asking), host)
            }
            CallStep::Wait(pause) => self.go_on_after(pause.as_nanos() as u64, true, asking, host),
            CallStep::End(result) => {
                let told = result.unwrap_or_else(|refusal| asking.refused(refusal, host.cx));
                self.respond(asking.from, asking.number, told, host);
            }
        }
        // Effects run after the request's own step, because they may wake other requests.
        self.carry_out(effects, host);
    }

    fn ended(&mut self, waiting: PlacementWaiter, ended: RaftOutcome, host: &mut Host<'_>) {
        let ended = match ended {
            RaftOutcome::Applied(CommandOutcome::Time { .. })
                if host.cx.is(Mutant::TimestampsByClock) =>
            {
                RaftOutcome::Applied(CommandOutcome::Time {
                    previous_ms: 0,
                    ceiling_ms: u64::MAX >> 20,
                })
            }
            ended => ended,
        };
        match waiting {
            PlacementWaiter::Own(number) => self.happened(DriverEvent::Ended(number, ended), host),
            PlacementWaiter::Call(mut asking) => {
                asking.call.ended(ended);
                self.go_on(asking, host);
            }
        }
    }

    /// Handles Raft's reply to a proposal or ReadIndex request.
    pub(crate) fn reply(&mut self, token: SimToken, reply: Reply, host: &mut Host<'_>) {
        let Some(waiting) = self.waiting.remove(&token.0) else {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} replied to {token:?} twice"));
            return;
        };
        self.ended(waiting, reply.into(), host);
    }

    /// Handles another member's response to a membership check.
    pub(crate) fn told(&mut self, call: u64, told: PdReply, host: &mut Host<'_>) {
        let told = match told {
            PdReply::MemberJoined { .. } => MemberAnswer::Yes(LogIndex(0)),
            PdReply::Refused(refusal) => MemberAnswer::No(self.misread(refusal, host.cx)),
            // The simulator sends this on behalf of a process that is down.
            PdReply::NotLeader(_) => MemberAnswer::Silence("nobody listens".to_owned()),
            PdReply::Joined { .. }
            | PdReply::Orders(_)
            | PdReply::Ids(_)
            | PdReply::Timestamp(_)
            | PdReply::Deadlock(_)
            | PdReply::Region(_)
            | PdReply::Done => return,
        };
        let node = host.node;
        host.cx.note(format_args!("{node} is told: {told:?}"));
        self.happened(DriverEvent::Told(call, told), host);
    }
}
