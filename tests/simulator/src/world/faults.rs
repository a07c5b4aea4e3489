//! The primitive faults and administrative actions, and their execution.

use quorate_consensus::api;
use quorate_proto::wire::placement::RemoveStoreRequest;
use quorate_proto::{NodeId, RegionId, StoreId};

use super::World;
use super::store_removal::remove_store_request;
use super::targeted_faults::TargetedFault;
use crate::event_queue::MS;
use crate::messages::{PdRequest, SimEvent};
use crate::random::LinkLane;
use crate::store::store_join_request;

/// A fault or an administrative action. Times are in nanoseconds.
#[derive(Debug, Clone)]
pub(crate) enum Fault {
    /// A process loses power and starts again after `down`.
    Kill { node: NodeId, down: u64 },
    /// A store begins a graceful shutdown.
    Stop { node: NodeId },
    /// A stopping store exits, whether or not it has transferred its leaders away, and restarts
    /// after `down`.
    End { node: NodeId, down: u64 },
    /// A process is paused.
    Pause { node: NodeId, pause: u64 },
    /// A link is cut in one direction.
    Cut { from: NodeId, to: NodeId },
    /// All links to and from a process are cut.
    CutOff { node: NodeId },
    /// All links to a process are cut.
    CutInbound { node: NodeId },
    /// A link is healed in one direction.
    HealLink { from: NodeId, to: NodeId },
    /// All links to and from a process are healed.
    Reconnect { node: NodeId },
    /// All links are healed.
    HealAll,
    /// Runs a [`VotePromiseAttack`], which tries to elect a leader during the old leader's lease.
    VotePromiseAttack(Box<VotePromiseAttack>),
    /// A replacement for a lost store joins.
    JoinStore,
    /// Waits until `until` for a partly received snapshot, then kills its receiver or sender,
    /// breaks their connection, or moves the leadership.
    InterruptSnapshot { until: u64 },
    /// A process asks to become a member of placement.
    JoinMember { data_id: u64 },
    /// An administrator declares a lost store dead.
    DeclareDead { store: StoreId },
    /// An administrator's periodic check on stores and placement members.
    Administer,
    /// The group's leader is asked to transfer leadership.
    TransferLeader { group: RegionId, to: NodeId },
    /// Waits for a critical step and injects a fault during it.
    Targeted(TargetedFault),
    /// `winner` has just been elected, as the successor of `former`, and suffers a fault.
    Elected { group: RegionId, winner: NodeId, former: NodeId },
    /// Starts the next change of regions or stores.
    Provoke,
    /// A delayed, possibly outdated merge command from placement arrives.
    LateMergeOrder { source: RegionId },
}

/// A fault sequence that tests the vote promise (a peer grants no vote shortly after contact with
/// its leader) across a restart.
///
/// `candidate` is partitioned from `leader` and campaigns. `others`, whose responses back the
/// leader's lease, are restarted and cut off from the leader just before the next campaign. If they
/// vote at once, a new leader is elected while the old lease is valid.
#[derive(Debug, Clone)]
pub(crate) struct VotePromiseAttack {
    pub(crate) group: RegionId,
    pub(crate) leader: NodeId,
    pub(crate) candidate: NodeId,
    pub(crate) others: Vec<NodeId>,
    pub(crate) since: u64,
}

/// The retry interval of a join request.
const JOIN_RETRY: u64 = 300 * MS;
/// How long to wait for the candidate to campaign.
const CAMPAIGN_TIMEOUT: u64 = 3_000 * MS;
/// How long before the candidate's next campaign the other voters are killed.
const KILL_LEAD_TIME: u64 = 60 * MS;

