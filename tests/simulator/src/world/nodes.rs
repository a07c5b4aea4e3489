//! A cluster of nodes grows from one to five, loses a node, shrinks to two and grows to three again,
//! under load.
//!
//! A simulated node is a store process and, if placement offers it a seat, a member process. Faults
//! hit both at once. Nothing here changes a member or a replica: placement must do that itself.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use quorate_proto::wire::placement::{
    NodeOrders, NodeReport, ReadinessRequest, RemoveStoreRequest,
};
use quorate_proto::{NodeId, Region, Role, StoreId};

use super::World;
use super::faults::Fault;
use super::store_removal::remove_store_request;
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::placement::{GROUP, MEMBER_ID_BASE, address};

const REPORT_INTERVAL: u64 = 300 * MS;
/// An operator that is stuck times out after ten minutes.
const STEP_TIMEOUT: u64 = 900_000 * MS;

/// The part of a node that supervises its member.
#[derive(Default)]
struct SimNode {
    /// The id of its member's current or next data directory; 0 for the founder's.
    data_id: u64,
    has_member: bool,
    /// The response to its last report.
    orders: Arc<OnceLock<NodeOrders>>,
}

/// The nodes, by their store process.
type SimNodes = BTreeMap<NodeId, SimNode>;

impl World {
    /// Runs the scenario in place of the fault phase.
    pub(super) fn grow_and_shrink_nodes(&mut self) {
        let founder = SimNode { has_member: true, ..SimNode::default() };
        let nodes = &mut SimNodes::from([(NodeId(1), founder)]);
        for count in [2, 3, 5] {
            self.resize(nodes, count, None);
        }
        // The node that leads placement is removed, and another one with a seat is lost.
        let leads = |(_, node): &(&NodeId, &SimNode)| self.member_of(node) == self.leader_of(GROUP);
        let leader = nodes.iter().find(leads).map(|(store, _)| *store);
        self.resize(nodes, 4, leader);
        let seated = nodes.iter().filter_map(|(store, it)| Some([*store, self.member_of(it)?]));
        let seated: Vec<[NodeId; 2]> = seated.collect();
        if self.cx.checks.violation.is_some() {
            return;
        }
        for process in self.one_of(&seated) {
            nodes.remove(&process);
            self.lose_permanently(process);
        }
        self.resize(nodes, 3, None);
        let leaving = self.one_of(&Vec::from_iter(nodes.keys().copied()));
        self.resize(nodes, 2, Some(leaving));
        self.resize(nodes, 3, None);
        if self.check_progress() {
            self.read_all_keys();
            self.converge();
        }
    }

    /// Adds nodes or removes `leaving`, first under faults, until `count` nodes have settled.
    fn resize(&mut self, nodes: &mut SimNodes, count: usize, leaving: Option<NodeId>) {
        let start = self.cx.now();
        self.cx.net.faulty = true;
        while self.cx.checks.violation.is_none() {
            if self.store_nodes().len() < count {
                self.join_a_store();
            }
            if let Some(store) = leaving.map(StoreId::from)
                && !self.leaving_stores().contains(&store)
            {
                let request =
                    RemoveStoreRequest { shrink: count == 2, ..remove_store_request(store) };
                self.ask_placement(&PdRequest::RemoveStore(request));
            }
            if count == 2 {
                self.give_up_lost_nodes();
            }
            self.supervise(nodes);
            self.run_for(REPORT_INTERVAL);
            let elapsed = self.cx.now() - start;
            if elapsed < self.cx.settings.fault_phase {
                self.disrupt_a_node(nodes);
            } else if self.cx.net.faulty {
                self.heal();
            } else {
                let problem = self.node_problem(nodes, count).or_else(|| self.unready_node(nodes));
                let Some(problem) = problem else { return };
                if elapsed > STEP_TIMEOUT {
                    self.cx.checks.fail(|| format!("{count} nodes did not settle: {problem}"));
                }
            }
        }
    }

    /// Declares the lost nodes dead. Until then they could return, so three nodes do not shrink.
    fn give_up_lost_nodes(&mut self) {
        let known = self.placement_state().into_iter().flat_map(|state| state.nodes().keys());
        let lifecycle = &self.cx.checks.lifecycle;
        let lost =
            known.filter(|it| lifecycle.is_lost((**it).into()) && !lifecycle.is_fenced(**it));
        for store in lost.copied().collect::<Vec<_>>() {
            let request = RemoveStoreRequest { dead: true, ..remove_store_request(store) };
            self.ask_placement(&PdRequest::RemoveStore(request));
        }
    }

