//! The primitive faults and administrative actions, and their execution.

use quorate_consensus::multi_raft;
use quorate_proto::wire::placement::RemoveStoreRequest;
use quorate_proto::{NodeId, RegionId, StoreId};

use super::World;
use super::leaver::removal;
use super::spoiler::Spoiler;
use crate::sim::agenda::MS;
use crate::sim::chance::LinkLane;
use crate::sim::messages::{PdRequest, SimEvent};
use crate::sim::store::joining;

/// A fault or an administrative action. Times are in nanoseconds.
#[derive(Debug, Clone)]
pub(crate) enum Deed {
    /// A process loses power and starts again after `down`.
    Kill { node: NodeId, down: u64 },
    /// A store begins a graceful shutdown.
    Stop { node: NodeId },
    /// A stopping store exits, whether or not it has drained, and restarts after `down`.
    End { node: NodeId, down: u64 },
    /// A process is paused.
    Pause { node: NodeId, pause: u64 },
    /// A link is cut in one direction.
    Cut { from: NodeId, to: NodeId },
    /// All links to and from a process are cut.
    CutOff { node: NodeId },
    /// All links to a process are cut.
    Deafen { node: NodeId },
    /// A link is healed in one direction.
    Join { from: NodeId, to: NodeId },
    /// All links to and from a process are healed.
    Rejoin { node: NodeId },
    /// All links are healed.
    Mend,
    /// A timed attack on the vote promise.
    Strike(Box<Strike>),
    /// A replacement for a lost store joins.
    JoinStore,
    /// Waits until `until` for a partly staged snapshot, then kills its receiver or sender or
    /// breaks their connection.
    Ambush { until: u64 },
    /// A process asks to become a member of placement.
    JoinMember { data_id: u64 },
    /// An administrator declares a lost store dead.
    Bury { store: StoreId },
    /// An administrator's periodic check on stores and placement members.
    Tend,
    /// The group's leader is asked to transfer leadership.
    HandOver { group: RegionId, to: NodeId },
    /// Waits for a critical step and injects a fault during it.
    Spoil(Spoiler),
    /// A delayed, possibly outdated merge order arrives.
    OrderLate { source: RegionId },
}

/// A fault sequence that tests the vote promise across a restart.
///
/// `candidate` is partitioned from `leader` and campaigns. `others`, whose responses back the
/// leader's lease, are restarted and cut off from the leader just before the next campaign. If they
/// vote at once, a new leader is elected while the old lease is valid.
#[derive(Debug, Clone)]
pub(crate) struct Strike {
    pub(crate) group: RegionId,
    pub(crate) leader: NodeId,
    pub(crate) candidate: NodeId,
    pub(crate) others: Vec<NodeId>,
    pub(crate) since: u64,
}

/// The retry interval of a join request.
const JOIN_AGAIN: u64 = 300 * MS;
/// How long to wait for the candidate to campaign.
const STRIKE_PATIENCE: u64 = 3_000 * MS;
/// How long before its next campaign its voters are killed.
const STRIKE_AHEAD: u64 = 60 * MS;

