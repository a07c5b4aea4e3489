//! Tests of the membership check.

use quorate_consensus::time::Instant;
use quorate_consensus::view::{PeerProgress, Replication};
use quorate_placement::core::command::{CLUSTER_VERSION, Command, PlacementMember};
use quorate_placement::core::driver::{
    Certainty, DriverEffect, DriverEvent, KnownGroup, MemberAnswer, MemberEnding, PlacementRefusal,
    RefusalKind,
};
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::wire::placement::JoinPlacementRequest;
use quorate_proto::{LogIndex, NodeId, PeerId, Role, Term};

use super::{Bench, member};

/// Waits for the next membership check request, and returns its number and target address.
fn question(bench: &mut Bench) -> (u64, String) {
    loop {
        let asked = bench.wanted().into_iter().find_map(|effect| match effect {
            DriverEffect::Ask(number, address, _) => Some((number, address)),
            _ => None,
        });
        match asked {
            Some(asked) => return asked,
            None => bench.pass(20),
        }
    }
}

/// Responds to the next membership check request.
fn answer(bench: &mut Bench, told: MemberAnswer) {
    let (number, _) = question(bench);
    bench.happens(DriverEvent::Told(number, told));
}

fn silence() -> MemberAnswer {
    MemberAnswer::Silence("unreachable".to_owned())
}

/// Returns the response of a follower that knows the requester at `address`.
fn knows(address: &str, known_group: Option<KnownGroup>) -> MemberAnswer {
    let known_at = Some(address.to_owned());
    MemberAnswer::No(PlacementRefusal {
        known_at,
        known_group,
        ..PlacementRefusal::new(RefusalKind::Unavailable, "no leader")
    })
}

fn entered(bench: &mut Bench) -> Option<Certainty> {
    bench.wanted().into_iter().find_map(|effect| match effect {
        DriverEffect::Enter(certainty) => Some(certainty),
        _ => None,
    })
}

/// Sets the member list in the member's own state.
fn initialize(bench: &mut Bench, members: Vec<PlacementMember>) {
    let (cluster_id, initial_stores, replicas, version) = (9, 1, 1, CLUSTER_VERSION);
    bench.state.apply(Command::Initialize {
        cluster_id,
        members,
        initial_stores,
        replicas,
        version,
    });
}

#[test]
fn the_leader_says_whether_a_member_takes_part() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    let (number, first) = question(&mut bench);
    assert_eq!(first, "m2:1");
    let leader = Some("m3:1".to_owned());
    let hint = PlacementRefusal {
        leader,
        ..PlacementRefusal::new(RefusalKind::Unavailable, "not the leader")
    };
    bench.happens(DriverEvent::Told(number, MemberAnswer::No(hint)));
    let (number, leader) = question(&mut bench);
    assert_eq!(leader, "m3:1");
    bench.happens(DriverEvent::Told(number, MemberAnswer::Yes(LogIndex(12))));
    assert_eq!(entered(&mut bench), Some(Certainty::Confirmed(LogIndex(12))));

    let mut bench = Bench::new(Certainty::Asks, 5);
    let words = "placement-1 has moved";
    answer(&mut bench, MemberAnswer::No(PlacementRefusal::new(RefusalKind::NotFound, words)));
    let wanted = bench.wanted();
    let left = MemberEnding::Left(words.to_owned());
    assert!(matches!(&wanted[..], [DriverEffect::End(ending)] if *ending == left), "{wanted:?}");
}

#[test]
fn without_a_leader_a_majority_has_to_know_the_member_where_it_is() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    // One member is down, and the other has a different address: the requester may have moved.
    answer(&mut bench, silence());
    answer(&mut bench, knows("m9:1", None));
    bench.pass(100);
    assert_eq!(entered(&mut bench), None);
    // In the next round, the other member has caught up.
    answer(&mut bench, silence());
    answer(&mut bench, knows("m1:1", None));
    assert_eq!(entered(&mut bench), Some(Certainty::Assumed));

    // The check continues until a leader confirms it: a removed member would never learn of a
    // leader through Raft.
    answer(&mut bench, silence());
    bench.view.set_leader(Term(7), Some(PeerId(2)));
    answer(&mut bench, MemberAnswer::Yes(LogIndex(12)));
    bench.pass(20_000);
    assert!(bench.wanted().iter().all(|effect| !matches!(effect, DriverEffect::Ask(..))));
}

/// A member of another cluster has taken the address of one of the members.
#[test]
fn a_stranger_says_nothing_of_the_group() {
    for leads in [true, false] {
        let mut stranger = Bench::leader(6);
        if !leads {
            stranger.view.set_leader(Term(7), Some(PeerId(2)));
        }
        let mut bench = Bench::new(Certainty::Asks, 5);
        let mut ask_stranger = |bench: &mut Bench| {
            let (number, asked) = question(bench);
            assert_eq!(asked, "m2:1", "the previous response ended the round");
            let (cluster_id, member_id, address) = (10, 1, "m1:1".to_owned());
            let ours =
                JoinPlacementRequest { cluster_id, member_id, address, ..Default::default() };
            let refusal = stranger.ask(ours).unwrap_err();
            assert!(refusal.words.contains("belongs to cluster 10"), "{refusal}");
            bench.happens(DriverEvent::Told(number, MemberAnswer::No(refusal)));
            question(bench)
        };
        let (number, asked) = ask_stranger(&mut bench);
        assert_eq!(asked, "m3:1");
        bench.happens(DriverEvent::Told(number, silence()));
        assert_eq!(entered(&mut bench), None);
        let (number, _) = ask_stranger(&mut bench);
        bench.happens(DriverEvent::Told(number, knows("m1:1", None)));
        assert_eq!(entered(&mut bench), Some(Certainty::Assumed));
    }
}

