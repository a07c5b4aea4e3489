//! Random membership changes under crashes, partitions and leadership transfers.
//!
//! Checks that the incoming and outgoing voter sets have an odd size in every applied
//! configuration, that replicas with the same applied index are equal, and that each term has one
//! leader. After all faults are healed, the group must make progress and all members must catch up.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_consensus::api::RaftEvent;
use quorate_consensus::members::GroupMember;
use quorate_consensus::options::RaftOptions;
use quorate_proto::{NodeId, PeerId, RegionId, Role};

use crate::cluster::Cluster;
use crate::host::format_members;

const GROUP: u64 = 1;
/// Processes 1 to 6; the group starts on the first three, or on the first one alone.
const NODES: u64 = 6;

#[derive(Debug, Clone)]
enum Step {
    /// Add a learner on that node, if it has no replica.
    Add(u64),
    /// Enter a joint configuration: promote the flagged learners and demote the flagged voters.
    FlipRoles(Vec<bool>),
    LeaveJoint,
    /// Remove the nth learner.
    Remove(usize),
    Transfer(u64),
    Propose,
    /// Crash a node. The second field is the number of unsynced writes that survive.
    Stop(u64, usize),
    Restart(u64),
    /// Drop the messages from the first node to the second.
    Cut(u64, u64),
    Heal,
    Tick(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 1..=NODES;
    prop_oneof![
        4 => node().prop_map(Step::Add),
        6 => vec(any::<bool>(), 8).prop_map(Step::FlipRoles),
        4 => Just(Step::LeaveJoint),
        3 => (0..3usize).prop_map(Step::Remove),
        2 => node().prop_map(Step::Transfer),
        4 => Just(Step::Propose),
        2 => (node(), 0..4usize).prop_map(|(node, keep)| Step::Stop(node, keep)),
        3 => node().prop_map(Step::Restart),
        2 => (node(), node()).prop_map(|(one, other)| Step::Cut(one, other)),
        2 => Just(Step::Heal),
        10 => (1..9u64).prop_map(Step::Tick),
    ]
}

struct Chaos {
    cluster: Cluster,
    /// The applied state at each index.
    applied: BTreeMap<u64, String>,
    /// A counter that keeps peer ids unique.
    peer_counter: u64,
    changes: usize,
    /// Versions of the configurations that replaced a group's only voter.
    replacements: BTreeSet<u64>,
}

impl Chaos {
    fn new(voters: u64) -> Self {
        let options = RaftOptions {
            truncate_entries: 4,
            max_log_entries: 16,
            sleep_after_ticks: 5,
            ..RaftOptions::default()
        };
        let mut cluster = Cluster::new(options);
        for node in 1..=NODES {
            cluster.host(node);
        }
        for node in 1..=voters {
            cluster.create(node, GROUP, (1..=voters).collect(), false);
        }
        cluster.settle();
        let (applied, replacements) = (BTreeMap::new(), BTreeSet::new());
        Self { cluster, applied, peer_counter: 1, changes: 0, replacements }
    }

    /// Returns the leader of the highest term and its applied members.
    fn leader(&self) -> Option<(u64, Vec<GroupMember>)> {
        let hosts = self.cluster.hosts.iter().filter(|(_, host)| host.is_running);
        let leaders = hosts.filter_map(|(node, host)| {
            let hosted = host.groups.get(&GROUP).filter(|hosted| hosted.view.is_leader())?;
            Some((hosted.view.term(), *node, hosted.applied.members.clone()))
        });
        leaders.max_by_key(|(term, ..)| *term).map(|(_, node, members)| (node, members))
    }

