//! Tests of the membership check, in which a starting placement member asks the others whether it
//! is still a member, and at which address.

use quorate_consensus::time::Instant;
use quorate_consensus::view::{PeerProgress, ReplicationStatus};
use quorate_placement::core::driver::{
    DriverEffect, DriverEvent, ExitReason, KnownGroup, MemberResponse, MembershipStatus,
    PlacementRefusal, RefusalKind,
};
use quorate_placement::core::replicated::command::{Command, PlacementMember};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, PeerId, Role, Term};

use super::{TestMember, member};

/// Waits for the next membership check request, and returns its number and target address.
fn next_request(node: &mut TestMember) -> (u64, String) {
    loop {
        let request = node.take_effects().into_iter().find_map(|effect| match effect {
            DriverEffect::CheckMembership(number, address, _) => Some((number, address)),
            _ => None,
        });
        match request {
            Some(request) => return request,
            None => node.advance(20),
        }
    }
}

/// Responds to the next membership check request.
fn respond(node: &mut TestMember, reply: MemberResponse) {
    let (number, _) = next_request(node);
    node.deliver(DriverEvent::MemberResponse(number, reply));
}

fn no_response() -> MemberResponse {
    MemberResponse::NoResponse("unreachable".to_owned())
}

/// A voter's view of the group before any membership change.
const FIRST_GROUP: KnownGroup =
    KnownGroup { version: 0, is_voter: true, required_confirmations: 1 };

/// Returns the response of the follower `id`, which knows the requester at `address`.
fn follower_reply(id: u64, address: &str, known_group: KnownGroup) -> MemberResponse {
    MemberResponse::Refused(PlacementRefusal {
        recorded_address: Some(address.to_owned()),
        known_group: Some(known_group),
        responder: Some(NodeId(id)),
        ..PlacementRefusal::new(RefusalKind::Unavailable, "no leader")
    })
}

fn confirmation(node: &mut TestMember) -> Option<MembershipStatus> {
    node.take_effects().into_iter().find_map(|effect| match effect {
        DriverEffect::MembershipConfirmed(membership) => Some(membership),
        _ => None,
    })
}

/// Sets the member list in the member's own state.
fn initialize(node: &mut TestMember, members: Vec<PlacementMember>) {
    let (cluster_id, initial_stores, replicas, version) = (9, 1, 1, KNOWN_VERSION);
    node.state.apply(Command::Initialize {
        cluster_id,
        members,
        initial_stores,
        replicas,
        version,
    });
}

#[test]
fn the_leader_decides_the_membership_check() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    let (number, first) = next_request(&mut node);
    assert_eq!(first, "m2:1");
    let leader = Some("m3:1".to_owned());
    let hint = PlacementRefusal {
        leader,
        ..PlacementRefusal::new(RefusalKind::Unavailable, "not the leader")
    };
    node.deliver(DriverEvent::MemberResponse(number, MemberResponse::Refused(hint)));
    let (number, leader) = next_request(&mut node);
    assert_eq!(leader, "m3:1");
    node.deliver(DriverEvent::MemberResponse(number, MemberResponse::Accepted(LogIndex(12))));
    assert_eq!(confirmation(&mut node), Some(MembershipStatus::Confirmed(LogIndex(12))));

    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    let message = "placement-1 has moved";
    respond(
        &mut node,
        MemberResponse::Refused(PlacementRefusal::new(RefusalKind::NotFound, message)),
    );
    let effects = node.take_effects();
    let expected = ExitReason::Removed(message.to_owned());
    assert!(
        matches!(&effects[..], [DriverEffect::Exit(reason)] if *reason == expected),
        "{effects:?}"
    );
}

