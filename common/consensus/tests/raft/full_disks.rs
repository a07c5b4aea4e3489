//! A replica on a full disk falls behind only while its group can commit without it.

use quorate_consensus::host::conditions::DiskLevel;
use quorate_consensus::view::GroupView;

use crate::script::Runner;

/// Returns a group of three voters, which node 2 leads.
fn started() -> Runner {
    let mut runner = Runner::new();
    runner.play("create r1 1,2,3; tick 60");
    assert!(view(&runner, 2).is_leader());
    runner
}

fn view(runner: &Runner, node: u64) -> &GroupView {
    &runner.cluster.hosts[&node].groups[&1].view
}

fn set_disk(runner: &mut Runner, node: u64, level: DiskLevel) {
    runner.cluster.host(node).liveness.links().set_disk_level(level);
    runner.play("tick 5");
}

/// Proposes new data on node 2, and returns the nodes that apply it.
fn grow(runner: &mut Runner) -> Vec<u64> {
    let before = view(runner, 2).applied();
    view(runner, 2).set_growing(true);
    runner.play("propose 2 r1 value; tick 3");
    (1..=3).filter(|node| view(runner, *node).applied() > before).collect()
}

#[test]
fn a_full_follower_gets_no_new_data_and_catches_up_once_it_has_space() {
    let mut runner = started();
    set_disk(&mut runner, 3, DiskLevel::Full);
    runner.play("propose 2 r1 delete; tick 3");
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert_eq!(grow(&mut runner), [1, 2]);
    set_disk(&mut runner, 3, DiskLevel::HasSpace);
    assert_eq!(view(&runner, 3).applied(), view(&runner, 2).applied());
    assert_eq!(runner.cluster.leaders.len(), 1);
}

#[test]
fn a_full_leader_hands_over_only_if_a_majority_has_space() {
    let mut runner = started();
    set_disk(&mut runner, 1, DiskLevel::Full);
    set_disk(&mut runner, 2, DiskLevel::Full);
    runner.play("tick 30");
    assert!(view(&runner, 2).is_leader());
    set_disk(&mut runner, 1, DiskLevel::HasSpace);
    runner.play("tick 30");
    assert!(view(&runner, 1).is_leader() || view(&runner, 3).is_leader());
}

#[test]
fn a_full_follower_resumes_if_another_voter_cannot_acknowledge() {
    for fault in ["cut 1-2 1-3", "stall 1"] {
        let mut runner = started();
        set_disk(&mut runner, 3, DiskLevel::Full);
        assert_eq!(grow(&mut runner), [1, 2]);
        let before = view(&runner, 2).applied();
        runner.play(&format!("{fault}; propose 2 r1 delete; tick 50"));
        assert!(view(&runner, 3).applied() > before, "{fault}");
    }
}