    fn change(&mut self, change: impl FnOnce(&mut Vec<GroupMember>)) {
        let Some((leader, mut members)) = self.leader() else { return };
        change(&mut members);
        self.cluster.change_members(leader, GROUP, &format_members(&members), None);
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Add(node) => {
                self.peer_counter += 1;
                let peer = PeerId(self.peer_counter * 10 + node);
                self.change(|members| {
                    members.push(GroupMember { peer, node: NodeId(node), role: Role::Learner });
                });
            }
            Step::FlipRoles(flips) => self.change(|members| {
                for (member, flip) in members.iter_mut().zip(flips) {
                    member.role = match member.role {
                        Role::Learner if flip => Role::IncomingVoter,
                        Role::Voter if flip => Role::DemotingVoter,
                        role => role,
                    };
                }
            }),
            Step::LeaveJoint => self.change(|members| {
                for member in members {
                    member.role = match member.role {
                        Role::IncomingVoter => Role::Voter,
                        Role::DemotingVoter => Role::Learner,
                        role => role,
                    };
                }
            }),
            Step::Remove(nth) => self.change(|members| {
                let learners = members.iter().filter(|member| member.role == Role::Learner);
                if let Some(peer) = learners.map(|member| member.peer).nth(nth) {
                    members.retain(|member| member.peer != peer);
                }
            }),
            Step::Transfer(to) => {
                if let Some((leader, _)) = self.leader() {
                    let (group, to) = (RegionId(GROUP), NodeId(to));
                    self.cluster.step(leader, RaftEvent::TransferLeader { group, to });
                }
            }
            Step::Propose => {
                if let Some((leader, _)) = self.leader() {
                    self.cluster.propose(leader, GROUP, "x", false);
                }
            }
            Step::Stop(node, keep) => {
                if self.cluster.host(node).is_running {
                    self.cluster.stop(node, keep);
                }
            }
            Step::Restart(node) => {
                if !self.cluster.host(node).is_running {
                    self.cluster.restart(node);
                }
            }
            Step::Cut(one, other) => {
                self.cluster.cuts.insert((one, other));
            }
            Step::Heal => self.cluster.cuts.clear(),
            Step::Tick(count) => {
                let all: Vec<u64> = (1..=NODES).collect();
                for _ in 0..count {
                    self.cluster.tick(&all);
                    self.settle();
                }
            }
        }
        self.settle();
    }

    /// Runs until the cluster is idle, and creates missing replicas as placement would.
    fn settle(&mut self) {
        self.cluster.settle();
        let newest = self.cluster.hosts.values().filter_map(|host| host.groups.get(&GROUP));
        let newest = newest.max_by_key(|hosted| hosted.applied.conf_ver);
        let members = newest.map(|hosted| hosted.applied.members.clone()).unwrap_or_default();
        for (node, peer) in std::mem::take(&mut self.cluster.unknown_peers) {
            let is_member = members.iter().any(|member| member.peer.0 == peer);
            let hosted_peer = self.cluster.host(node).groups.get(&GROUP).map(|hosted| hosted.peer);
            if is_member && hosted_peer.is_some_and(|hosted_peer| hosted_peer < peer) {
                // The peer was replaced while its node was down.
                let old = PeerId(hosted_peer.unwrap_or_default());
                self.cluster.step(node, RaftEvent::Destroy { group: RegionId(GROUP), peer: old });
                self.cluster.settle();
            }
            if is_member && !self.cluster.host(node).groups.contains_key(&GROUP) {
                self.cluster.host_empty(node, GROUP, peer);
                self.cluster.settle();
            }
        }
        self.check();
    }