impl World {
    /// Executes a fault now.
    pub(super) fn perform(&mut self, deed: Deed) {
        // Joins and shutdowns complete even after the fault phase.
        let goes_on = match deed {
            // Skip a store that was stopped twice and has already restarted.
            Deed::End { node, .. } => self.store(node).is_none_or(|store| store.is_stopping),
            _ => matches!(deed, Deed::JoinStore | Deed::JoinMember { .. } | Deed::Tend),
        };
        if !self.cx.net.bad && !goes_on {
            return;
        }
        match deed {
            Deed::Kill { node, down } | Deed::End { node, down } => self.kill(node, down),
            Deed::Stop { node } => {
                let process = self.processes.get_mut(&node).filter(|process| process.up.is_some());
                if let Some(process) = process {
                    self.cx.note(format_args!("{node} is told to stop"));
                    process.with_store(&mut self.cx, |store, host| store.stop(host));
                }
            }
            Deed::Pause { node, pause } => {
                self.cx.note(format_args!("{node} is paused for {} ms", pause / MS));
                let until = self.cx.now() + pause;
                if let Some(process) = self.processes.get_mut(&node) {
                    process.paused_until = process.paused_until.max(until);
                }
            }
            Deed::Cut { from, to } => {
                self.cx.note(format_args!("nothing gets from {from} to {to}"));
                self.cx.net.cut(from, to);
            }
            Deed::CutOff { node } => self.isolate(node),
            Deed::Deafen { node } => {
                self.cx.note(format_args!("nothing gets to {node}"));
                for other in self.nodes() {
                    self.cx.net.cut(other, node);
                }
            }
            Deed::Join { from, to } => {
                self.cx.note(format_args!("what {from} sends to {to} gets there again"));
                self.cx.join(from, to);
            }
            Deed::Rejoin { node } => {
                self.cx.note(format_args!("{node} is reached again"));
                for other in self.nodes() {
                    self.cx.join(node, other);
                    self.cx.join(other, node);
                }
            }
            Deed::Strike(strike) => self.strike(*strike),
            Deed::Ambush { until } => self.ambush(until),
            Deed::Spoil(spoiler) => self.lie_in_wait(spoiler),
            Deed::OrderLate { source } => self.order_late(source),
            Deed::JoinStore => {
                if let Some(data_id) = self.joining {
                    self.ask_placement(&PdRequest::Join(joining(StoreId(0), data_id, 1)));
                    self.plan(JOIN_AGAIN, Deed::JoinStore);
                }
            }
            Deed::JoinMember { data_id } => self.ask_to_be_a_member(data_id),
            Deed::Tend => self.tend(),
            Deed::Bury { store } => {
                let request = RemoveStoreRequest { dead: true, ..removal(store) };
                self.ask_placement(&PdRequest::RemoveStore(request));
            }
            Deed::Mend => {
                self.cx.note(format_args!("all links are up"));
                self.cx.mend();
            }
            Deed::HandOver { group, to } => {
                if let Some(leader) = self.leader_of(group)
                    && let Some(process) = self.processes.get_mut(&leader)
                {
                    self.cx.note(format_args!("{leader} is told to hand {group} to {to}"));
                    process.mail(multi_raft::RaftEvent::TransferLeader { group, to }, &mut self.cx);
                }
            }
        }
    }

    fn strike(&mut self, strike: Strike) {
        let now = self.cx.now();
        let (before, last) = self.cx.campaigns.of(strike.group, strike.candidate);
        // The gap before the first campaign is not representative, so assume the default.
        let period = if before >= strike.since { last - before } else { 600 * MS };
        if last < strike.since || now < last + period.saturating_sub(STRIKE_AHEAD) {
            if now < strike.since + STRIKE_PATIENCE {
                self.plan(10 * MS, Deed::Strike(Box::new(strike)));
            } else {
                self.perform(Deed::Mend);
            }
            return;
        }
        for node in strike.others {
            let down = self.draw((MS, 20 * MS));
            self.perform(Deed::Kill { node, down });
            self.perform(Deed::Cut { from: strike.leader, to: node });
            self.perform(Deed::Cut { from: node, to: strike.leader });
        }
        self.plan(1_000 * MS, Deed::Mend);
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        self.cx.note(format_args!("{node} is cut off"));
        for other in self.nodes() {
            self.cx.net.cut(node, other);
            self.cx.net.cut(other, node);
        }
    }

    /// Schedules a fault.
    pub(super) fn plan(&mut self, after: u64, deed: Deed) {
        self.cx.after(after, SimEvent::Deed(deed));
    }

    /// Kills a process; it starts again after `down`.
    pub(super) fn kill(&mut self, node: NodeId, down: u64) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        if process.up.is_some() {
            // The operating system closes its connections.
            let stream = process.store().map(|store| store.end_of_stream());
            process.crash(&mut self.cx);
            if let Some((to, body)) = stream {
                self.cx.send(node, to, LinkLane::Services, body);
            }
            self.cx.after(down, SimEvent::Start(node));
            self.hang_up_on(node);
        }
    }

    /// Breaks the snapshot streams that other processes have with a dead process.
    pub(super) fn hang_up_on(&mut self, gone: NodeId) {
        for process in self.processes.values() {
            let Some(up) = &process.up else { continue };
            for call in up.sending.calls_to(gone).chain(up.receiving.calls_from(gone)) {
                self.cx.hang_up(call, &[process.id]);
            }
        }
    }

    /// All processes.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.processes.keys().copied().collect()
    }

    /// Returns a running process that believes it leads the group.
    pub(super) fn leader_of(&self, group: RegionId) -> Option<NodeId> {
        let now = self.cx.now();
        let leads = |process: &&super::Process| {
            let Some(up) = process.up.as_ref().filter(|_| process.paused_until <= now) else {
                return false;
            };
            up.role.view(group).is_some_and(|view| view.is_leader())
        };
        self.processes.values().find(leads).map(|process| process.id)
    }
}