#[test]
fn without_a_leader_a_majority_must_confirm_the_address() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    // One member is down, and the other has a different address: the requester may have moved.
    respond(&mut node, no_response());
    respond(&mut node, follower_reply(3, "m9:1", FIRST_GROUP));
    node.advance(100);
    assert_eq!(confirmation(&mut node), None);
    // In the next round, the other member has caught up.
    respond(&mut node, no_response());
    respond(&mut node, follower_reply(3, "m1:1", FIRST_GROUP));
    assert_eq!(confirmation(&mut node), Some(MembershipStatus::ConfirmedByVoters));

    // The check continues until a leader confirms it: a removed member would never learn of a
    // leader through Raft.
    respond(&mut node, no_response());
    node.view.set_leader(Term(7), Some(PeerId(2)));
    respond(&mut node, MemberResponse::Accepted(LogIndex(12)));
    node.advance(20_000);
    assert!(
        node.take_effects()
            .iter()
            .all(|effect| !matches!(effect, DriverEffect::CheckMembership(..)))
    );
}

#[test]
fn a_voter_that_responds_at_two_addresses_confirms_once() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    initialize(&mut node, (1..=5).map(member).collect());
    for (responders, is_confirmed) in [([2, 2, 2, 2], false), ([2, 2, 2, 3], true)] {
        for id in responders {
            respond(&mut node, follower_reply(id, "m1:1", FIRST_GROUP));
        }
        assert_eq!(confirmation(&mut node).is_some(), is_confirmed, "{responders:?}");
    }
}

/// A member of another cluster has taken the address of one of the members.
#[test]
fn a_member_of_another_cluster_is_ignored() {
    for is_leader in [true, false] {
        let mut foreign = TestMember::leader(6);
        if !is_leader {
            foreign.view.set_leader(Term(7), Some(PeerId(2)));
        }
        let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
        let mut ask_foreign = |node: &mut TestMember| {
            let (number, target) = next_request(node);
            assert_eq!(target, "m2:1", "each round should ask member 2 first");
            let (cluster_id, member_id, address) = (10, 1, "m1:1".to_owned());
            let ours =
                JoinPlacementRequest { cluster_id, member_id, address, ..Default::default() };
            let refusal = foreign.request(ours).unwrap_err();
            assert!(refusal.message.contains("belongs to cluster 10"), "{refusal}");
            node.deliver(DriverEvent::MemberResponse(number, MemberResponse::Refused(refusal)));
            next_request(node)
        };
        let (number, target) = ask_foreign(&mut node);
        assert_eq!(target, "m3:1");
        node.deliver(DriverEvent::MemberResponse(number, no_response()));
        assert_eq!(confirmation(&mut node), None);
        let (number, _) = ask_foreign(&mut node);
        node.deliver(DriverEvent::MemberResponse(number, follower_reply(3, "m1:1", FIRST_GROUP)));
        assert_eq!(confirmation(&mut node), Some(MembershipStatus::ConfirmedByVoters));
    }
}

#[test]
fn a_member_with_an_unapplied_promotion_is_confirmed_by_the_voters() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    let members = vec![PlacementMember { role: Role::Learner, ..member(1) }, member(2)];
    initialize(&mut node, members);
    respond(&mut node, no_response());
    node.advance(100);
    assert_eq!(confirmation(&mut node), None);
    respond(&mut node, follower_reply(2, "m1:1", FIRST_GROUP));
    assert_eq!(confirmation(&mut node), Some(MembershipStatus::ConfirmedByVoters));
}

#[test]
fn a_member_promoted_while_down_needs_the_current_voters() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    let members = vec![PlacementMember { role: Role::Learner, ..member(1) }, member(2), member(3)];
    initialize(&mut node, members);
    // The member's outdated list requires confirmations from both voters, but one is down.
    for (group, is_confirmed) in [
        (KnownGroup { version: 0, is_voter: true, required_confirmations: 1 }, false),
        (KnownGroup { version: 4, is_voter: false, required_confirmations: 1 }, false),
        (KnownGroup { version: 4, is_voter: true, required_confirmations: 1 }, true),
    ] {
        respond(&mut node, no_response());
        respond(&mut node, follower_reply(3, "m1:1", group));
        assert_eq!(
            confirmation(&mut node),
            is_confirmed.then_some(MembershipStatus::ConfirmedByVoters),
            "{group:?}"
        );
        node.advance(100);
    }
}

