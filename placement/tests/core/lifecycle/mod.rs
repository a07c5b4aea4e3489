//! Scenario and property tests of the membership change (lifecycle) state machine, against a model
//! of a Raft group.

mod aborted;
mod catch_up;
mod faults;
mod rules;
mod safety;
mod scenarios;
mod validation;

use std::collections::BTreeMap;

use quorate_placement::core::changes::lifecycle::{
    ConfChange, ConfStep, Group, LifecycleLimits, MemberChange, MemberChangeError, MemberIntent,
    MemberRecord, MemberState, MemberStatus, begin, cancel, step,
};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role};

use crate::support::{adds, moves};

/// A model of a Raft group that, once per second, reports its status and executes placement's
/// *order*: a configuration change or a leader transfer.
pub struct World {
    pub group: Group,
    pub records: Vec<MemberRecord>,
    pub limits: LifecycleLimits,
    pub now_ms: u64,
    /// Entries that the leader appends each second.
    pub writes: u64,
    /// Entries per second that each learner replicates. A learner that is not listed keeps up.
    pub replication_rates: BTreeMap<u64, u64>,
    /// Entries per second that each member applies. A member that is not listed keeps up.
    pub apply_rates: BTreeMap<u64, u64>,
    /// If false, orders are lost.
    pub executes_orders: bool,
    /// The texts of the events so far.
    pub events: Vec<String>,
    /// The configuration changes executed so far.
    pub changes: Vec<ConfChange>,
    /// The pending order: the result of the last lifecycle step.
    pub next: ConfStep,
    next_peer: u64,
}

pub fn member(node: u64, role: Role) -> MemberStatus {
    MemberStatus {
        node: NodeId(node),
        peer: PeerId(node * 10),
        role,
        matched: Some(LogIndex(1_000)),
        applied: Some(LogIndex(1_000)),
        snapshot_progress: None,
        queue_progress: 0,
        silent_ms: 100,
        alive: true,
        can_lead: role == Role::Voter,
        poorly_connected: false,
        is_leaving: false,
        is_misplaced: false,
        may_vote: true,
        is_avoided: false,
        leader_count: 0,
        replica_count: 0,
        domain: Vec::new(),
    }
}

pub fn group(voters: u64, target: usize) -> Group {
    Group {
        id: RegionId(7),
        conf_ver: 1,
        leader: Some(PeerId(10)),
        last_index: LogIndex(1_000),
        committed: LogIndex(1_000),
        target_voters: target,
        members: (1..=voters).map(|node| member(node, Role::Voter)).collect(),
    }
}

impl World {
    /// Creates a group with voters on nodes 1 to `voters`, led by node 1. `target` is the desired
    /// number of voters.
    pub fn new(voters: u64, target: usize) -> Self {
        Self {
            group: group(voters, target),
            records: Vec::new(),
            limits: LifecycleLimits::default(),
            now_ms: 1_000_000,
            writes: 100,
            replication_rates: BTreeMap::new(),
            apply_rates: BTreeMap::new(),
            executes_orders: true,
            events: Vec::new(),
            changes: Vec::new(),
            next: ConfStep::Nothing,
            next_peer: 500,
        }
    }

    pub fn begin(&mut self, change: &MemberChange) {
        self.try_begin(change, false, 77).unwrap();
    }

    pub fn try_begin(
        &mut self,
        change: &MemberChange,
        force: bool,
        operator: u64,
    ) -> Result<(), MemberChangeError> {
        let (group, records, limits) = (&self.group, &self.records, &self.limits);
        self.records = begin(group, records, change, force, operator, limits, self.now_ms)?;
        Ok(())
    }

    /// Aborts the operator that [`Self::begin`] started.
    pub fn cancel(&mut self) {
        self.abort(77);
    }

    pub fn abort(&mut self, operator: u64) {
        let votes = |node| self.group.votes(node);
        self.records = cancel(&self.records, votes, operator, "cancelled", self.now_ms);
    }

    pub fn add(&mut self, node: u64) {
        self.begin(&adds(node));
    }

    /// Begins moving the replica on node `from` to node `to`.
    pub fn move_replica(&mut self, from: u64, to: u64) {
        self.begin(&moves(from, to));
    }

    pub fn member(&mut self, node: u64) -> &mut MemberStatus {
        self.group.members.iter_mut().find(|member| member.node == NodeId(node)).unwrap()
    }

    pub fn role(&self, node: u64) -> Option<Role> {
        self.group.member_on(NodeId(node)).map(|member| member.role)
    }

    pub fn record(&self, node: u64) -> &MemberRecord {
        self.records.iter().find(|record| record.node == NodeId(node)).unwrap()
    }

