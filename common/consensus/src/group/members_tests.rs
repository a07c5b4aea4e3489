//! Tests the leader's checks of membership changes, and their effect on raft-rs.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_proto::{NodeId, Role};
use raft::storage::MemStorage;
use raft::{Config, RawNode};

use super::*;

/// Marks a peer that needs a snapshot.
const NO_DATA: u64 = u64::MAX;

struct FakeProgress {
    silent: BTreeSet<u64>,
    behind: BTreeMap<u64, u64>,
    unapplied: BTreeMap<u64, u64>,
}

impl MemberProgress for FakeProgress {
    fn is_live(&self, member: &GroupMember) -> bool {
        !self.silent.contains(&member.node.0)
    }
    fn entries_behind(&self, peer: PeerId) -> Option<u64> {
        let behind = self.behind.get(&peer.0).copied().unwrap_or(0);
        (behind != NO_DATA).then_some(behind)
    }
    fn unapplied(&self, peer: PeerId) -> u64 {
        self.unapplied.get(&peer.0).copied().unwrap_or(0)
    }
}

/// Parses a member list such as `1 2l 3i 4d`: `l` is a learner, `i` an incoming voter and `d` a
/// demoting voter. Peer k is on node k.
fn members(list: &str) -> Vec<GroupMember> {
    let member = |word: &str| {
        let digits = word.trim_end_matches(['l', 'i', 'd']);
        let peer = digits.parse().unwrap();
        let role = match &word[digits.len()..] {
            "l" => Role::Learner,
            "i" => Role::IncomingVoter,
            "d" => Role::DemotingVoter,
            _ => Role::Voter,
        };
        GroupMember { peer: PeerId(peer), node: NodeId(peer), role }
    };
    list.split_whitespace().map(member).collect()
}