#[test]
fn a_voter_can_confirm_a_member_before_applying_its_own_promotion() {
    let mut node = TestMember::new(MembershipStatus::Unchecked, 5);
    let learner = |id| PlacementMember { role: Role::Learner, ..member(id) };
    initialize(&mut node, vec![member(1), learner(2), learner(3)]);
    for (version, role) in [(0, Role::IncomingVoter), (1, Role::Voter)] {
        let members = vec![(NodeId(1), Role::Voter), (NodeId(2), role), (NodeId(3), role)];
        node.state.apply(Command::ChangeMembers { version, members });
    }
    // One of the other two members is permanently gone, so the remaining one needs this member's
    // vote for an election.
    respond(&mut node, no_response());
    respond(&mut node, follower_reply(3, "m1:1", KnownGroup { is_voter: false, ..FIRST_GROUP }));
    assert_eq!(confirmation(&mut node), Some(MembershipStatus::ConfirmedByVoters));
}

/// Builds a join request from `address`. `known_address` is the address stored in the member's data
/// directory, and `member_id` is 0 if the member has no id yet.
fn join_request(address: &str, known_address: &str, member_id: u64) -> JoinPlacementRequest {
    JoinPlacementRequest {
        cluster_id: 9,
        member_id,
        name: String::new(),
        address: address.to_owned(),
        data_id: 5,
        known_address: known_address.to_owned(),
        claimed_addresses: Vec::new(),
        known_version: quorate_proto::version::KNOWN_VERSION,
    }
}

#[test]
fn only_the_old_copy_of_a_moved_member_is_refused() {
    let mut node = TestMember::leader(6);
    let id = node.request(join_request("old:1", "", 0)).unwrap().member_id;
    let voters = (1..=3).map(|id| (NodeId(id), Role::Voter));
    let members = voters.chain([(NodeId(id), Role::Learner)]).collect();
    node.state.apply(Command::ChangeMembers { version: 0, members });

    // The member still appears to be running at its old address.
    let refused = node.request(join_request("new:1", "old:1", id)).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Unavailable, "{refused}");
    let silent = PeerProgress {
        peer: PeerId(id),
        matched: LogIndex(1),
        applied: None,
        needs_snapshot: false,
        stalled: false,
        poorly_connected: false,
        unresponsive_since: Some(Instant::from_millis(1)),
    };
    let (last, committed) = (LogIndex(1), LogIndex(1));
    node.view.set_replication(Some(ReplicationStatus {
        last_index: last,
        committed,
        peers: vec![silent],
    }));
    node.advance(10_000);
    assert_eq!(node.request(join_request("new:1", "old:1", id)).unwrap().member_id, id);
    assert_eq!(node.state.members()[&NodeId(id)].address, "new:1");

    let refused = node.request(join_request("old:1", "old:1", id)).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::NotFound);
    assert!(refused.message.contains("has moved to new:1"), "{refused}");
    // The member may not have persisted its move yet, and may move again later.
    node.request(join_request("new:1", "old:1", id)).unwrap();
    node.request(join_request("third:1", "new:1", id)).unwrap();
    assert_eq!(node.state.members()[&NodeId(id)].address, "third:1");
}

#[test]
fn a_removed_member_has_no_registered_address() {
    let mut node = TestMember::leader(6);
    let request_join =
        |node: &mut TestMember, member_id| node.request(join_request("m9:1", "", member_id));
    let id = request_join(&mut node, 0).unwrap().member_id;
    let voters = (1..=3).map(|id| (NodeId(id), Role::Voter));
    let members = voters.clone().chain([(NodeId(id), Role::Learner)]).collect();
    node.state.apply(Command::ChangeMembers { version: 0, members });
    node.view.set_leader(Term(7), Some(PeerId(2)));
    assert_eq!(request_join(&mut node, id).unwrap_err().recorded_address.as_deref(), Some("m9:1"));
    let at = Whereabouts { address: "m9:1".to_owned(), as_of: 12 };
    node.deliver(DriverEvent::AddressAnnounced(NodeId(id), at));
    node.state.apply(Command::ChangeMembers { version: 1, members: voters.collect() });
    assert_eq!(request_join(&mut node, id).unwrap_err().recorded_address.as_deref(), Some(""));
}
