//! Scenarios of the placement group's own membership changes: adding voters two at a time despite
//! leader crashes, replacement of a dead member, and refusal of changes that would lose the quorum.

#[path = "placement_membership_admin.rs"]
mod admin;
#[path = "placement_membership_single.rs"]
mod lone;
#[path = "placement_membership_address.rs"]
mod moves;
#[path = "placement_membership_standby.rs"]
mod standby;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_consensus::members::{GroupMember, check_members, replaces_only_voter};
use quorate_consensus::time::Instant;
use quorate_placement::core::leader::oracle::CEILING_AHEAD_MS;
use quorate_placement::core::leader::{
    Leader, MemberAction, MemberProgress, PLACEMENT_GROUP, PlacementGroupStep, RaftProgress,
};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, MemberJoinRequest, MemberRefusal, PlacementMember,
};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::{LogIndex, NodeId, Role, Term};

use crate::support::{TestState, moves, removes, seconds};

/// A placement group that commits every entry at once.
struct Group {
    machine: TestState,
    leader: Leader,
    /// The member that leads.
    me: NodeId,
    term: u64,
    now: Instant,
    /// The leader's last log index.
    last_index: u64,
    /// The dead members, and when they died.
    dead: BTreeMap<NodeId, Instant>,
    /// Members that respond, but whose log is stuck at this index.
    stuck: BTreeMap<NodeId, u64>,
    /// Descriptions of the executed steps.
    executed: Vec<String>,
}

fn member_join_request(number: u64) -> MemberJoinRequest {
    MemberJoinRequest {
        address: format!("10.0.0.{number}:2379"),
        data_id: 100 + number,
        ..MemberJoinRequest::default()
    }
}

impl Group {
    fn bootstrapped(members: u64) -> Self {
        let mut machine = TestState::default();
        let member = |id| PlacementMember {
            id: NodeId(id),
            name: format!("placement-{id}"),
            address: format!("10.0.1.{id}:2379"),
            role: Role::Voter,
        };
        machine.apply(Command::Initialize {
            cluster_id: 77,
            members: (1..=members).map(member).collect(),
            initial_stores: 1,
            replicas: 3,
            version: KNOWN_VERSION,
        });
        machine.apply(Command::ExtendTime { ceiling_ms: 10_000_000 });
        let leader = Leader::new(Term(1), &machine.state, seconds(0));
        Self {
            machine,
            leader,
            me: NodeId(1),
            term: 1,
            now: seconds(0),
            last_index: 1_000,
            dead: BTreeMap::new(),
            stuck: BTreeMap::new(),
            executed: Vec::new(),
        }
    }

    fn request_join(&mut self, number: u64) -> NodeId {
        match self.machine.apply(Command::JoinMember(member_join_request(number))) {
            CommandOutcome::MemberJoined(id) => id,
            other => panic!("not admitted: {other:?}"),
        }
    }

    fn raft_progress(&self) -> RaftProgress {
        let others = self.machine.state.members().values().filter(|member| member.id != self.me);
        let match_index =
            |member| LogIndex(self.stuck.get(&member).copied().unwrap_or(self.last_index));
        let member_progress = |member: &PlacementMember| MemberProgress {
            stalled: false,
            poorly_connected: false,
            member: member.id,
            matched: match_index(member.id),
            applied: Some(match_index(member.id)),
            snapshot_progress: None,
            silent_ms: self
                .dead
                .get(&member.id)
                .map_or(0, |since| u64::try_from(self.now.since(*since).as_millis()).unwrap()),
        };
        let last = LogIndex(self.last_index);
        RaftProgress {
            me: self.me,
            last_index: last,
            committed: last,
            others: others.map(member_progress).collect(),
        }
    }

    /// Advances the leader once and executes its step.
    fn tick(&mut self) {
        self.now = self.now + Duration::from_millis(200);
        self.last_index += 1;
        let raft_progress = self.raft_progress();
        let step =
            self.leader.advance_placement_group(&self.machine.state, &raft_progress, self.now);
        for command in self.leader.to_propose(&self.machine.state, self.now) {
            self.machine.apply(command);
        }
        match step {
            None => {}
            Some(PlacementGroupStep::Transfer { to, .. }) => {
                self.executed.push(format!("lead {}", to.0));
                self.elect(to);
            }
            Some(PlacementGroupStep::Change { members, command, what }) => {
                self.check(&members);
                self.executed.push(what);
                assert_eq!(self.machine.apply(command.clone()), CommandOutcome::MembersChanged);
                // The same entry again changes nothing.
                let again = self.machine.apply(command);
                assert!(matches!(again, CommandOutcome::Refused(_)), "{again:?}");
            }
        }
        assert_eq!(self.machine.reloaded().members(), self.machine.state.members());
    }

    /// Advances the leader once without executing its step.
    fn tick_without_step(&mut self) {
        let (raft_progress, now) = (self.raft_progress(), self.now);
        self.leader.advance_placement_group(&self.machine.state, &raft_progress, now);
        for command in self.leader.to_propose(&self.machine.state, now) {
            self.machine.apply(command);
        }
    }

