//! Tests that the other members' responses distinguish a first start from a lost disk.

use super::*;
use quorate_proto::Role;

/// The hash of the member list that all members were started with.
const FINGERPRINT: u64 = 77;

fn member(id: u64) -> PlacementMember {
    let (name, address) = (format!("placement-{id}"), format!("127.0.0.1:{id}"));
    PlacementMember { id: NodeId(id), name, address, role: Role::Voter }
}

/// Returns the bootstrap decision of member 1 of 3, whose data directory has the id 11.
fn decide(second: PollResult, third: PollResult) -> BootstrapDecision {
    let local_member = BootstrapMember { me: NodeId(1), dir_id: 11, fingerprint: FINGERPRINT };
    local_member.decide(&[(member(2), second), (member(3), third)])
}

fn dir_ids(all: &[(u64, u64)]) -> DataDirIds {
    all.iter().map(|(member, number)| (NodeId(*member), *number)).collect()
}

fn waiting(id: u64, dir_id: u64) -> PollResult {
    Ok(response(NodeId(id), FINGERPRINT, false, &dir_ids(&[(id, dir_id)])))
}

fn bootstrapped(id: u64, all: &[(u64, u64)]) -> PollResult {
    Ok(response(NodeId(id), FINGERPRINT, true, &dir_ids(all)))
}

fn no_response() -> PollResult {
    Err("no response".to_owned())
}

#[test]
fn a_group_bootstraps_once_all_members_are_waiting() {
    let all = dir_ids(&[(1, 11), (2, 22), (3, 33)]);
    assert_eq!(decide(waiting(2, 22), waiting(3, 33)), BootstrapDecision::Start(all));
    let BootstrapDecision::Wait(missing) = decide(waiting(2, 22), no_response()) else { panic!() };
    assert_eq!(missing, "placement-3 (127.0.0.1:3: no response)");
}

#[test]
fn a_late_member_starts_if_its_directory_was_recorded() {
    let all = [(1, 11), (2, 22), (3, 33)];
    assert_eq!(
        decide(bootstrapped(2, &all), no_response()),
        BootstrapDecision::Start(dir_ids(&all))
    );
    // The started member's record wins over what the third member reports about itself.
    assert_eq!(
        decide(bootstrapped(2, &all), waiting(3, 99)),
        BootstrapDecision::Start(dir_ids(&all))
    );
}

#[test]
fn a_member_that_lost_its_directory_never_bootstraps_again() {
    let all = [(1, 10), (2, 22), (3, 33)];
    for others in [no_response(), waiting(3, 33), bootstrapped(3, &all)] {
        assert_eq!(decide(bootstrapped(2, &all), others), BootstrapDecision::Refuse(member(2)));
    }
    // A member without a bootstrap record: it joined later, or its directory predates such records.
    assert_eq!(decide(bootstrapped(2, &[]), waiting(3, 33)), BootstrapDecision::Refuse(member(2)));
    // One waiting member is not enough: the unreachable member may have bootstrapped the group.
    assert!(matches!(decide(no_response(), waiting(3, 33)), BootstrapDecision::Wait(_)));
}

#[test]
fn members_with_another_member_list_or_id_block_the_bootstrap() {
    let other_list = Ok(response(NodeId(2), FINGERPRINT + 1, false, &dir_ids(&[(2, 22)])));
    let BootstrapDecision::Wait(missing) = decide(other_list, waiting(3, 33)) else { panic!() };
    assert!(missing.contains("another list"), "{missing}");
    let BootstrapDecision::Wait(missing) = decide(waiting(3, 33), waiting(3, 33)) else { panic!() };
    assert!(missing.contains("belongs to placement-3"), "{missing}");
}