#[test]
fn conf_change_needs_live_majorities_a_voting_leader_and_caught_up_learners() {
    use MembersRefusal as R;
    let behind = |peer, behind| Err(R::Behind { peer: PeerId(peer), behind });
    // Current members, new members, dead nodes, (peer, entries behind), result on leader p1.
    type Row = (&'static str, &'static str, &'static [u64], Option<(u64, u64)>, Result<(), R>);
    let table: [Row; 24] = [
        ("1 2 3", "1 2 3 4l", &[], None, Ok(())),
        ("1 2 3", "1 2 3 4l", &[3], None, Ok(())),
        ("1 2 3", "1 2 3 4l", &[2, 3], None, Err(R::NoQuorum(Side::Current))),
        // A learner does not count toward a quorum, so it may be added while it is down.
        ("1 2 3", "1 2 3 4l", &[4], None, Ok(())),
        ("1 2 3 4l 5l", "1 2 3 4l", &[2, 3], None, Err(R::NoQuorum(Side::Current))),
        ("1 2 3 4l", "1 2 3", &[4], None, Ok(())),
        // Replacing a dead voter; a change whose quorum would depend on a dead new voter.
        ("1 2 3 4l", "1 2 3d 4i", &[3], None, Ok(())),
        ("1 2 3 4l", "1 2d 3 4i", &[3, 4], None, Err(R::NoQuorum(Side::Next))),
        ("1 2 3 4l 5l", "1 2d 3d 4i 5i", &[4, 5], None, Err(R::NoQuorum(Side::Next))),
        ("1 2l 3l", "1 2i 3i", &[3], None, Err(R::Unreachable(PeerId(3)))),
        ("1 2 3 4 5 6l", "1 2d 3 4 5 6i", &[6], None, Err(R::Unreachable(PeerId(6)))),
        ("1 2 3 4l", "1 2 3d 4i", &[], Some((4, NO_DATA)), Err(R::NoData(PeerId(4)))),
        ("1 2l 3l", "1 2i 3i", &[2, 3], None, Err(R::NoQuorum(Side::Next))),
        // The leader would be demoted.
        ("1 2 3 4l", "1d 2 3 4i", &[], None, Err(R::LeaderDemoted)),
        ("1d 2 3 4i", "1l 2 3 4", &[], None, Err(R::LeaderDemoted)),
        // A sole voter may enter a joint configuration that demotes it, but must transfer
        // leadership before the group leaves that configuration.
        ("1 2l", "1d 2i", &[], None, Ok(())),
        ("1d 2i", "1l 2", &[], None, Err(R::LeaderDemoted)),
        ("1 2l", "1d 2i", &[2], None, Err(R::NoQuorum(Side::Next))),
        ("1 2l", "1d 2i", &[], Some((2, NO_DATA)), Err(R::NoData(PeerId(2)))),
        ("1 2l", "1d 2i", &[], Some((2, MAX_BEHIND + 1)), behind(2, MAX_BEHIND + 1)),
        ("1 2l 3l 4l", "1d 2i 3i 4i", &[], None, Err(R::LeaderDemoted)),
        // The maximum lag of a learner that is promoted.
        ("1 2 3 4l", "1 2 3d 4i", &[], Some((4, MAX_BEHIND)), Ok(())),
        ("1 2 3 4l", "1 2 3d 4i", &[], Some((4, MAX_BEHIND + 1)), behind(4, MAX_BEHIND + 1)),
        ("1 2 3 4l 5l", "1 2 3 4l", &[], Some((5, 1_000_000)), Ok(())),
    ];
    for (current, wanted, silent, lag, expected) in table {
        let progress = FakeProgress {
            silent: silent.iter().copied().collect(),
            behind: lag.into_iter().collect(),
            unapplied: BTreeMap::new(),
        };
        let (before, after) = (members(current), members(wanted));
        let step = step_between(&before, &after).unwrap();
        let result = check_step(&step, (&before, &after), PeerId(1), &progress);
        assert_eq!(result, expected, "{current} to {wanted}, dead nodes {silent:?}");
    }
}

#[test]
fn a_learner_that_has_the_log_must_have_applied_it_too() {
    let (before, after) = (members("1 2 3 4l"), members("1 2 3d 4i"));
    let step = step_between(&before, &after).unwrap();
    let check = |peer, unapplied| {
        let progress = FakeProgress {
            silent: BTreeSet::new(),
            behind: BTreeMap::new(),
            unapplied: BTreeMap::from([(peer, unapplied)]),
        };
        check_step(&step, (&before, &after), PeerId(1), &progress)
    };
    assert_eq!(check(4, MAX_BEHIND), Ok(()));
    let behind = MAX_BEHIND + 1;
    assert_eq!(check(4, behind), Err(MembersRefusal::Applying { peer: PeerId(4), behind }));
    assert_eq!(check(2, behind), Ok(()), "existing voters are not checked");
}

/// Creates a raft-rs node with these members, as after a restart.
fn raft_of(members: &[GroupMember]) -> RawNode<MemStorage> {
    let store = MemStorage::new();
    store.wl().set_conf_state(message::unpack_conf(conf_of(members)));
    let config = Config { id: 1, ..Config::default() };
    RawNode::new(&config, store, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
}

/// Derives a candidate member list by adding, removing, or changing the roles of members.
fn next(current: &[GroupMember], flips: &[bool], kind: u8) -> Vec<GroupMember> {
    let mut wanted = current.to_vec();
    match kind {
        0 => {
            let peer = current.iter().map(|member| member.peer.0).max().unwrap() + 1;
            let role = Role::Learner;
            wanted.push(GroupMember { peer: PeerId(peer), node: NodeId(peer), role });
        }
        1 => {
            let learner = |m: &GroupMember| m.role == Role::Learner;
            if let Some(at) = wanted.iter().rposition(learner) {
                wanted.remove(at);
            }
        }
        2 => {
            for (member, flip) in wanted.iter_mut().zip(flips) {
                member.role = match member.role {
                    Role::Learner if *flip => Role::IncomingVoter,
                    Role::Voter if *flip => Role::DemotingVoter,
                    role => role,
                };
            }
        }
        _ => {
            for member in &mut wanted {
                member.role = match member.role {
                    Role::IncomingVoter => Role::Voter,
                    Role::DemotingVoter => Role::Learner,
                    role => role,
                };
            }
        }
    }
    wanted
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Every accepted change keeps an odd number of incoming and of outgoing voters, and leaves
    /// raft-rs in the configuration of `conf_of`, also after a restart.
    #[test]
    fn raft_configuration_matches_the_members_after_any_change(
        requests in proptest::collection::vec((0..4u8, proptest::collection::vec(any::<bool>(), 12)), 1..60),
    ) {
        let mut current = members("1 2 3");
        let mut node = raft_of(&current);
        for (kind, flips) in requests {
            let wanted = next(&current, &flips, kind);
            let Ok(step) = step_between(&current, &wanted) else { continue };
            let conf = node.apply_conf_change(&conf_change(&step)).unwrap();
            let wanted_conf = message::unpack_conf(conf_of(&wanted));
            prop_assert!(message::same_conf(&conf, &wanted_conf), "{step:?}: {conf:?} is not {wanted_conf:?}");
            let restarted = raft_of(&wanted).raft.prs().conf().to_conf_state();
            prop_assert!(message::same_conf(&restarted, &wanted_conf));
            for votes in [GroupMember::is_incoming, GroupMember::is_outgoing] {
                let voters = wanted.iter().filter(|member| votes(member)).count();
                prop_assert!(voters % 2 == 1 && voters <= 7, "{voters} voters after {step:?}");
            }
            current = wanted;
        }
    }
}