    fn check(&mut self) {
        for host in self.cluster.hosts.values().filter(|host| host.is_running) {
            let Some(hosted) = host.groups.get(&GROUP) else { continue };
            let applied = &hosted.applied;
            if applied.members.is_empty() {
                continue;
            }
            let state = format!("{applied:?}");
            let known = self.applied.entry(applied.index).or_insert_with(|| state.clone());
            assert_eq!(*known, state, "n{} has a different state at the same index", host.node);
            for is_in_voter_set in [GroupMember::is_incoming, GroupMember::is_outgoing] {
                let voters =
                    applied.members.iter().filter(|member| is_in_voter_set(member)).count();
                assert_eq!(voters % 2, 1, "{}", format_members(&applied.members));
            }
            self.changes = self.changes.max(applied.conf_ver as usize - 1);
            let count = |role| applied.members.iter().filter(|member| member.role == role).count();
            let (incoming, demoting) = (count(Role::IncomingVoter), count(Role::DemotingVoter));
            if (incoming, demoting, count(Role::Voter)) == (1, 1, 0) {
                self.replacements.insert(applied.conf_ver);
            }
        }
        let newest = self.cluster.leaders.iter().map(|(term, _)| *term).max().unwrap_or(0);
        for host in self.cluster.hosts.values().filter(|host| host.is_running) {
            let Some(hosted) = host.groups.get(&GROUP) else { continue };
            let is_stale =
                hosted.view.holds_lease(self.cluster.now) && hosted.view.term().0 < newest;
            assert!(!is_stale, "n{} has a lease although t{newest} has a leader", host.node);
        }
        let mut leaders = BTreeMap::new();
        for (term, leader) in &self.cluster.leaders {
            let known = leaders.entry(*term).or_insert(*leader);
            assert_eq!(known, leader, "two leaders in t{term}");
        }
    }

    /// Heals all faults, and checks that a command commits and reaches all members.
    fn heal(&mut self) {
        self.cluster.cuts.clear();
        for node in 1..=NODES {
            self.run(Step::Restart(node));
        }
        self.run(Step::Tick(60));
        for _ in 0..4 {
            let before = self.cluster.output.len();
            self.run(Step::Propose);
            self.run(Step::Tick(30));
            self.cluster.output.drain(..before);
        }
        let (leader, members) = self.leader().expect("no leader after all faults were healed");
        let applied = self.cluster.hosts[&leader].groups[&GROUP].applied.clone();
        for member in members {
            let node = member.node.0;
            let hosted = self.cluster.hosts[&node].groups.get(&GROUP);
            let hosted = hosted.unwrap_or_else(|| panic!("n{node} has no replica"));
            assert_eq!(hosted.peer, member.peer.0);
            assert_eq!(hosted.applied.index, applied.index, "n{node} has not caught up");
        }
    }
}

/// Returns the total numbers of membership changes, of sole-voter replacements, and of runs.
fn run(voters: u64) -> (usize, usize, usize) {
    let config = ProptestConfig { failure_persistence: None, ..Default::default() };
    let cases = config.cases as usize;
    let mut runner = proptest::test_runner::TestRunner::new(config);
    let totals = std::cell::Cell::new((0, 0));
    runner
        .run(&vec(step(), 1..120), |steps| {
            let mut chaos = Chaos::new(voters);
            chaos.run(Step::Tick(8));
            for step in steps {
                chaos.run(step);
            }
            chaos.heal();
            let (changes, replacements) = totals.get();
            totals.set((changes + chaos.changes, replacements + chaos.replacements.len()));
            Ok(())
        })
        .unwrap();
    let (changes, replacements) = totals.get();
    (changes, replacements, cases)
}

#[test]
fn members_change_under_failures() {
    let (changes, _, cases) = run(3);
    assert!(changes > cases * 3, "only {changes} changes were applied");
}

#[test]
fn sole_voter_moves_under_failures() {
    let (changes, replacements, cases) = run(1);
    assert!(changes > cases * 3, "only {changes} changes were applied");
    assert!(
        replacements > cases / 8,
        "only {replacements} sole voters were replaced in {cases} runs"
    );
}

#[test]
fn vote_requests_from_a_removed_peer_cause_no_election_livelock() {
    use Step::{FlipRoles, LeaveJoint, Remove, Stop, Tick};
    let mut chaos = Chaos::new(3);
    let first_two = || FlipRoles(vec![true, true]);
    for step in
        [Tick(8), Stop(2, 0), Tick(6), first_two(), LeaveJoint, Remove(1), first_two(), Stop(3, 1)]
    {
        chaos.run(step);
    }
    chaos.heal();
}