#[test]
fn one_that_has_not_applied_its_promotion_takes_part_where_the_voters_know_it() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    let members = vec![PlacementMember { role: Role::Learner, ..member(1) }, member(2)];
    initialize(&mut bench, members);
    answer(&mut bench, silence());
    bench.pass(100);
    assert_eq!(entered(&mut bench), None);
    answer(&mut bench, knows("m1:1", None));
    assert_eq!(entered(&mut bench), Some(Certainty::Assumed));
}

#[test]
fn one_that_was_promoted_while_it_was_away_needs_those_who_vote_by_now() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    let members = vec![PlacementMember { role: Role::Learner, ..member(1) }, member(2), member(3)];
    initialize(&mut bench, members);
    // By its own member list, both must confirm it, and one of them is gone.
    for (group, enters) in [
        (KnownGroup { version: 0, votes: true, enough: 1 }, false),
        (KnownGroup { version: 4, votes: false, enough: 1 }, false),
        (KnownGroup { version: 4, votes: true, enough: 1 }, true),
    ] {
        answer(&mut bench, silence());
        answer(&mut bench, knows("m1:1", Some(group)));
        assert_eq!(entered(&mut bench), enters.then_some(Certainty::Assumed), "{group:?}");
        bench.pass(100);
    }
}

#[test]
fn a_voter_counts_that_has_not_applied_its_own_promotion() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    let learner = |id| PlacementMember { role: Role::Learner, ..member(id) };
    initialize(&mut bench, vec![member(1), learner(2), learner(3)]);
    for (version, role) in [(0, Role::IncomingVoter), (1, Role::Voter)] {
        let members = vec![(NodeId(1), Role::Voter), (NodeId(2), role), (NodeId(3), role)];
        bench.state.apply(Command::ChangeMembers { version, members });
    }
    // The third member is permanently gone, so the second needs this one for an election.
    answer(&mut bench, silence());
    answer(&mut bench, knows("m1:1", Some(KnownGroup { version: 0, votes: false, enough: 1 })));
    assert_eq!(entered(&mut bench), Some(Certainty::Assumed));
}

/// Builds a join request from `address`. `known_address` is the one in its data directory, and
/// `member_id` is 0 if it has none yet.
fn asks_at(address: &str, known_address: &str, member_id: u64) -> JoinPlacementRequest {
    JoinPlacementRequest {
        cluster_id: 9,
        member_id,
        name: String::new(),
        address: address.to_owned(),
        data_id: 5,
        known_address: known_address.to_owned(),
        known_version: quorate_proto::limits::KNOWN_VERSION,
    }
}

#[test]
fn an_old_copy_of_a_member_that_moved_is_told_so_and_the_member_is_not() {
    let mut bench = Bench::leader(6);
    let id = bench.ask(asks_at("old:1", "", 0)).unwrap().member_id;
    let voters = (1..=3).map(|id| (NodeId(id), Role::Voter));
    let members = voters.chain([(NodeId(id), Role::Learner)]).collect();
    bench.state.apply(Command::ChangeMembers { version: 0, members });

    // The member still appears to be running at its old address.
    let refused = bench.ask(asks_at("new:1", "old:1", id)).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::Unavailable, "{refused}");
    let silent = PeerProgress {
        peer: PeerId(id),
        matched: LogIndex(1),
        applied: None,
        snapshot: false,
        silent_since: Some(Instant::from_millis(1)),
    };
    let (last, committed) = (LogIndex(1), LogIndex(1));
    bench.view.set_replication(Some(Replication { last, committed, peers: vec![silent] }));
    bench.pass(10_000);
    assert_eq!(bench.ask(asks_at("new:1", "old:1", id)).unwrap().member_id, id);
    assert_eq!(bench.state.members()[&NodeId(id)].address, "new:1");

    let refused = bench.ask(asks_at("old:1", "old:1", id)).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::NotFound);
    assert!(refused.words.contains("has moved to new:1"), "{refused}");
    // The member may not have persisted its move yet, and may move again later.
    bench.ask(asks_at("new:1", "old:1", id)).unwrap();
    bench.ask(asks_at("third:1", "new:1", id)).unwrap();
    assert_eq!(bench.state.members()[&NodeId(id)].address, "third:1");
}

#[test]
fn whoever_was_taken_out_is_known_nowhere() {
    let mut bench = Bench::leader(6);
    let asks = |bench: &mut Bench, member_id| bench.ask(asks_at("m9:1", "", member_id));
    let id = asks(&mut bench, 0).unwrap().member_id;
    let voters = (1..=3).map(|id| (NodeId(id), Role::Voter));
    let members = voters.clone().chain([(NodeId(id), Role::Learner)]).collect();
    bench.state.apply(Command::ChangeMembers { version: 0, members });
    bench.view.set_leader(Term(7), Some(PeerId(2)));
    assert_eq!(asks(&mut bench, id).unwrap_err().known_at.as_deref(), Some("m9:1"));
    let at = Whereabouts { address: "m9:1".to_owned(), as_of: 12 };
    bench.happens(DriverEvent::Heard(NodeId(id), at));
    bench.state.apply(Command::ChangeMembers { version: 1, members: voters.collect() });
    assert_eq!(asks(&mut bench, id).unwrap_err().known_at.as_deref(), Some(""));
}
