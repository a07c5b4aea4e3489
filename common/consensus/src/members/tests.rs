//! Table tests of which membership changes are single legal steps.

use quorate_proto::{NodeId, PeerId, Role};

use super::*;

/// Parses `1 2l 3i 4d@9`: voter 1, learner 2, incoming voter 3, and demoting voter 4 on node 9.
pub(crate) fn members(list: &str) -> Vec<GroupMember> {
    let member = |word: &str| {
        let (word, node) = word.split_once('@').map_or((word, None), |(w, n)| (w, Some(n)));
        let digits = word.trim_end_matches(['l', 'i', 'd']);
        let peer: u64 = digits.parse().unwrap();
        let role = match &word[digits.len()..] {
            "" => Role::Voter,
            "l" => Role::Learner,
            "i" => Role::IncomingVoter,
            "d" => Role::DemotingVoter,
            other => panic!("no role {other}"),
        };
        let node = node.map_or(peer, |node| node.parse().unwrap());
        GroupMember { peer: PeerId(peer), node: NodeId(node), role }
    };
    list.split_whitespace().map(member).collect()
}

fn step(current: &str, wanted: &str) -> Result<ConfigurationStep, MembersRefusal> {
    step_between(&members(current), &members(wanted))
}

fn peers(ids: &[u64]) -> Vec<PeerId> {
    ids.iter().copied().map(PeerId).collect()
}

#[test]
fn each_kind_of_step_is_recognised_whatever_the_order_of_members() {
    assert_eq!(step("1 2 3", "1 2 3 4l"), Ok(ConfigurationStep::AddLearner(PeerId(4))));
    assert_eq!(step("1 2 3", "4l 3 2 1"), Ok(ConfigurationStep::AddLearner(PeerId(4))));
    assert_eq!(step("1 2 3 4l 5l", "1 2 3 5l"), Ok(ConfigurationStep::RemoveLearner(PeerId(4))));
    let swap = ConfigurationStep::EnterJoint { promote: peers(&[4]), demote: peers(&[1]) };
    assert_eq!(step("1 2 3 4l", "1d 2 3 4i"), Ok(swap));
    let pair = ConfigurationStep::EnterJoint { promote: peers(&[4, 5]), demote: Vec::new() };
    assert_eq!(step("1 2 3 4l 5l 6l", "1 2 3 4i 5i 6l"), Ok(pair));
    let shrink = ConfigurationStep::EnterJoint { promote: Vec::new(), demote: peers(&[2, 3]) };
    assert_eq!(step("1 2 3", "1 2d 3d"), Ok(shrink));
    assert_eq!(step("1d 2 3 4i 5l", "1l 2 3 4 5l"), Ok(ConfigurationStep::LeaveJoint));
}

#[test]
fn invalid_changes_are_refused_with_the_violated_rule() {
    use MembersRefusal as R;
    let table = [
        ("1 2 3", "1 2 3", R::InvalidStep),
        ("1 2 3", "1 2 3 4", R::NotLearner(PeerId(4))),
        ("1 2 3", "1 2 3 4i", R::NotLearner(PeerId(4))),
        ("1 2 3", "1 2", R::VoterRemoved(PeerId(3))),
        ("1 2 3", "1 2 3 4l 5l", R::InvalidStep),
        ("1 2 3 4l 5l", "1 2 3", R::InvalidStep),
        ("1 2 3 4l", "1 2 3 5l", R::InvalidStep),
        ("1 2 3 4l", "1 2 3 4", R::InvalidStep),
        ("1 2 3", "1 2 3l", R::InvalidStep),
        ("1 2 3 4l", "1d 2 3 4i 5l", R::InvalidStep),
        ("1 2 3", "1 2 3@9", R::InvalidStep),
        ("1 2 3", "1 2 3 4l@3", R::Duplicate),
        ("1 2 3", "1 2 3 3l@4", R::Duplicate),
        // The number of voters on each side.
        ("1 2 3 4l", "1 2 3 4i", R::Voters { side: Side::Next, voters: 4 }),
        ("1 2 3", "1 2 3d", R::Voters { side: Side::Next, voters: 2 }),
        ("1", "1d", R::Voters { side: Side::Next, voters: 0 }),
        ("1 2 3l", "1 2 3i", R::Voters { side: Side::Current, voters: 2 }),
        ("1 2 3 4 5 6 7 8l 9l", "1 2 3 4 5 6 7 8i 9i", R::Voters { side: Side::Next, voters: 9 }),
        // A joint configuration can only be left, and only completely.
        ("1d 2 3 4i", "1d 2 3 4i 5l", R::Joint),
        ("1d 2 3 4i 5l", "1d 2 3 4i", R::Joint),
        ("1d 2 3 4i 5l", "1d 2 3 4i 5i", R::Joint),
        ("1d 2 3 4i", "1d 2d 3 4i", R::Joint),
        ("1d 2 3 4i", "2 3 4", R::Joint),
        ("1d 2 3 4i", "1l 2 3 4i", R::InvalidStep),
        ("1d 2 3 4i", "1d 2 3 4", R::InvalidStep),
        // A joint configuration cannot be rolled back, only reversed by the next one.
        ("1d 2 3 4i", "1 2 3 4l", R::InvalidStep),
    ];
    for (current, wanted, rule) in table {
        assert_eq!(step(current, wanted), Err(rule), "{current} to {wanted}");
        assert_eq!(check_members(&members(current), &members(wanted)), Err(rule));
    }
}