    pub fn state(&self, node: u64) -> MemberState {
        self.record(node).state
    }

    pub fn voters(&self) -> Vec<u64> {
        self.group.voters().map(|member| member.node.0).collect()
    }

    /// Advances one second: writes and replicates entries, steps the lifecycle, executes its order.
    pub fn run_second(&mut self) {
        self.now_ms += 1_000;
        self.group.last_index.0 += self.writes;
        let last = self.group.last_index;
        self.group.committed = last;
        for member in &mut self.group.members {
            let rate = self.replication_rates.get(&member.node.0).copied().unwrap_or(u64::MAX);
            let matched = member.matched.unwrap_or_default().0;
            let matched = matched.saturating_add(rate).min(last.0);
            member.matched = Some(LogIndex(matched));
            let rate = self.apply_rates.get(&member.node.0).copied().unwrap_or(u64::MAX);
            let applied = member.applied.map(|applied| applied.0.saturating_add(rate).min(matched));
            member.applied = applied.map(LogIndex);
        }
        self.step_lifecycle();
        if self.executes_orders {
            self.execute_order();
        }
    }

    pub fn run_seconds(&mut self, count: u64) {
        for _ in 0..count {
            self.run_second();
        }
    }

    /// Runs one lifecycle step, and assigns ids to new peers as the replicated state would.
    pub fn step_lifecycle(&mut self) {
        let stepped = step(&self.group, &self.records, &self.limits, self.now_ms);
        self.records = stepped.records;
        for record in &mut self.records {
            if record.peer == PeerId(0) {
                self.next_peer += 1;
                record.peer = PeerId(self.next_peer);
            }
        }
        self.events.extend(stepped.events.into_iter().map(|event| event.text));
        self.next = stepped.next;
    }

    /// Executes the pending order.
    pub fn execute_order(&mut self) {
        match self.next.clone() {
            ConfStep::Nothing | ConfStep::Wait(_) => {}
            ConfStep::TransferLeader { to, .. } => {
                self.group.leader = self.group.member_on(to).map(|member| member.peer);
            }
            ConfStep::Change(change) => {
                self.changes.push(change.clone());
                self.apply(change);
            }
        }
    }

    pub fn apply(&mut self, change: ConfChange) {
        self.apply_unchecked(change);
        let (new, old) = (self.group.voters().count(), self.group.outgoing().count());
        assert_eq!((new % 2, old % 2), (1, 1), "an even number of voters: {new} and {old}");
    }

    pub fn apply_unchecked(&mut self, change: ConfChange) {
        self.group.conf_ver += 1;
        let has_one_voter = self.group.voters().count() == 1;
        let members = &mut self.group.members;
        match change {
            ConfChange::AddLearner { node, peer } => {
                assert!(members.iter().all(|member| member.node != node && member.peer != peer));
                let empty_log = Some(LogIndex(0));
                let learner = member(node.0, Role::Learner);
                members.push(MemberStatus {
                    peer,
                    matched: empty_log,
                    applied: empty_log,
                    ..learner
                });
            }
            ConfChange::EnterJoint { promote, demote } => {
                for member in members.iter_mut() {
                    match member.role {
                        Role::Learner if promote.contains(&member.peer) => {
                            member.role = Role::IncomingVoter;
                            member.can_lead = true;
                        }
                        Role::Voter if demote.contains(&member.peer) => {
                            let is_leader = self.group.leader == Some(member.peer);
                            assert!(!is_leader || has_one_voter, "the leader must not be demoted");
                            member.role = Role::DemotingVoter;
                        }
                        _ => {}
                    }
                }
            }
            ConfChange::LeaveJoint => {
                for member in members.iter_mut() {
                    match member.role {
                        Role::IncomingVoter => member.role = Role::Voter,
                        Role::DemotingVoter => member.role = Role::Learner,
                        Role::Voter | Role::Learner => {}
                    }
                }
            }
            ConfChange::RemoveLearner { peer } => {
                let position = members.iter().position(|member| member.peer == peer).unwrap();
                assert_eq!(members[position].role, Role::Learner, "the removed peer is a voter");
                members.remove(position);
            }
        }
    }

    /// Adds an existing learner with its record.
    pub fn with_learner(&mut self, node: u64, intent: MemberIntent, state: MemberState) {
        let learner = member(node, Role::Learner);
        self.group.members.push(learner.clone());
        self.records.push(MemberRecord::for_existing(
            &self.group,
            &learner,
            intent,
            state,
            self.now_ms,
        ));
    }

    pub fn has_event(&self, text: &str) -> bool {
        self.events.iter().any(|event| event == text)
    }
}
