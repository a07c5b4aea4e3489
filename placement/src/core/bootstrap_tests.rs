//! Tests that the other members' responses distinguish a first start from a lost disk.

use super::*;
use quorate_proto::Role;

const LIST: u64 = 77;

fn member(id: u64) -> PlacementMember {
    let (name, address) = (format!("placement-{id}"), format!("127.0.0.1:{id}"));
    PlacementMember { id: NodeId(id), name, address, role: Role::Voter }
}

/// Decides for member 1, with directory id 11, in a group of three.
fn judge(second: Heard, third: Heard) -> FoundingVerdict {
    let asker = Asker { me: NodeId(1), folder: 11, fingerprint: LIST };
    asker.judge(&[(member(2), second), (member(3), third)])
}

fn folders(all: &[(u64, u64)]) -> Folders {
    all.iter().map(|(member, number)| (NodeId(*member), *number)).collect()
}

fn waits(id: u64, folder: u64) -> Heard {
    Ok(response(NodeId(id), LIST, false, &folders(&[(id, folder)])))
}

fn founded(id: u64, all: &[(u64, u64)]) -> Heard {
    Ok(response(NodeId(id), LIST, true, &folders(all)))
}

fn silent() -> Heard {
    Err("no response".to_owned())
}

#[test]
fn a_group_is_founded_once_all_wait() {
    let all = folders(&[(1, 11), (2, 22), (3, 33)]);
    assert_eq!(judge(waits(2, 22), waits(3, 33)), FoundingVerdict::Begin(all));
    let FoundingVerdict::Wait(missing) = judge(waits(2, 22), silent()) else { panic!() };
    assert_eq!(missing, "placement-3 (127.0.0.1:3: no response)");
}

#[test]
fn one_that_is_late_is_let_in_by_those_who_counted_on_its_folder() {
    let all = [(1, 11), (2, 22), (3, 33)];
    assert_eq!(judge(founded(2, &all), silent()), FoundingVerdict::Begin(folders(&all)));
    // The started member's record wins over what the third member reports about itself.
    assert_eq!(judge(founded(2, &all), waits(3, 99)), FoundingVerdict::Begin(folders(&all)));
}

#[test]
fn a_member_that_lost_its_folder_never_begins_again() {
    let all = [(1, 10), (2, 22), (3, 33)];
    for others in [silent(), waits(3, 33), founded(3, &all)] {
        assert_eq!(judge(founded(2, &all), others), FoundingVerdict::Refuse(member(2)));
    }
    // A member without a bootstrap record: it joined later, or an older version bootstrapped it.
    assert_eq!(judge(founded(2, &[]), waits(3, 33)), FoundingVerdict::Refuse(member(2)));
    // A member that never started proves nothing: the unreachable one may have started.
    assert!(matches!(judge(silent(), waits(3, 33)), FoundingVerdict::Wait(_)));
}

#[test]
fn members_of_another_list_and_of_another_name_are_waited_for() {
    let other_list = Ok(response(NodeId(2), LIST + 1, false, &folders(&[(2, 22)])));
    let FoundingVerdict::Wait(missing) = judge(other_list, waits(3, 33)) else { panic!() };
    assert!(missing.contains("another list"), "{missing}");
    let FoundingVerdict::Wait(missing) = judge(waits(3, 33), waits(3, 33)) else { panic!() };
    assert!(missing.contains("belongs to placement-3"), "{missing}");
}