    /// Checks a configuration change as Raft would.
    fn check(&self, wanted: &[(NodeId, Role)]) {
        let present: Vec<GroupMember> =
            self.machine.state.members().values().map(PlacementMember::to_raft_member).collect();
        let wanted: Vec<GroupMember> =
            wanted.iter().map(|(id, role)| PlacementMember::peer(*id, *role)).collect();
        check_members(&present, &wanted).unwrap();
        for side in [GroupMember::is_incoming, GroupMember::is_outgoing] {
            let voters: Vec<&GroupMember> = wanted.iter().filter(|peer| side(peer)).collect();
            assert!(voters.len() % 2 == 1, "{wanted:?}");
            let alive = voters.iter().filter(|peer| !self.dead.contains_key(&peer.node)).count();
            assert!(alive * 2 > voters.len(), "{wanted:?} has no live majority");
        }
        let leader = wanted.iter().find(|peer| peer.node == self.me).unwrap();
        let is_leader_allowed = leader.is_incoming() || replaces_only_voter(&present, &wanted);
        assert!(is_leader_allowed, "the leader is demoted: {wanted:?}");
    }

    fn elect(&mut self, to: NodeId) {
        // Keep the replicated timestamp ceiling above the old leader's clock, as production does.
        let ceiling_ms = self.leader.time_ms(self.now) + CEILING_AHEAD_MS + 1;
        self.machine.apply(Command::ExtendTime { ceiling_ms });
        self.me = to;
        self.term += 1;
        self.now = self.now + Duration::from_secs(1);
        self.leader = Leader::new(Term(self.term), &self.machine.state, self.now);
    }

    /// Drops the leader's soft state and elects the next live voter.
    fn crash(&mut self) {
        let members = self.machine.state.members().values();
        let voters = members.filter(|m| m.role != Role::Learner && !self.dead.contains_key(&m.id));
        let voters: Vec<NodeId> = voters.map(|member| member.id).collect();
        let next = voters.iter().find(|id| **id > self.me).or(voters.first());
        self.elect(*next.unwrap());
    }

    fn run_until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..3_000 {
            if condition(self) {
                return;
            }
            self.tick();
        }
        panic!(
            "timed out waiting until {what}; executed steps: {:?}, wait reason: {}",
            self.executed,
            self.leader.placement_wait_reason()
        );
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        let members = self.machine.state.members().values();
        members.filter(|member| member.role == Role::Voter).map(|member| member.id).collect()
    }

    fn state_of(&self, id: NodeId) -> Option<&'static str> {
        let records = self.leader.lifecycles().of(PLACEMENT_GROUP);
        records.iter().find(|record| record.node == id).map(|record| record.state.name())
    }

    fn events(&self) -> Vec<String> {
        let events = self.machine.state.events().after(0, 0);
        events.into_iter().map(|event| event.content.text).collect()
    }

    fn replace(&mut self, old: NodeId, new: u64) -> Result<(), String> {
        self.change(old, MemberAction::Change(moves(old.0, new)), false)
    }

    fn change(&mut self, id: NodeId, action: MemberAction, force: bool) -> Result<(), String> {
        let (raft_progress, now) = (self.raft_progress(), self.now);
        let result = self.leader.change_placement_member(
            &self.machine.state,
            &raft_progress,
            id,
            action,
            force,
            now,
        );
        result.map_err(|refusal| refusal.to_string())
    }
}

#[test]
fn a_lone_member_grows_to_three_and_to_five_by_pairs() {
    let mut group = Group::bootstrapped(1);
    let second = group.request_join(2);
    assert_eq!(group.request_join(2), second, "the same data directory has the same id");
    group.run_until("the learner waits for a second learner", |group| {
        group.state_of(second) == Some("Pairing")
    });
    group.run_until("the learner is on standby", |group| {
        group.state_of(second) == Some("StandbyLearner")
    });
    assert_eq!(group.voters().len(), 1, "two voters tolerate no more failures than one");
    let third = group.request_join(3);
    group.run_until("the group has three voters", |group| group.voters().len() == 3);
    group.run_until("no change is in progress", |group| {
        group.leader.lifecycles().of(PLACEMENT_GROUP).is_empty()
    });
    let (fourth, fifth) = (group.request_join(4), group.request_join(5));
    group.run_until("the group has five voters", |group| group.voters().len() == 5);
    let [two, three, four, five] = [second, third, fourth, fifth].map(|id| id.0);
    assert_eq!(
        group.executed,
        [
            format!("add placement-{two} as a learner"),
            format!("add placement-{three} as a learner"),
            format!("promote placement-{two}+placement-{three}"),
            "leave the joint configuration".to_owned(),
            format!("add placement-{four} as a learner"),
            format!("add placement-{five} as a learner"),
            format!("promote placement-{four}+placement-{five}"),
            "leave the joint configuration".to_owned(),
        ]
    );
    group.run_until("the events are recorded", |group| {
        group.events().iter().any(|text| text.ends_with("promoted, voters 5"))
    });
    let events = group.events();
    let assert_event = |text: String| assert!(events.contains(&text), "{text} in {events:#?}");
    assert_event(format!("placement-{two} joined as learner"));
    assert_event(format!("placement-{two} ready, waiting for a partner (voters 1, target 3)"));
    assert_event(format!(
        "placement-{two} is now a standby learner: no second learner became ready in time"
    ));
    assert_event(format!("placement-{two}+placement-{three} promoted, voters 3"));
    // A sixth member stays a standby learner: the group has at most five voters.
    let sixth = group.request_join(6);
    group.run_until("the learner is on standby", |group| {
        group.state_of(sixth) == Some("StandbyLearner")
    });
    assert_eq!(group.voters().len(), 5);
}

