//! Tests of the entries whose effect depends on the cluster version, on both sides of each gate.

use quorate_placement::core::replicated::command::CommandOutcome;
use quorate_proto::wire::metapb::PeerRole;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement_state::{RaiseSafePoint, command::Kind};
use quorate_proto::{NodeId, StoreId, Tso};

use super::{change_keyspace, change_members, grant_roles, join_member, join_store};
use crate::support::TestState;

#[test]
fn a_member_keeps_its_address_below_version_5() {
    for (version, expected) in [(3, "old:1"), (4, "old:1"), (5, "new:1")] {
        let mut machine = TestState::founded_at(version);
        // A process that is not a member yet could always change its address.
        for address in ["first:1", "old:1"] {
            let outcome = machine.replay(join_member(9, address));
            assert_eq!(outcome, CommandOutcome::MemberJoined(NodeId(2)));
        }
        machine.replay(change_members(0, &[(1, PeerRole::Voter), (2, PeerRole::Learner)]));
        machine.replay(join_member(9, "new:1"));
        let state = machine.reloaded();
        assert_eq!(state.members()[&NodeId(2)].address, expected, "at version {version}");
        assert_eq!(state.candidates()[&NodeId(2)].address, expected, "at version {version}");
    }
}

#[test]
fn a_grant_in_a_removed_keyspace_applies_below_version_13() {
    for (version, is_granted) in [(12, true), (13, false)] {
        let mut machine = TestState::founded_at(version);
        machine.replay(change_keyspace(State::Enabled));
        for state in [State::Removing, State::Removed] {
            machine.replay(change_keyspace(state));
            let outcome = machine.replay(grant_roles());
            assert_eq!(outcome == CommandOutcome::Done, is_granted, "at version {version}");
            assert_eq!(machine.reloaded().roles().unwrap().is_empty(), !is_granted);
        }
    }
}

#[test]
fn a_displaced_store_is_not_marked_as_moved_below_version_14() {
    for (version, has_moved) in [(13, false), (14, true)] {
        let mut machine = TestState::founded_at(version);
        machine.replay(join_store(11, "s:1"));
        machine.replay(join_store(12, "s:2"));
        machine.replay(join_store(12, "s:1"));
        let state = machine.reloaded();
        let displaced = &state.stores()[&StoreId(1)];
        assert_eq!(displaced.address, "");
        assert_eq!(displaced.has_moved, has_moved, "at version {version}");
    }
}

#[test]
fn the_single_safe_point_of_version_6_only_grows() {
    let mut machine = TestState::founded_at(6);
    for safe_point in [7, 3] {
        machine.replay(Kind::RaiseSafePoint(RaiseSafePoint { safe_point }));
        assert_eq!(machine.reloaded().safe_points().gc, Tso(7));
    }
}