impl World {
    /// Executes a fault now.
    pub(super) fn perform(&mut self, fault: Fault) {
        // Joins and shutdowns complete even after the fault phase.
        let runs_after_fault_phase = match fault {
            // After the fault phase, do not kill a store that has already restarted, for example
            // because an earlier `End` completed its shutdown.
            Fault::End { node, .. } => self.store(node).is_none_or(|store| store.is_stopping),
            _ => matches!(fault, Fault::JoinStore | Fault::JoinMember { .. } | Fault::Administer),
        };
        if !self.cx.net.faulty && !runs_after_fault_phase {
            return;
        }
        match fault {
            Fault::Kill { node, down } | Fault::End { node, down } => self.kill(node, down),
            Fault::Stop { node } => {
                let process = self.processes.get_mut(&node).filter(|process| process.up.is_some());
                if let Some(process) = process {
                    self.cx.note(format_args!("{node} gets a stop signal"));
                    process.with_store(&mut self.cx, |store, host| store.stop(host));
                }
            }
            Fault::Pause { node, pause } => {
                self.cx.note(format_args!("{node} is paused for {} ms", pause / MS));
                let until = self.cx.now() + pause;
                if let Some(process) = self.processes.get_mut(&node) {
                    process.paused_until = process.paused_until.max(until);
                }
            }
            Fault::Cut { from, to } => {
                self.cx.note(format_args!("the link from {from} to {to} is cut"));
                self.cx.net.cut(from, to);
            }
            Fault::CutOff { node } => self.isolate(node),
            Fault::CutInbound { node } => {
                self.cx.note(format_args!("all links to {node} are cut"));
                for other in self.nodes() {
                    self.cx.net.cut(other, node);
                }
            }
            Fault::HealLink { from, to } => {
                self.cx.note(format_args!("the link from {from} to {to} is healed"));
                self.cx.heal_link(from, to);
            }
            Fault::Reconnect { node } => {
                self.cx.note(format_args!("all links of {node} are healed"));
                for other in self.nodes() {
                    self.cx.heal_link(node, other);
                    self.cx.heal_link(other, node);
                }
            }
            Fault::VotePromiseAttack(attack) => self.attack(*attack),
            Fault::InterruptSnapshot { until } => self.interrupt_snapshot(until),
            Fault::Targeted(targeted) => self.poll_targeted_fault(targeted),
            Fault::Elected { group, winner, former } => {
                self.disrupt_new_leader(group, winner, former)
            }
            Fault::LateMergeOrder { source } => self.send_late_merge_order(source),
            Fault::JoinStore => {
                if let Some(data_id) = self.joining_dir_id {
                    self.ask_placement(&PdRequest::Join(store_join_request(
                        StoreId(0),
                        data_id,
                        1,
                        &self.cx.settings,
                    )));
                    self.schedule_fault(JOIN_RETRY, Fault::JoinStore);
                }
            }
            Fault::JoinMember { data_id } => self.request_membership(data_id),
            Fault::Provoke => self.provoke(),
            Fault::Administer => self.administer(),
            Fault::DeclareDead { store } => {
                let request = RemoveStoreRequest { dead: true, ..remove_store_request(store) };
                self.ask_placement(&PdRequest::RemoveStore(request));
            }
            Fault::HealAll => {
                self.cx.note(format_args!("all links are up"));
                self.cx.heal_all();
            }
            Fault::TransferLeader { group, to } => {
                if let Some(leader) = self.leader_of(group)
                    && let Some(process) = self.processes.get_mut(&leader)
                {
                    self.cx.note(format_args!("{leader} is ordered to transfer {group} to {to}"));
                    process.post_event(api::RaftEvent::TransferLeader { group, to }, &mut self.cx);
                }
            }
        }
    }

    fn attack(&mut self, attack: VotePromiseAttack) {
        let now = self.cx.now();
        let (before, last) = self.cx.campaigns.last_two(attack.group, attack.candidate);
        // Predict the next campaign from the interval between the last two. Until the candidate has
        // campaigned twice during this attack, assume 600 ms.
        let period = if before >= attack.since { last - before } else { 600 * MS };
        if last < attack.since || now < last + period.saturating_sub(KILL_LEAD_TIME) {
            if now < attack.since + CAMPAIGN_TIMEOUT {
                self.schedule_fault(10 * MS, Fault::VotePromiseAttack(Box::new(attack)));
            } else {
                self.perform(Fault::HealAll);
            }
            return;
        }
        for node in attack.others {
            let down = self.draw((MS, 20 * MS));
            self.perform(Fault::Kill { node, down });
            self.perform(Fault::Cut { from: attack.leader, to: node });
            self.perform(Fault::Cut { from: node, to: attack.leader });
        }
        self.schedule_fault(1_000 * MS, Fault::HealAll);
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        self.cx.note(format_args!("{node} is partitioned"));
        for other in self.nodes() {
            self.cx.net.cut(node, other);
            self.cx.net.cut(other, node);
        }
    }

    pub(super) fn schedule_fault(&mut self, after: u64, fault: Fault) {
        self.cx.schedule_after(after, SimEvent::Fault(fault));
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
            self.cx.schedule_after(down, SimEvent::Start(node));
            self.break_streams_with(node);
        }
    }

    /// Breaks the snapshot streams that other processes have with a dead process.
    pub(super) fn break_streams_with(&mut self, dead_node: NodeId) {
        for process in self.processes.values() {
            let Some(up) = &process.up else { continue };
            for call in up.sending.calls_to(dead_node).chain(up.receiving.calls_from(dead_node)) {
                self.cx.break_stream(call, &[process.id]);
            }
        }
    }

    /// Returns the ids of all processes.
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