#[test]
fn growth_continues_after_a_leader_crash_at_any_tick() {
    for crash_at in 0..60 {
        let mut group = Group::bootstrapped(1);
        group.request_join(2);
        group.request_join(3);
        for tick in 0..60 {
            if tick == crash_at {
                group.crash();
            }
            group.tick();
        }
        group.run_until("the group has three voters", |group| group.voters().len() == 3);
        group.request_join(4);
        group.request_join(5);
        for tick in 0..60 {
            if tick == crash_at {
                group.crash();
            }
            group.tick();
        }
        group.run_until("the group has five voters", |group| group.voters().len() == 5);
        let adds = group.executed.iter().filter(|what| what.starts_with("add ")).count();
        assert_eq!(adds, 4, "each member must be added once: {:?}", group.executed);
    }
}

#[test]
fn growth_completes_despite_a_leader_crash_after_every_step() {
    let mut group = Group::bootstrapped(1);
    for number in 2..=5 {
        group.request_join(number);
    }
    let (mut steps_at_last_crash, mut ticks) = (0, 0);
    group.tick();
    while group.voters().len() < 5 {
        let done = group.executed.len();
        ticks += 1;
        assert!(ticks < 3_000, "the growth has stalled after {:?}", group.executed);
        if done > steps_at_last_crash {
            steps_at_last_crash = done;
            group.crash();
        }
        group.tick();
    }
}

#[test]
fn a_dead_member_is_replaced_on_request_and_does_not_come_back() {
    let mut group = Group::bootstrapped(3);
    let two = NodeId(2);
    group.dead.insert(two, group.now);
    group.tick();
    let message = group.change(two, MemberAction::Change(removes(two.0)), false).unwrap_err();
    assert!(
        message.contains("a voter is removed only in exchange for another one"),
        "unexpected refusal: {message}"
    );
    let unknown_member = group.replace(two, 9).unwrap_err();
    assert_eq!(
        unknown_member,
        "placement-9 is not a placement member; `quorate member list placement` shows them"
    );
    let new = group.request_join(4);
    group.run_until("the learner has caught up", |group| group.state_of(new) == Some("Pairing"));
    group.replace(two, new.0).unwrap();
    group.run_until("the dead member is removed", |group| {
        !group.machine.state.members().contains_key(&two)
    });
    assert_eq!(group.voters(), [NodeId(1), NodeId(3), new].into());
    let rejoin = MemberJoinRequest {
        id: Some(two),
        address: "10.0.1.2:2379".to_owned(),
        ..MemberJoinRequest::default()
    };
    assert_eq!(group.machine.state.may_join_group(&rejoin), Err(MemberRefusal::Left(two)));
    let again = group.machine.state.may_join_group(&member_join_request(4));
    assert_eq!(again, Ok(Some(new)), "an existing member gets its id");
    group.run_until("the event is recorded", |group| {
        group.events().contains(&"placement-2 removed".to_owned())
    });
}

#[test]
fn a_leader_that_is_replaced_hands_over_first() {
    let mut group = Group::bootstrapped(3);
    let new = group.request_join(4);
    group.run_until("the learner has caught up", |group| group.state_of(new) == Some("Pairing"));
    let me = group.me;
    group.replace(me, new.0).unwrap();
    group.run_until("the member is removed", |group| {
        !group.machine.state.members().contains_key(&me)
    });
    assert!(group.executed.iter().any(|what| what == "lead 2"), "{:?}", group.executed);
    assert_eq!(group.voters(), [NodeId(2), NodeId(3), new].into());
}

#[test]
fn a_cancelled_learner_is_removed() {
    let mut group = Group::bootstrapped(3);
    let new = group.request_join(4);
    group.run_until("the member has joined", |group| {
        group.machine.state.members().contains_key(&new)
    });
    group.change(new, MemberAction::Cancel, false).unwrap();
    group.run_until("the member is removed", |group| {
        !group.machine.state.members().contains_key(&new)
    });
    let refusal = group.machine.apply(Command::JoinMember(member_join_request(4)));
    assert_eq!(refusal, CommandOutcome::MemberRefused(MemberRefusal::Left(new)));
}