    /// Probes the nodes, and returns why one is not ready. No fault may leave one so for good.
    fn unready_node(&mut self, nodes: &SimNodes) -> Option<String> {
        let mut verdicts = Vec::new();
        for store in nodes.keys() {
            let request =
                ReadinessRequest { store_id: store.0, settled_ms: 2_000, ..Default::default() };
            let verdict = Arc::new(OnceLock::new());
            self.ask_placement(&PdRequest::Readiness(request, Arc::clone(&verdict)));
            verdicts.push((store, verdict));
        }
        self.run_for(REPORT_INTERVAL);
        verdicts.iter().find_map(|(store, verdict)| {
            let reason = verdict.get().map_or("no response", |it| it.reason.as_str());
            (!reason.is_empty()).then(|| format!("{store} is not ready: {reason}"))
        })
    }

    fn member_of(&self, node: &SimNode) -> Option<NodeId> {
        let joined = self.cx.joined_members.iter().find(|(_, data_id)| **data_id == node.data_id);
        let founder = (node.data_id == 0).then_some(NodeId(MEMBER_ID_BASE + 1));
        joined.map(|(member, _)| *member).or(founder)
    }

    /// Lets each running node follow its last orders and report again.
    fn supervise(&mut self, nodes: &mut SimNodes) {
        for store in self.store_nodes() {
            let has_ended = |member| !self.processes.contains_key(&member);
            if nodes.get(&store).is_none_or(|node| self.member_of(node).is_some_and(has_ended)) {
                nodes.insert(store, SimNode { data_id: self.next_data_id(), ..SimNode::default() });
            }
        }
        nodes.retain(|store, node| {
            let orders = std::mem::take(&mut node.orders).get().cloned().unwrap_or_default();
            if orders.removed || !self.processes.contains_key(store) {
                self.member_of(node).into_iter().chain([*store]).for_each(|it| self.remove(it));
                return false;
            }
            if self.store(*store).is_none() {
                return true;
            }
            if orders.run_member && !node.has_member {
                node.has_member = true;
                self.candidates.insert(node.data_id);
                self.request_membership(node.data_id);
            }
            let address = address(self.member_of(node).unwrap_or_default(), node.data_id);
            let report = NodeReport { store_id: store.0, address, has_member: node.has_member };
            self.ask_placement(&PdRequest::ReportNode(report, Arc::clone(&node.orders)));
            true
        });
    }

    /// Sometimes kills, pauses or isolates a whole node, or splits a region.
    fn disrupt_a_node(&mut self, nodes: &SimNodes) {
        let store = self.one_of(&Vec::from_iter(nodes.keys().copied()));
        let processes = Vec::from_iter(self.member_of(&nodes[&store]).into_iter().chain([store]));
        let time = self.draw((50 * MS, 2_500 * MS));
        match self.draw((0, 19)) {
            0 | 1 => processes.iter().for_each(|&node| self.kill(node, time)),
            2 => {
                processes.iter().for_each(|&node| self.perform(Fault::Pause { node, pause: time }))
            }
            3 => self.partition(&processes, (time, 2 * time)),
            4 => {
                let key = self.random_key();
                self.ask_placement(&PdRequest::Split(key));
            }
            _ => {}
        }
    }

    /// Returns how placement or a region differs from what `count` nodes should have, if one does.
    fn node_problem(&self, nodes: &SimNodes, count: usize) -> Option<String> {
        let Some(state) = self.placement_state() else { return Some("no leader".to_owned()) };
        let (voters, copies) = if count < 3 { (1, count) } else { (3, 3) };
        let is_seated = |(store, node): &(&NodeId, &SimNode)| {
            let member = self.member_of(node).and_then(|it| self.processes.get(&it)?.member());
            member.is_some_and(|member| member.state.members() == state.members())
                && state.seat_of((**store).into()).map(|seat| seat.id) == self.member_of(node)
        };
        let members = [
            state.members().len(),
            nodes.iter().filter(is_seated).count(),
            nodes.values().filter(|node| node.has_member).count(),
        ];
        if nodes.len() != count
            || members != [copies; 3]
            || self.members_with_role(Role::Voter).len() != voters
        {
            return Some(format!("placement has {:?} and {:?}", state.members(), state.nodes()));
        }
        // Of two nodes, one has all the votes.
        let may_vote = |store| count > 2 || state.seat_of(store).is_some_and(|seat| seat.votes());
        let is_replicated = |region: &Region| {
            let live = region.peers.iter().filter(|peer| nodes.contains_key(&peer.store.into()));
            live.clone().count() >= copies
                && live.filter(|it| it.role == Role::Voter && may_vote(it.store)).count() == voters
        };
        let region = self.cx.checks.regions().find(|region| !is_replicated(region))?;
        Some(format!("{} has {:?}{}", region.id, region.peers, self.last_decision(region.id)))
    }
}
